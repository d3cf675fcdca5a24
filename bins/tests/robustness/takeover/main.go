// Command takeover follows docs/operating/move-from-etcd.md with real programs: it moves three members of etcd to raftkv and
// back, under kube-apiserver, a writer, a watcher and expiring leases.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"
)

var (
	raftkv   = flag.String("raftkv", "raftkv", "the program to test")
	etcd     = flag.String("etcd", "etcd", "the source")
	pagePath = flag.String("page", "docs/operating/move-from-etcd.md", "the page to follow")
	setup    = flag.String("setup", "kubeadm", "what starts etcd: systemd or kubeadm")
	hasUsers = flag.Bool("users", false, "enable authentication")
	megabyte = flag.Int("megabytes", 10, "the size of the data")
	cuts     = flag.Int("cuts", 2, "how often to cut there and back; in the second round, a leader is killed during each switch")
	writeGap = flag.Duration("write-gap", 20*time.Millisecond, "the time between two puts, which limits the precision of the pauses")
	migrates = flag.Bool("migrate", false, "test `raftkv migrate` instead of the cut")
	burst    = flag.Int("burst", 0, "afterwards, so many clients write at full speed, and the rate of the way back is measured")
)

// Each side serves for longer than this, so that watches of quiet keys are told of a recent revision.
const progressInterval = 5 * time.Second

func must[T any](value T, err error) T {
	if err != nil {
		fail("%v", err)
	}
	return value
}

func fail(format string, arguments ...any) {
	fmt.Printf("FAIL: "+format+"\nthe logs are in %s\n", append(arguments, root)...)
	stopAll()
	os.Exit(1)
}

// retry repeats an attempt until it succeeds.
func retry(what string, attempt func(context.Context) error) {
	for deadline := time.Now().Add(3 * time.Minute); ; time.Sleep(50 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		err := attempt(ctx)
		cancel()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			fail("%s: %v", what, err)
		}
	}
}

func main() {
	flag.Parse()
	root = must(os.MkdirTemp("", "takeover"))
	page := readPage()
	if *migrates {
		testMigrate(page)
	} else {
		testCuts(page)
	}
	stopAll()
	must(0, os.RemoveAll(root))
	fmt.Println("PASS")
}

func testCuts(page page) {
	machines := newMachines()
	for _, m := range machines {
		m.startEtcd()
	}
	prepare(machines)
	if *burst > 0 {
		fmt.Printf("etcd alone took %.0f writes per second\n", writeAtFullSpeed(connect("root", urls(machines, (*machine).publicURL)...)))
	}
	api := startAPIServer(machines)
	load := startLoad(machines, api)
	var operator *operator
	for _, m := range machines {
		operator = m.move(page)
		if *hasUsers && isBefore36() {
			load.renewLogins()
		}
		load.expectWatched(fmt.Sprint("app/moved/", m.number))
	}
	load.hasMoved.Store(true)
	began := time.Now()
	operator.succeed("cut --dry-run")
	fmt.Printf("raftkv has caught up after %.1f s\n", time.Since(began).Seconds())
	if *setup == "kubeadm" {
		expectTLSCompared(operator, machines[2].raftkvProcess)
	} else {
		expectLargeDeleteCopied(machines)
	}
	time.Sleep(progressInterval + time.Second)
	lists := api.lists()

	pauses := map[string][]time.Duration{}
	for round := 1; round <= *cuts; round++ {
		for _, command := range []string{"cut", "cut back"} {
			victim := map[string]string{"2 cut": "raftkv", "2 cut back": "etcd"}[fmt.Sprint(round, " ", command)]
			pause := load.longestPause(func() { switchSides(operator, machines, command, victim) })
			fmt.Printf("round %d, %s: the writer waited at most %d ms\n", round, command, pause.Milliseconds())
			if victim == "" {
				pauses[command] = append(pauses[command], pause)
			}
			time.Sleep(progressInterval)
			if status := operator.succeed("status"); !regexp.MustCompile(`\d+ revisions behind`).MatchString(status) {
				fail("`raftkv status` shows no lag: %s", status)
			}
		}
	}
	if warns := strings.Contains(operator.succeed("cut"), "must restart"); warns != (*hasUsers && isBefore36()) {
		fail("the warning about logins with an old token: %v", warns)
	}
	load.writeNested()
	if *burst > 0 {
		measureWayBack(machines)
	}
	if now := api.lists(); now != lists {
		fail("Kubernetes has listed again: its caches were filled %d times before, and %d now", lists, now)
	}
	load.check()
	api.process.kill()
	expectEqualHashes(machines)
	operator.succeed("cut finish")
	for _, m := range machines {
		m.finish(page)
	}
	expectMembersAtOldAddresses(machines)
	load.expectAllWrites()
	for _, command := range slices.Sorted(maps.Keys(pauses)) {
		all := slices.Sorted(slices.Values(pauses[command]))
		fmt.Printf("%s without a fault: writes paused for %d ms in the median, and %d ms at most\n",
			command, all[len(all)/2].Milliseconds(), all[len(all)-1].Milliseconds())
	}
}

// expectTLSCompared restarts a member so that it asks clients for no certificate. The cut must refuse that.
func expectTLSCompared(o *operator, member *process) {
	restart := func(words []string) {
		member.signal(syscall.SIGTERM)
		member.words = words
		member.start()
	}
	right := member.words
	restart(slices.DeleteFunc(slices.Clone(right), regexp.MustCompile(`^--(trusted-ca-file|client-cert-auth)`).MatchString))
	retry("the cut is refused", func(context.Context) error {
		if output, _ := o.run("cut --dry-run"); !strings.Contains(output, "without a certificate can connect to this member") {
			return errors.New(output)
		}
		return nil
	})
	restart(right)
	o.succeed("cut --dry-run")
}

// switchSides runs a command. A victim is killed while the fronts hold their clients, and the command is then repeated.
func switchSides(o *operator, machines []*machine, command, victim string) {
	if victim == "" {
		o.succeed(command)
		return
	}
	target := machines[leaderOf(machines, victim)]
	process := map[string]*process{"raftkv": target.raftkvProcess, "etcd": target.etcdProcess}[victim]
	killed := target.raftkvProcess.onLine("the front holds clients", process.kill)
	output, _ := o.run(command)
	select {
	case <-killed:
	case <-time.After(10 * time.Second):
		fail("`raftkv %s` has not begun: %s", command, output)
	}
	fmt.Printf("the leader of %s was killed: %s\n", victim, strings.SplitN(output, "\n", 2)[0])
	process.start()
	side := regexp.MustCompile(`(?:^|Now )(raftkv|the source) takes writes`).FindStringSubmatch(output)
	if side == nil || !strings.Contains(o.succeed("status"), strings.Replace(side[1], "raftkv", "this cluster", 1)+" takes writes;") {
		fail("the command does not say which side takes writes")
	}
	retry("`raftkv "+command+"` after the kill", func(context.Context) error {
		if output, err := o.run(command); err != nil {
			return fmt.Errorf("%w: %s", err, output)
		}
		return nil
	})
}
