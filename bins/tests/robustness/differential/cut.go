package main

// The move with `raftkv adopt` and `raftkv cut`, and the promotion of a standby after it.

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// Where `raftkv adopt` and `raftkv migrate` write raftkv's settings.
const settingsFile = "raftkv-adopt/raftkv.yaml"

func (t *trial) cut() {
	original := t.probeAll(clientPort)
	t.expectSettingsApply(original)
	started := t.adopt()
	expectSame("behind the front", original, t.probeAll(clientPort), afterRestart)

	t.endTokens()
	before := t.probeAll(clientPort)
	t.expectSettingsApply(before)
	t.sendRequests(late)
	t.waitUntilReady(started)
	if t.dropped == "" {
		expectSame("at the copy", before, t.probe(ownPort, readProbes), atCopy)
	}
	stored := t.contents(clientPort)
	t.expectSmallBurden(started)

	t.succeedOrRefuse(t.cutCommand()...)
	expectEqual("after the cut", stored, t.contents(clientPort))
	expectSame("after the cut", before, t.probeAll(clientPort), t.afterMove)
	advice := must(t.command(t.withAccess(ownPort, "cut", "finish")...))
	t.etcd.kill()
	if t.dropped == "auto-compaction-retention" {
		if !strings.Contains(advice, "--auto-compaction-retention") {
			fail("automatic compaction ends, and `raftkv cut finish` does not say so")
		}
		return
	}
	t.expectCompactions(clientPort)
	if t.move == byPromotion {
		t.promoteStandby(before)
	}
}

// sourceAccess returns the flags that raftkv needs besides what it finds in etcd's settings.
func (t *trial) sourceAccess() (flags []string) {
	if t.tls == withTLS {
		flags = append(flags, "--source-cacert", t.path("ca.crt"))
	}
	if t.followsByCertificate {
		return append(flags, "--source-cert", t.path("root.crt"), "--source-key", t.path("root.key"))
	}
	if t.hasUsers {
		flags = append(flags, "--source-user", "root", "--source-password-file", t.write("password", rootPassword+"\n"))
	}
	return flags
}

// withAccess adds the flags with which a command reaches the raftkv at this port.
func (t *trial) withAccess(port int, command ...string) []string {
	command = append(command, "--endpoints", t.clientURL(port))
	if t.tls >= withTLS {
		command = append(command, "--cacert", t.path("ca.crt"), "--cert", t.path("operator.crt"), "--key", t.path("operator.key"))
	}
	if t.hasUsers {
		command = append(command, "--user", "root:"+rootPassword)
	}
	return command
}

func (t *trial) cutCommand(flags ...string) []string {
	if t.forced {
		flags = append(flags, "--accept-differences")
	}
	return append(t.withAccess(ownPort, "cut"), flags...)
}

// adopt takes the steps that `raftkv adopt` prints for a process. It returns when etcd has started again.
func (t *trial) adopt() (started time.Time) {
	adopt := []string{"adopt", "--pid", t.etcd.id(), "--data-dir", "raftkv-data", "--port-offset", fmt.Sprint(portOffset)}
	steps := t.succeedOrRefuse(slices.Concat(adopt, t.sourceAccess())...)
	t.isAdopted = true
	for line := range strings.Lines(steps) {
		words := strings.Fields(line)
		switch command := strings.TrimSpace(line); {
		case strings.HasPrefix(command, "cp "):
			<-t.start("cp", words).ended
		case strings.HasPrefix(command, "sh "):
			t.etcd.stop()
			t.etcd, started = t.start("etcd", words), time.Now()
		case strings.HasPrefix(command, "raftkv serve "):
			t.dropSetting()
			t.raftkv = t.start("raftkv", append([]string{*raftkv}, words[1:]...))
		case strings.HasPrefix(command, "raftkv adopt --check"):
			t.succeedOrRefuse(words[1:]...)
			return started
		}
	}
	fail("the steps of `raftkv adopt` have no check")
	return started
}

// dropSetting leaves out a setting, and those with which raftkv would then not start.
func (t *trial) dropSetting() {
	if t.dropped == "" {
		return
	}
	dependent := map[string][]string{
		"trusted-ca-file":           {"client-cert-auth", "client-crl-file", "client-cert-allowed-hostname", "client-cert-allowed-cn"},
		"auto-compaction-retention": {"auto-compaction-mode"},
	}
	t.write(settingsFile, t.editSettings(func(settings map[string]string) {
		if settings[t.dropped] == "" {
			fail("`raftkv adopt` has not carried over %s", t.dropped)
		}
		for _, name := range append(dependent[t.dropped], t.dropped) {
			delete(settings, name)
		}
	}))
}

// waitUntilReady repeats the dry run, which would wait in vain for a revision that cannot be copied.
func (t *trial) waitUntilReady(started time.Time) {
	retry("raftkv catches up", func() error {
		output, err := t.command(t.cutCommand("--dry-run", "--wait=1")...)
		t.expectSmallBurden(started)
		if err != nil {
			t.endIfFitting(output)
		}
		if strings.Contains(output, "differs from the source") {
			fail("the cut is refused, and nothing that was drawn explains it: %w", err)
		}
		return err
	})
}

// promoteStandby starts a second site with the same settings, which follows the first one and then takes over.
func (t *trial) promoteStandby(before abilities) {
	settings := t.write("standby.yaml", t.editSettings(func(settings map[string]string) {
		delete(settings, "front")
		settings["source"] = t.clientURL(ownPort)
		settings["data-dir"] = t.path("standby-data")
		settings["listen-client-urls"] = t.clientURL(standbyPort)
		settings["advertise-client-urls"] = t.clientURL(standbyPort)
		settings["listen-peer-urls"] = plainURL(standbyPort + 1)
		settings["initial-advertise-peer-urls"] = plainURL(standbyPort + 1)
		settings["initial-cluster"] = "one=" + plainURL(standbyPort+1)
	}))
	t.waitFor(t.start("standby", []string{*raftkv, "serve", "--config-file", settings}), standbyPort)
	c := t.admin(clientPort)
	defer c.close()
	t.sendOrdinary(c)
	stored := t.contents(clientPort)

	t.succeedOrRefuse(t.withAccess(standbyPort, "promote", "--wait", fmt.Sprint(patience.Seconds()))...)
	t.raftkv.kill()
	expectEqual("after the promotion", stored, t.contents(standbyPort))
	expectSame("after the promotion", before, t.probeAll(standbyPort), t.afterMove)
	t.expectCompactions(standbyPort)
}
