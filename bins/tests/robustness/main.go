// One round of etcd's robustness traffic and validation against three processes, with faults. See README.md.
package main

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.uber.org/zap"
	"golang.org/x/time/rate"
	"google.golang.org/grpc/encoding"
)

// The exit codes. Go itself uses 2, for wrong flags and panics.
const (
	passed    = 0
	failed    = 1
	broken    = 2
	undecided = 3
)

// How long a cluster without faults may take for anything, also on a busy machine.
const patience = 2 * time.Minute

var (
	raftkv  = flag.String("raftkv", "", "the binary to test")
	etcd    = flag.String("etcd", "", "test this etcd instead")
	port    = flag.Int("port", 21000, "the first of 30 ports")
	kind    = flag.String("traffic", "leases", "put, leases, delete, kubernetes or churn")
	values  = flag.String("values", "mixed", "small, large or mixed")
	secure  = flag.Bool("secure", false, "TLS for clients and members, and users")
	threads = flag.Int("threads", 4, "--client-threads")
	faults  = flag.String("faults", "kill,killall,term,freeze,partition,transfer,replace", "each is injected once; wipe turns on --self-healing")
	period  = flag.Duration("compact", 200*time.Millisecond, "time between compactions; 0 for none")
	qps     = flag.Int("qps", 400, "most requests per second")
	spoil   = flag.String("doctor", "", "spoil the history: read, old-read, event, previous or expiry")

	dir     string
	running *cluster
	notes   []string
)

func must[T any](value T, err error) T {
	if err != nil {
		finish(broken, "SETUP: %v", err)
	}
	return value
}

func finish(code int, format string, args ...any) {
	if running != nil {
		running.kill()
	}
	if code == passed {
		os.RemoveAll(dir)
	} else {
		notes = append(notes, "kept="+dir)
	}
	fmt.Printf("%s | %s\n", fmt.Sprintf(format, args...), strings.Join(notes, " "))
	os.Exit(code)
}

// A round is the traffic against one cluster.
type round struct {
	users
	generator traffic.Traffic
	wire      *codec
	clients   *client.ClientSet
	leases    leases
	refusals  refusals

	stop            chan struct{}
	followers, load sync.WaitGroup
}

func main() {
	runtime.LockOSThread() // The nodes die with the thread that started them.
	flag.Parse()
	sizes := map[string][]int{"small": {0, 100, 400}, "large": {513, 700, 2000, 9000}, "mixed": {0, 0, 100, 511, 512, 513, 1500, 6000}}[*values]
	generator := map[string]traffic.Traffic{"put": traffic.EtcdPut, "leases": traffic.EtcdPutDeleteLease, "delete": traffic.EtcdDelete,
		"kubernetes": traffic.Kubernetes, "churn": traffic.KubernetesCreateDelete}[*kind]
	if sizes == nil || generator == nil {
		finish(broken, "SETUP: unknown values or traffic")
	}
	// With etcd's 200 ms, most requests of a debug build on a busy machine would have an unknown outcome.
	traffic.RequestTimeout = time.Second
	ctx, cancel := context.WithCancel(context.Background())
	r := &round{users: users{ctx, ctx, ctx}, generator: generator, stop: make(chan struct{}),
		wire: &codec{sizes: sizes, watched: map[int64]bool{}, complete: 1}, clients: client.NewSet(identity.NewIDProvider(), time.Now())}
	encoding.RegisterCodecV2(r.wire)
	dir = must(os.MkdirTemp("", "robustness"))
	running = newCluster(ctx, dir, *port, serverCommand())
	running.settle()
	if *secure {
		r.users = enableUsers(ctx, running.admin)
		running.root = r.root
	}

	r.startTraffic(running.endpoints())
	r.startLeases(running.endpoints())
	if *secure {
		for _, end := range running.endpoints() {
			c := connect(end)
			r.load.Go(func() { r.refusals.try(ctx, c, r.stop) })
			r.load.Go(func() { r.refusals.try(r.guest, c, r.stop) })
		}
	}
	choices := strings.Split(*faults, ",")
	r.letWrite()
	for _, choice := range rand.Perm(len(choices)) {
		notes = append(notes, running.inject(choices[choice]))
		running.settle()
		r.letWrite()
	}
	r.end(running.endpoints())
	cancel()
	reports := r.clients.Reports()
	running.kill()
	r.judge(reports)
}

func serverCommand() []string {
	command := []string{*etcd, "--snapshot-count=50", "--snapshot-catchup-entries=100"}
	if *etcd == "" {
		file := filepath.Join(dir, "limits.toml")
		must(0, os.WriteFile(file, []byte(smallLimits), 0o644))
		command = []string{*raftkv, "serve", fmt.Sprint("--client-threads=", *threads), "--config=" + file}
	}
	if strings.Contains(*faults, "wipe") {
		command = append(command, "--self-healing")
	}
	if *secure {
		command = append(command, makeCertificates()...)
	}
	return command
}

