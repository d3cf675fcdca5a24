package main

// The three machines of the page are three pairs of loopback addresses, each with a directory of its own.

import (
	"bufio"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

const password = "secret"

var (
	root      string
	clientTLS *tls.Config
	processes []*process
)

type process struct {
	name  string
	words []string
	env   []string

	lock    sync.Mutex
	command *exec.Cmd
	ended   chan struct{}
	trigger func(line string)
}

func startProcess(name string, words, env []string) *process {
	p := &process{name: name, words: words, env: env}
	p.start()
	processes = append(processes, p)
	return p
}

func (p *process) start() {
	log := must(os.OpenFile(filepath.Join(root, p.name+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600))
	command, ended := exec.Command(p.words[0], p.words[1:]...), make(chan struct{})
	command.Env, command.Dir = append(os.Environ(), p.env...), root
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	lines := bufio.NewReader(must(command.StderrPipe()))
	must(0, command.Start())
	p.command, p.ended = command, ended
	go func() {
		for line, err := lines.ReadString('\n'); err == nil; line, err = lines.ReadString('\n') {
			p.lock.Lock()
			if p.trigger != nil {
				p.trigger(line)
			}
			p.lock.Unlock()
			_, _ = log.WriteString(line)
		}
		_, _ = command.Wait(), log.Close()
		close(ended)
	}()
}

// onLine calls a function when the log next has this text. The channel is closed afterwards.
func (p *process) onLine(text string, do func()) <-chan struct{} {
	done := make(chan struct{})
	p.lock.Lock()
	defer p.lock.Unlock()
	p.trigger = func(line string) {
		if strings.Contains(line, text) {
			p.trigger = nil
			go func() { do(); close(done) }()
		}
	}
	return done
}

func (p *process) signal(signal syscall.Signal) {
	_ = p.command.Process.Signal(signal)
	<-p.ended
}

func (p *process) kill() { p.signal(syscall.SIGKILL) }

func stopAll() {
	for _, p := range processes {
		_ = p.command.Process.Kill()
	}
}

type machine struct {
	number                     int
	etcdProcess, raftkvProcess *process
}

// localize turns the addresses and paths of the page into those of this test, as one machine sees them.
func localize(text string, number int) string {
	text = strings.ReplaceAll(text, "127.0.0.1", fmt.Sprintf("127.48.%d.1", number))
	text = regexp.MustCompile(`10\.0\.0\.(\d)`).ReplaceAllString(text, "127.48.$1.2")
	text = regexp.MustCompile(`/etc/kubernetes/pki/etcd|/etc/etcd|/etc/raftkv`).ReplaceAllString(text, root)
	return strings.ReplaceAll(text, "/var/lib/", fmt.Sprintf("%s/m%d-", root, number))
}

// adapt does the same for an example that shows the first machine. Lines that list all members stay.
func (m *machine) adapt(text string) string {
	own := strings.NewReplacer("10.0.0.1", fmt.Sprint("10.0.0.", m.number), "cp1", fmt.Sprint("cp", m.number), "id = 1", fmt.Sprint("id = ", m.number))
	lines := strings.Split(text, "\n")
	for i, line := range lines {
		if !strings.Contains(line, "10.0.0.2") && !strings.Contains(line, "{ id") {
			lines[i] = own.Replace(line)
		}
	}
	return localize(strings.Join(lines, "\n"), m.number)
}

func (m *machine) url(host string, port int) string {
	return m.adapt(fmt.Sprintf("https://%s:%d", host, port))
}

func (m *machine) manifest() string {
	return filepath.Join(root, fmt.Sprint("m", m.number, "-etcd.yaml"))
}

func newMachines(p page) (machines []*machine) {
	makeCertificates()
	must(0, os.WriteFile(filepath.Join(root, "etcd-password"), []byte(password+"\n"), 0o600))
	manifest := kubeadmManifest()
	for number := 1; number <= 3; number++ {
		m := &machine{number: number}
		must(0, os.WriteFile(m.manifest(), []byte(manifest), 0o600))
		machines = append(machines, m)
	}
	p.block("$ systemctl restart etcd")
	return machines
}

// kubeadmManifest is etcd's manifest as kubeadm writes it, but with three members.
func kubeadmManifest() string {
	config := filepath.Join(root, "kubeadm.yaml")
	must(0, os.WriteFile(config, []byte(`apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 10.0.0.1}
nodeRegistration: {name: cp1, criSocket: "unix://`+root+`/none"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.3
`), 0o600))
	kubeadm := exec.Command("kubeadm", "init", "phase", "etcd", "local", "--dry-run", "--config", config)
	kubeadm.Env = append(os.Environ(), "KUBEADM_INIT_DRYRUN_DIR="+filepath.Join(root, "kubeadm"))
	all := "--initial-cluster=cp1=https://10.0.0.1:2380,cp2=https://10.0.0.2:2380,cp3=https://10.0.0.3:2380"
	manifest := regexp.MustCompile(`--initial-cluster=.*`).ReplaceAllString(string(must(kubeadm.Output())), all)
	// etcd 3.4 and 3.5 lack this flag. The default quota is too small for the largest run.
	return regexp.MustCompile(`--feature-gates=.*`).ReplaceAllString(manifest, "--quota-backend-bytes=8000000000")
}

var isBefore36 = sync.OnceValue(func() bool {
	return regexp.MustCompile(`etcd Version: 3\.[45]\.`).Match(must(exec.Command(*etcd, "--version").Output()))
})

// forVersion gives a flag or a variable the name that it has in this version of etcd.
func forVersion(setting string) string {
	if !isBefore36() {
		return setting
	}
	return strings.NewReplacer("--watch-progress", "--experimental-watch-progress", "ETCD_WATCH_PROGRESS", "ETCD_EXPERIMENTAL_WATCH_PROGRESS").Replace(setting)
}

// startEtcd gives etcd the flags of its manifest, as variables if it stands for a unit of systemd. Further variables replace those.
func (m *machine) startEtcd(further ...string) {
	words, env := []string{*etcd}, []string{}
	for _, flag := range arguments(m.adapt(string(must(os.ReadFile(m.manifest()))))) {
		name, value, _ := strings.Cut(flag[2:], "=")
		if *setup != "systemd" {
			words = append(words, forVersion(flag))
		} else if !strings.Contains(name, "progress") {
			env = append(env, "ETCD_"+strings.ToUpper(strings.ReplaceAll(name, "-", "_"))+"="+value)
		}
	}
	for _, variable := range further {
		env = append(env, forVersion(variable))
	}
	m.etcdProcess = startProcess(fmt.Sprint("etcd", m.number), words, env)
}

// move takes the steps of the page for one machine.
func (m *machine) move(p page) {
	m.etcdProcess.signal(syscall.SIGTERM)
	var words, env []string
	if *hasUsers {
		env = strings.Fields(m.adapt(p.block("RAFTKV_SOURCE_USER")))
	}
	if *setup == "systemd" {
		m.startEtcd(strings.Fields(m.adapt(p.block("ETCD_LISTEN_CLIENT_URLS")))...)
		config := filepath.Join(root, fmt.Sprint("m", m.number, "-raftkv.toml"))
		must(0, os.WriteFile(config, []byte(m.adapt(p.block("[tls.clients]"))), 0o600))
		words, env = []string{*raftkv, "serve", "--config", config}, append(env, strings.Fields(m.adapt(p.block("RAFTKV_FRONT")))...)
	} else {
		sed := strings.ReplaceAll(p.command("sed -i"), "/etc/kubernetes/manifests/etcd.yaml", m.manifest())
		must(exec.Command("sh", "-c", sed).Output())
		m.startEtcd()
		words = append([]string{*raftkv, "serve"}, arguments(m.adapt(p.block("kind: Pod")))...)
	}
	m.raftkvProcess = startProcess(fmt.Sprint("raftkv", m.number), words, env)
	// The first fronts work before raftkv has a majority.
	expectAnswer(m.url("10.0.0.1", 2379))
}

// finish stops etcd, and lets raftkv itself listen at the addresses of its front.
func (m *machine) finish() {
	m.etcdProcess.kill()
	old, fronts := m.raftkvProcess, m.adapt(",https://127.0.0.1:2379,https://10.0.0.1:2379")
	old.signal(syscall.SIGTERM)
	words := slices.DeleteFunc(slices.Clone(old.words), regexp.MustCompile(`^--(front|source)`).MatchString)
	if *setup == "systemd" {
		config := words[len(words)-1]
		listen := fmt.Sprintf("client_listen = %q\n", strings.ReplaceAll(m.url("10.0.0.1", 23800)+fronts, "https://", ""))
		must(0, os.WriteFile(config, append([]byte(listen), must(os.ReadFile(config))...), 0o600))
	} else {
		words[slices.IndexFunc(words, regexp.MustCompile(`^--listen-client-urls`).MatchString)] += fronts
	}
	m.raftkvProcess = startProcess(old.name, words, nil)
	expectAnswer(m.url("10.0.0.1", 2379))
}

// makeCertificates writes an authority, and one certificate for all programs.
func makeCertificates() {
	write := func(name, kind string, der []byte) []byte {
		text := pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
		must(0, os.WriteFile(filepath.Join(root, name), text, 0o600))
		return text
	}
	from, until := time.Now().Add(-time.Hour), time.Now().Add(24*time.Hour)
	authority := &x509.Certificate{Subject: pkix.Name{CommonName: "authority"}, NotBefore: from, NotAfter: until,
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign}
	authorityKey, key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)), must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	clientTLS = &tls.Config{RootCAs: x509.NewCertPool()}
	clientTLS.RootCAs.AppendCertsFromPEM(write("ca.crt", "CERTIFICATE", must(x509.CreateCertificate(rand.Reader, authority, authority, authorityKey.Public(), authorityKey))))
	addresses := []net.IP{net.IPv4(127, 0, 0, 1)}
	for number := range byte(3) {
		addresses = append(addresses, net.IPv4(127, 48, number+1, 1), net.IPv4(127, 48, number+1, 2))
	}
	// Only the API server is a user by its certificate.
	for _, name := range []string{"server", "peer", "apiserver"} {
		member := &x509.Certificate{Subject: pkix.Name{CommonName: name}, NotBefore: from, NotAfter: until, IPAddresses: addresses,
			ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}}
		cert := write(name+".crt", "CERTIFICATE", must(x509.CreateCertificate(rand.Reader, member, authority, key.Public(), authorityKey)))
		pair := must(tls.X509KeyPair(cert, write(name+".key", "EC PRIVATE KEY", must(x509.MarshalECPrivateKey(key)))))
		if name == "peer" {
			clientTLS.Certificates = []tls.Certificate{pair}
		}
	}
}
