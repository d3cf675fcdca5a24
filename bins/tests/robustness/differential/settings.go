package main

// etcd's settings, as flags, variables or a file.

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"sigs.k8s.io/yaml"
)

// `raftkv adopt` may move etcd to 127.0.0.1. With this --port-offset, all ports are between 24300 and 24399.
const (
	host        = "127.48.9.1"
	clientPort  = 24300
	peerPort    = clientPort + 1
	metricsPort = clientPort + 2
	portOffset  = 10
	// Where raftkv takes its commands until the move is over.
	ownPort     = clientPort + 2*portOffset
	standbyPort = clientPort + 3*portOffset
)

// setting has the name of a flag.
type setting struct {
	name  string
	value any
}

func address(port int) string { return fmt.Sprint(host, ":", port) }

func plainURL(port int) string { return "http://" + address(port) }

func (d draw) clientURL(port int) string {
	if d.tls == withoutTLS {
		return plainURL(port)
	}
	return "https://" + address(port)
}

// drawnSettings returns those that differ between seeds. Their files are in dir.
func (d draw) drawnSettings(dir string) (all []setting) {
	add := func(isDrawn bool, name string, value any) {
		if isDrawn {
			all = append(all, setting{name, value})
		}
	}
	file := func(name string) string { return filepath.Join(dir, name) }
	add(d.requestBytes > 0, "max-request-bytes", d.requestBytes)
	add(d.operations > 0, "max-txn-ops", d.operations)
	add(d.retention != "", "auto-compaction-retention", d.retention)
	add(d.retention == "1000", "auto-compaction-mode", "revision")
	// In etcd 3.4, a file has no default for the mode.
	add(d.retention != "" && d.retention != "1000", "auto-compaction-mode", "periodic")
	add(d.tls >= withTLS, "cert-file", file("server.crt"))
	add(d.tls >= withTLS, "key-file", file("server.key"))
	add(d.tls >= withAuthority, "trusted-ca-file", file("ca.crt"))
	add(d.tls >= withCertificateUsers, "client-cert-auth", true)
	add(d.revokes, "client-crl-file", file("revoked.crl"))
	add(d.restriction == "client-cert-allowed-hostname", d.restriction, allowedHost)
	add(d.restriction == "client-cert-allowed-cn", d.restriction, "server,operator,root,alice")
	tokens := "jwt,sign-method=" + d.signing + ",priv-key=" + file("jwt.key") + ",ttl=1h"
	if d.signing != "HS256" {
		tokens += ",pub-key=" + file("jwt.pub")
	}
	add(d.signing != "", "auth-token", tokens)
	add(d.unusual[secondAPI] != never, "enable-v2", true)
	return all
}

func (t *trial) settings() []setting {
	all := append(t.drawnSettings(t.dir),
		setting{"name", "one"},
		setting{"data-dir", "etcd-data"},
		setting{"listen-client-urls", t.clientURL(clientPort)},
		setting{"advertise-client-urls", t.clientURL(clientPort)},
		setting{"listen-peer-urls", plainURL(peerPort)},
		setting{"initial-advertise-peer-urls", plainURL(peerPort)},
		setting{"initial-cluster", "one=" + plainURL(peerPort)},
		setting{"listen-metrics-urls", plainURL(metricsPort)},
		setting{"bcrypt-cost", 4},
	)
	if t.move == migrateAfterKill {
		// That leaves the last writes only in etcd's log.
		all = append(all, setting{"backend-batch-interval", time.Hour})
	}
	return all
}

// launch returns the command and the variables that start etcd.
func (t *trial) launch() (words, env []string) {
	if t.given == asFile {
		return []string{*etcd, "--config-file", t.write("etcd.yml", configFile(t.settings()))}, nil
	}
	words = []string{*etcd}
	for _, it := range t.settings() {
		if t.given == asFlags {
			words = append(words, fmt.Sprint("--", it.name, "=", it.value))
		} else {
			env = append(env, fmt.Sprint("ETCD_", strings.ToUpper(strings.ReplaceAll(it.name, "-", "_")), "=", it.value))
		}
	}
	return words, env
}

func configFile(settings []setting) string {
	transport := map[string]any{}
	file := map[string]any{"client-transport-security": transport}
	for _, it := range settings {
		if kind, isList := strings.CutPrefix(it.name, "client-cert-allowed-"); isList {
			transport["allowed-"+kind] = strings.Split(it.value.(string), ",")
		} else if slices.Contains([]string{"cert-file", "key-file", "trusted-ca-file", "client-cert-auth"}, it.name) {
			transport[it.name] = it.value
		} else {
			file[it.name] = it.value
		}
	}
	return string(must(yaml.Marshal(file)))
}

func (t *trial) startEtcd() {
	words, env := t.launch()
	t.etcd = t.start("etcd", words, env...)
	t.waitFor(t.etcd, clientPort)
}

// writeUnit describes the start of etcd as a unit of systemd, and returns its path.
func (t *trial) writeUnit() string {
	words, env := t.launch()
	unit := "[Service]\nWorkingDirectory=%s\nEnvironment=%s\nExecStart=%s\n"
	return t.write("etcd.service", fmt.Sprintf(unit, t.dir, strings.Join(env, " "), strings.Join(words, " ")))
}

// editSettings changes a file that raftkv has written for `raftkv serve --config-file`, and returns the new text.
func (t *trial) editSettings(edit func(settings map[string]string)) string {
	var settings map[string]string
	must(0, yaml.Unmarshal([]byte(t.read(settingsFile)), &settings))
	edit(settings)
	return string(must(yaml.Marshal(settings)))
}
