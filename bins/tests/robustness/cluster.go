package main

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Small limits, so that checkpoints, snapshots and their transfer all happen within seconds.
const smallLimits = `[limits]
request_bytes = 65536
checkpoint_bytes = 65536
snapshot_log_bytes = 65536
snapshot_entries = 50
keep_log_bytes = 65536
keep_log_seconds = 1
retain_log_bytes = 65536
segment_bytes = 262144
`

type node struct {
	name  string
	port  int // clients; +1 peers; +2 the relay that peers are told to use
	cmd   *exec.Cmd
	ended chan struct{}
	pid   atomic.Int64
}

func (n *node) url(offset int) string {
	if *secure {
		return fmt.Sprint("https://127.0.0.1:", n.port+offset)
	}
	return fmt.Sprint("http://127.0.0.1:", n.port+offset)
}

type cluster struct {
	dir     string
	command []string
	nodes   []*node
	admin   *clientv3.Client
	root    context.Context // with the token of root, if there are users
	cutOff  atomic.Pointer[node]
}

func newCluster(ctx context.Context, dir string, port int, command []string) *cluster {
	c := &cluster{dir: dir, command: command, root: ctx}
	for i := range 3 {
		n := &node{name: fmt.Sprint("n", i), port: port + 10*i}
		c.nodes = append(c.nodes, n)
		go c.relay(n, must(net.Listen("tcp", fmt.Sprint("127.0.0.1:", n.port+2))))
	}
	for _, n := range c.nodes {
		c.start(n, "new")
	}
	c.admin = connect(c.endpoints()...)
	return c
}

func (c *cluster) endpoints() (all []string) {
	for _, n := range c.nodes {
		all = append(all, n.url(0))
	}
	return all
}