func connect(endpoints ...string) *clientv3.Client {
	return must(clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()}))
}

// startTraffic starts etcd's generators, and a watch of all keys on each member.
func (r *round) startTraffic(ends []string) {
	lg := zap.NewNop()
	must(0, traffic.CheckEmptyDatabaseAtStart(r.root, lg, ends, r.clients))
	for _, end := range ends {
		c := must(r.clients.NewClient([]string{end}))
		r.followers.Go(func() { follow(r.root, c, r.wire) })
	}
	limiter := rate.NewLimiter(rate.Limit(*qps), 100)
	keys, objects := traffic.NewKeyStore(10, "key"), traffic.NewKubernetesStorage()
	must(0, traffic.SimulateKeyValueTraffic(r.app, &r.load, &traffic.KeyValueHigh, ends, r.clients, r.generator, traffic.RunTrafficLoopParam{
		QPSLimiter: limiter, IDs: r.clients.IdentityProvider(), LeaseIDStorage: identity.NewLeaseIDStorage(),
		NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(3), KeyStore: keys, Storage: objects, Finish: r.stop}))
	must(0, traffic.SimulateWatchTraffic(r.app, &r.load, &traffic.WatchDefault, ends, r.clients, r.generator, traffic.RunWatchLoopParam{
		Config: traffic.WatchDefault, QPSLimiter: limiter, KeyStore: keys, Storage: objects, Finish: r.stop, Logger: lg}))
	if *period > 0 {
		must(0, traffic.SimulateCompactionTraffic(r.root, &r.load, nil, ends, r.clients, r.generator, traffic.RunCompactLoopParam{Period: *period, Finish: r.stop}))
	}
}

func (r *round) startLeases(ends []string) {
	r.leases.clients, r.leases.keysEach = r.clients, 2
	if r.generator.ExpectUniqueRevision() {
		r.leases.keysEach = 1
	}
	for _, end := range ends {
		c, renewer := must(r.clients.NewClient([]string{end})), connect(end)
		r.load.Go(func() { r.leases.run(r.app, c, renewer, r.stop) })
	}
}

// letWrite waits for some writes, so that a round on a slow machine is longer, and not emptier.
func (r *round) letWrite() {
	goal := r.wire.seen() + 50
	pause(300, 1200)
	retry(r.root, "writes after a fault", func(context.Context) error {
		if seen := r.wire.seen(); seen < goal {
			return fmt.Errorf("watches have seen revision %d, and not %d", seen, goal)
		}
		return nil
	})
}

// follow watches all keys until the last revision, and starts again after errors and compactions.
func follow(ctx context.Context, c *client.RecordingClient, wire *codec) {
	for next := int64(2); ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
		for answer := range c.Watch(ctx, "", next, true, true, true) {
			next = max(next, answer.CompactRevision)
			for _, e := range answer.Events {
				wire.saw(e.Kv.ModRevision)
				next = e.Kv.ModRevision + 1
				if string(e.Kv.Key) == "the-end" {
					return
				}
			}
			if rand.IntN(10) == 0 {
				go c.RequestProgress(ctx)
			}
		}
	}
}

// end stops the traffic, and waits until all leases have expired and all members have the same keys.
func (r *round) end(ends []string) {
	close(r.stop)
	wait("the traffic to end", &r.load)
	time.Sleep(time.Second)
	last, try := must(r.clients.NewClient(ends)), 0
	retry(r.root, "all leases expire", func(ctx context.Context) error {
		answer, err := last.Get(ctx, leasedPrefix, clientv3.WithPrefix())
		if err == nil && answer.Count > 0 {
			return fmt.Errorf("%s is left", answer.Kvs[0].Key)
		}
		return err
	})
	var revision int64
	retry(r.root, "the last put", func(ctx context.Context) error {
		try++
		answer, err := last.Put(ctx, "the-end", fmt.Sprint("try", try))
		if err == nil {
			revision = answer.Header.Revision
		}
		return err
	})
	wait("the watches of all members to reach the last put", &r.followers)
	retry(r.root, "equal hashes", func(ctx context.Context) error {
		hashes := map[[2]int64]bool{}
		for _, end := range ends {
			h, err := running.admin.HashKV(ctx, end, revision)
			if err != nil {
				return err
			}
			hashes[[2]int64{h.CompactRevision, int64(h.Hash)}] = true
		}
		if len(hashes) > 1 {
			return fmt.Errorf("%v", hashes)
		}
		return nil
	})
	retry(r.root, "the last read", func(ctx context.Context) error {
		_, err := last.Get(ctx, "!", clientv3.WithRange("~"))
		return err
	})
}

func wait(what string, group *sync.WaitGroup) {
	done := make(chan bool)
	go func() { group.Wait(); close(done) }()
	select {
	case <-done:
	case <-time.After(patience):
		finish(failed, "STUCK: waiting for %s", what)
	}
}
