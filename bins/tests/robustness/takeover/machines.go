package main

// The three machines are three pairs of loopback addresses, each with a directory of its own for /etc and /var.

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
)

const password = "secret"

// `raftkv adopt` moves etcd to 127.0.0.1, which all machines share here. So each etcd has its own port for clients. With this
// --port-offset, all ports at that address are between 24000 and 24299.
const (
	firstPort  = 24000
	portOffset = 100
)

var root string

type machine struct {
	number                     int
	etcdProcess, raftkvProcess *process
}

// publicURL is where etcd's clients connect, before and after the move.
func (m *machine) publicURL() string {
	return fmt.Sprintf("https://127.48.%d.2:%d", m.number, firstPort+m.number)
}

// hiddenURL is where etcd listens behind the front.
func (m *machine) hiddenURL() string {
	return fmt.Sprintf("https://127.0.0.1:%d", firstPort+m.number+portOffset)
}

// ownURL is where raftkv takes its commands.
func (m *machine) ownURL() string {
	return fmt.Sprintf("https://127.48.%d.2:%d", m.number, firstPort+m.number+2*portOffset)
}

func urls(machines []*machine, url func(*machine) string) (all []string) {
	for _, m := range machines {
		all = append(all, url(m))
	}
	return all
}

func (m *machine) dir() string {
	return filepath.Join(root, fmt.Sprint("m", m.number))
}

// path returns where this machine has a file below /etc or /var. Any other word stays as it is.
func (m *machine) path(word string) string {
	isSystemPath := strings.HasPrefix(word, "/etc/") || strings.HasPrefix(word, "/var/")
	if !isSystemPath || strings.HasPrefix(word, root) {
		return word
	}
	return m.dir() + word
}

// words splits a command, and gives it the program under test and the paths of this machine.
func (m *machine) words(command string) []string {
	words := strings.Fields(command)
	for i, word := range words {
		if word != *etcd {
			words[i] = m.path(word)
		}
	}
	if filepath.Base(words[0]) == "raftkv" {
		words[0] = *raftkv
	}
	return words
}

func (m *machine) read(path string) string {
	return string(must(os.ReadFile(m.path(path))))
}

func (m *machine) write(path, text string) {
	must(0, os.MkdirAll(filepath.Dir(m.path(path)), 0o700))
	must(0, os.WriteFile(m.path(path), []byte(text), 0o600))
}

// run runs a command on this machine, which must succeed. It returns the standard output, and the standard error.
func (m *machine) run(command string) (output, log string) {
	words := m.words(command)
	var stderr strings.Builder
	process := exec.Command(words[0], words[1:]...)
	process.Dir, process.Stderr = m.dir(), &stderr
	stdout, err := process.Output()
	if err != nil {
		fail("`%s` on machine %d: %v: %s%s", command, m.number, err, stdout, stderr.String())
	}
	return string(stdout), stderr.String()
}

// newMachines installs etcd on three machines, as a static pod or as a unit of systemd.
func newMachines() (machines []*machine) {
	makeCertificates()
	template := kubeadmManifest()
	for number := 1; number <= 3; number++ {
		m := &machine{number: number}
		if manifest := m.adapt(template); *setup == "systemd" {
			// Without this flag, `raftkv adopt` must add it.
			m.installEtcdUnit(arguments(regexp.MustCompile(`(?m)^.*--watch-progress.*\n`).ReplaceAllString(manifest, "")))
		} else {
			m.write(etcdManifest, forVersion(manifest))
		}
		machines = append(machines, m)
	}
	return machines
}

// adapt turns the manifest of the first machine into that of this one, with the addresses and paths of the test.
func (m *machine) adapt(manifest string) string {
	return strings.NewReplacer(
		"--initial-cluster=cp1=https://10.0.0.1:2380",
		"--initial-cluster=cp1=https://127.48.1.2:2380,cp2=https://127.48.2.2:2380,cp3=https://127.48.3.2:2380",
		"cp1", fmt.Sprint("cp", m.number),
		"127.0.0.1", fmt.Sprintf("127.48.%d.1", m.number),
		"10.0.0.1", fmt.Sprintf("127.48.%d.2", m.number),
		":2379", fmt.Sprint(":", firstPort+m.number),
		"/etc/kubernetes/pki/etcd", root,
		"/var/lib/etcd", m.path("/var/lib/etcd"),
	).Replace(manifest)
}

func (m *machine) startEtcd() {
	m.etcdProcess = m.start("etcd")
}

// start does the work of systemd or the kubelet, for etcd or raftkv.
func (m *machine) start(program string) *process {
	name := fmt.Sprint(program, m.number)
	if *setup == "systemd" {
		words, env := m.readUnit(program)
		return startProcess(name, words, env)
	}
	return startProcess(name, m.readPod(program), nil)
}

var isBefore36 = sync.OnceValue(func() bool {
	return regexp.MustCompile(`etcd Version: 3\.[45]\.`).Match(must(exec.Command(*etcd, "--version").Output()))
})

// forVersion gives flags the names that they have in this version of etcd.
func forVersion(flags string) string {
	if !isBefore36() {
		return flags
	}
	return strings.ReplaceAll(flags, "--watch-progress", "--experimental-watch-progress")
}