func (c *cluster) start(n *node, state string) {
	var members []string
	for _, m := range c.nodes {
		members = append(members, m.name+"="+m.url(2))
	}
	cmd := exec.Command(c.command[0], c.command[1:]...)
	cmd.Args = append(cmd.Args, "--name="+n.name, "--data-dir="+filepath.Join(c.dir, n.name),
		"--listen-client-urls="+n.url(0), "--advertise-client-urls="+n.url(0),
		"--listen-peer-urls="+n.url(1), "--initial-advertise-peer-urls="+n.url(2),
		"--initial-cluster="+strings.Join(members, ","), "--initial-cluster-state="+state,
		"--watch-progress-notify-interval=100ms")
	log := must(os.OpenFile(filepath.Join(c.dir, n.name+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644))
	defer log.Close()
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(0, cmd.Start())
	ended := make(chan struct{})
	n.cmd, n.ended = cmd, ended
	n.pid.Store(int64(cmd.Process.Pid))
	go func() { cmd.Wait(); close(ended) }()
}

func (n *node) stop(how syscall.Signal) {
	n.cmd.Process.Signal(how)
	<-n.ended
}

func (c *cluster) kill() {
	for _, n := range c.nodes {
		n.stop(syscall.SIGKILL)
	}
}

func (n *node) mustRun() {
	select {
	case <-n.ended:
		finish(failed, "FAIL: %s ended by itself: %v", n.name, n.cmd.ProcessState)
	default:
	}
}

// dialed reports whether this node's process owns the other end of a connection to a relay.
func (n *node) dialed(in net.Conn) bool {
	table, _ := os.ReadFile("/proc/net/tcp")
	pair := fmt.Sprintf("0100007F:%04X 0100007F:%04X", in.RemoteAddr().(*net.TCPAddr).Port, in.LocalAddr().(*net.TCPAddr).Port)
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", n.pid.Load()))
	for line := range strings.Lines(string(table)) {
		if strings.Contains(line, pair) {
			for _, file := range files {
				if link, _ := os.Readlink(file); link == "socket:["+strings.Fields(line)[9]+"]" {
					return true
				}
			}
		}
	}
	return false
}

// relay passes peer traffic on to a node, and holds it while either end is cut off.
func (c *cluster) relay(to *node, listener net.Listener) {
	for {
		in := must(listener.Accept())
		go func() {
			defer in.Close()
			out, err := net.Dial("tcp", fmt.Sprint("127.0.0.1:", to.port+1))
			if err != nil {
				return
			}
			defer out.Close()
			var dialers sync.Map // asked only during a partition, because that is slow
			isCut := func() bool {
				n := c.cutOff.Load()
				if n == nil || n == to {
					return n == to
				}
				if _, known := dialers.Load(n); !known {
					dialers.Store(n, n.dialed(in))
				}
				dialed, _ := dialers.Load(n)
				return dialed.(bool)
			}
			done := make(chan bool, 2)
			pump := func(w io.Writer, r io.Reader) {
				for buffer := make([]byte, 1<<16); ; {
					size, err := r.Read(buffer)
					for isCut() {
						time.Sleep(10 * time.Millisecond)
					}
					if _, failed := w.Write(buffer[:size]); err != nil || failed != nil {
						done <- true
						return
					}
				}
			}
			go pump(in, out)
			go pump(out, in)
			<-done
		}()
	}
}

// retry repeats a step until it succeeds. A cluster that does not recover fails the round.
func retry(ctx context.Context, what string, step func(context.Context) error) {
	for end := time.Now().Add(patience); ; time.Sleep(100 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		err := step(ctx)
		cancel()
		if err == nil {
			return
		}
		if time.Now().After(end) {
			finish(failed, "STUCK: %s: %v", what, err)
		}
	}
}

// settle waits for three running voters that agree on a leader, and returns the leader and all ids.
func (c *cluster) settle() (leader *node, ids map[*node]uint64) {
	retry(c.root, "three voters with one leader", func(ctx context.Context) error {
		leader, ids = nil, map[*node]uint64{}
		list, err := c.admin.MemberList(ctx)
		if err != nil {
			return err
		}
		voters, leaders := map[uint64]bool{}, map[uint64]bool{}
		for _, m := range list.Members {
			voters[m.ID] = !m.IsLearner
		}
		for _, n := range c.nodes {
			n.mustRun()
			s, err := c.admin.Status(ctx, n.url(0))
			if err != nil {
				return err
			}
			if !voters[s.Header.MemberId] || s.IsLearner {
				return fmt.Errorf("%s does not vote", n.name)
			}
			ids[n], leaders[s.Leader] = s.Header.MemberId, true
			if s.Leader == s.Header.MemberId {
				leader = n
			}
		}
		if leader == nil || len(leaders) != 1 || len(voters) != 3 {
			return fmt.Errorf("leaders %v, voters %v", leaders, voters)
		}
		return nil
	})
	return leader, ids
}

func pause(fromMs, toMs int) {
	time.Sleep(time.Duration(fromMs+rand.IntN(toMs-fromMs)) * time.Millisecond)
}

func (c *cluster) inject(fault string) string {
	leader, ids := c.settle()
	n := leader
	if rand.IntN(2) == 0 {
		n = c.nodes[rand.IntN(3)]
	}
	switch fault {
	case "kill", "term":
		n.stop(map[string]syscall.Signal{"kill": syscall.SIGKILL, "term": syscall.SIGTERM}[fault])
		pause(0, 2500)
		c.start(n, "new")
	case "killall":
		for _, n := range c.nodes {
			n.cmd.Process.Kill()
		}
		for _, n := range c.nodes {
			<-n.ended
			c.start(n, "new")
		}
	case "freeze":
		n.cmd.Process.Signal(syscall.SIGSTOP)
		pause(300, 3000)
		n.cmd.Process.Signal(syscall.SIGCONT)
	case "partition":
		c.cutOff.Store(n)
		pause(1000, 3500)
		c.cutOff.Store(nil)
	case "transfer":
		own := connect(leader.url(0))
		defer own.Close()
		for n == leader {
			n = c.nodes[rand.IntN(3)]
		}
		ctx, cancel := context.WithTimeout(c.root, 5*time.Second)
		defer cancel()
		if _, err := own.MoveLeader(ctx, ids[n]); err != nil {
			return "transfer(" + err.Error() + ")"
		}
	case "replace":
		retry(c.root, "member remove", func(ctx context.Context) error {
			_, err := c.admin.MemberRemove(ctx, ids[n])
			if err != nil && strings.Contains(err.Error(), "member not found") {
				return nil
			}
			return err
		})
		n.stop(syscall.SIGKILL)
		os.RemoveAll(filepath.Join(c.dir, n.name))
		retry(c.root, "member add", func(ctx context.Context) error {
			_, err := c.admin.MemberAdd(ctx, []string{n.url(2)})
			if err != nil && strings.Contains(err.Error(), "already exists") {
				return nil
			}
			return err
		})
		c.start(n, "existing")
	case "wipe":
		n.stop(syscall.SIGKILL)
		os.RemoveAll(filepath.Join(c.dir, n.name))
		pause(0, 1000)
		c.start(n, "new")
	case "storm", "wipestorm":
		// Faults that overlap: nobody waits for a node to recover.
		if fault == "wipestorm" {
			n.stop(syscall.SIGKILL)
			os.RemoveAll(filepath.Join(c.dir, n.name))
			c.start(n, "new")
		}
		for range 8 {
			pause(10, 700)
			switch victim := c.nodes[rand.IntN(3)]; rand.IntN(4) {
			case 0:
				c.cutOff.Store(victim)
			case 1:
				c.cutOff.Store(nil)
			default:
				victim.mustRun()
				victim.stop(syscall.SIGKILL)
				c.start(victim, "new")
			}
		}
		c.cutOff.Store(nil)
	default:
		finish(broken, "SETUP: unknown fault %q", fault)
	}
	if n == leader {
		return fault + "*"
	}
	return fault
}
