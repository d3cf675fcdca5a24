package main

// Clients that know nothing of a switch, and what must hold for them.

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
)

var areUsersEnabled bool

func connect(user string, endpoints ...string) (client *clientv3.Client) {
	config := clientv3.Config{Endpoints: endpoints, TLS: clientTLS, Logger: zap.NewNop(), DialTimeout: 5 * time.Second}
	if areUsersEnabled {
		config.Username, config.Password = user, password
	}
	retry("connecting to "+endpoints[0], func(context.Context) (err error) {
		client, err = clientv3.New(config)
		return err
	})
	return client
}

func expectAnswer(endpoints ...string) {
	client := connect("root", endpoints...)
	defer client.Close()
	retry("a read at "+endpoints[0], func(ctx context.Context) error {
		_, err := client.Get(ctx, "none")
		return err
	})
}

// leaderOf returns the index of the machine on which a program leads.
func leaderOf(machines []*machine, program string) int {
	all := map[string][]string{"etcd": urls(machines, (*machine).hiddenURL), "raftkv": urls(machines, (*machine).ownURL)}[program]
	client := connect("root", all...)
	defer client.Close()
	return max(0, slices.IndexFunc(all, func(url string) bool {
		status := must(client.Status(context.Background(), url))
		return status.Leader == status.Header.MemberId
	}))
}

// prepare gives etcd its data and its users.
func prepare(machines []*machine) {
	all, ctx := urls(machines, (*machine).publicURL), context.Background()
	expectAnswer(all...)
	client := connect("root", all...)
	defer client.Close()
	for batch := range *megabyte {
		var puts []clientv3.Op
		for number := range 100 {
			// Half of each value compresses.
			value := make([]byte, 10_000)
			must(rand.Read(value[:5_000]))
			puts = append(puts, clientv3.OpPut(fmt.Sprint("data/", batch, "/", number), string(value)))
		}
		retry("filling etcd", func(ctx context.Context) error {
			_, err := client.Txn(ctx).Then(puts...).Commit()
			return err
		})
	}
	if !*hasUsers {
		return
	}
	must(client.RoleAdd(ctx, "root"))
	must(client.RoleAdd(ctx, "app"))
	must(client.RoleGrantPermission(ctx, "app", "app/", "app0", clientv3.PermissionType(clientv3.PermReadWrite)))
	for user, role := range map[string]string{"root": "root", "apiserver": "root", "app": "app"} {
		must(client.UserAdd(ctx, user, password))
		must(client.UserGrantRole(ctx, user, role))
	}
	must(client.AuthEnable(ctx))
	areUsersEnabled = true
}

type load struct {
	client, watcher *clientv3.Client
	stop            atomic.Bool
	done            sync.WaitGroup
	// Set when every etcd has restarted behind its front. raftkv answers no client before that.
	hasMoved atomic.Bool

	lock sync.Mutex
	// The revision of each put that was acknowledged, and of each one that the watcher has seen.
	acknowledged, watched map[string]int64
	lastWrite             time.Time
	pause                 time.Duration
	// For the key of each lease: until when it was promised, and when its deletion was seen.
	promised, ended map[string]time.Time
	objects         int
}

func startLoad(machines []*machine, api *apiServer) *load {
	all := urls(machines, (*machine).publicURL)
	l := &load{client: connect("app", all...), acknowledged: map[string]int64{}, watched: map[string]int64{},
		promised: map[string]time.Time{}, ended: map[string]time.Time{}, lastWrite: time.Now()}
	l.watcher = connect("root", all...)
	next := must(l.watcher.Get(context.Background(), "none")).Header.Revision + 1
	go func() {
		if err := l.watch(l.watcher, next); err != nil {
			fail("%v", err)
		}
	}()
	l.repeat(*writeGap, l.write)
	for holder := range 4 {
		l.repeat(100*time.Millisecond, func(number int) { l.holdLease(fmt.Sprint("app/lease/", holder, "/", number), number%4) })
	}
	l.repeat(100*time.Millisecond, func(int) {
		if api.write(context.Background()) == nil {
			l.locked(func() { l.objects++ })
		}
	})
	return l
}

func (l *load) locked(do func()) {
	l.lock.Lock()
	defer l.lock.Unlock()
	do()
}

func (l *load) repeat(pause time.Duration, do func(number int)) {
	l.done.Go(func() {
		for number := 0; !l.stop.Load(); number++ {
			do(number)
			time.Sleep(pause)
		}
	})
}

func (l *load) write(number int) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	key := fmt.Sprint("app/write/", number)
	if done, err := l.client.Put(ctx, key, key); err == nil {
		l.locked(func() {
			l.acknowledged[key], l.pause, l.lastWrite = done.Header.Revision, max(l.pause, time.Since(l.lastWrite)), time.Now()
		})
	}
}

// longestPause returns the longest time without an acknowledged write, while a function runs and just after it.
func (l *load) longestPause(during func()) (pause time.Duration) {
	l.locked(func() { l.pause = 0 })
	during()
	after := time.Now().Add(time.Second)
	retry("the writer goes on", func(context.Context) (err error) {
		l.locked(func() {
			if pause = l.pause; l.lastWrite.Before(after) {
				err = errors.New("no write is acknowledged")
			}
		})
		return err
	})
	return pause
}

// holdLease renews a lease with a key so many times, and lets it expire.
func (l *load) holdLease(key string, renewals int) {
	const ttl = 5
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	sent := time.Now()
	lease, err := l.client.Grant(ctx, ttl)
	if err != nil {
		return
	}
	if _, err := l.client.Put(ctx, key, "", clientv3.WithLease(lease.ID)); err != nil {
		return
	}
	l.locked(func() { l.promised[key] = sent.Add(ttl * time.Second) })
	for range renewals {
		time.Sleep(time.Second)
		sent = time.Now()
		if _, err := l.client.KeepAliveOnce(ctx, lease.ID); err == nil {
			l.locked(func() { l.promised[key] = sent.Add(ttl * time.Second) })
		}
	}
}

// watch follows all keys until the client is closed. Go's client resumes by itself after a lost connection.
func (l *load) watch(watcher clientv3.Watcher, next int64) error {
	for response := range watcher.Watch(context.Background(), "", clientv3.WithPrefix(), clientv3.WithRev(next)) {
		if err := response.Err(); err != nil {
			if l.mayResumeAfter(err) {
				return l.watch(watcher, next)
			}
			return fmt.Errorf("the watch has ended before revision %d: %w", next, err)
		}
		for i, event := range response.Events {
			revision, key := event.Kv.ModRevision, string(event.Kv.Key)
			if revision != next && (i == 0 || revision != next-1) {
				return fmt.Errorf("the watch waits for revision %d, but gets %d", next, revision)
			}
			next = revision + 1
			l.locked(func() {
				if event.Type == clientv3.EventTypePut {
					l.watched[key] = revision
				} else {
					l.ended[key] = time.Now()
				}
			})
		}
	}
	return nil
}

// mayResumeAfter recognises the answers of etcd itself at which Go's client ends a watch:
//
//   - A login has met an election of etcd, after a restart or a kill.
//   - While the members of etcd restart, a login is unavailable: the server has stopped, or the read for it was lost.
//   - With TLS, a restarting etcd stops its gRPC server before the HTTP server around it, which then sends an empty response.
func (l *load) mayResumeAfter(err error) bool {
	if areUsersEnabled && errors.Is(err, rpctypes.ErrLeaderChanged) {
		return true
	}
	if l.hasMoved.Load() {
		return false
	}
	var answer rpctypes.EtcdError
	isLoginUnavailable := areUsersEnabled && errors.As(err, &answer) && answer.Code() == codes.Unavailable
	isStopped := errors.Is(err, rpctypes.ErrStopped)
	return isLoginUnavailable || isStopped || strings.Contains(err.Error(), "200 (OK); malformed header: missing HTTP content-type")
}

// renewLogins gives the clients new tokens while some member still knows their old ones. etcd forgets its tokens in a restart, and
// early releases of 3.4 refuse a login that carries a forgotten one. Go's client would repeat that login for ever.
func (l *load) renewLogins() {
	for _, client := range []*clientv3.Client{l.client, l.watcher} {
		retry("a new login", func(ctx context.Context) error {
			// The client logs in whenever it opens a stream.
			if _, err := client.KeepAliveOnce(ctx, clientv3.NoLease); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
				return err
			}
			return nil
		})
	}
}

// expectWatched puts a key, and waits until the watcher has seen it.
func (l *load) expectWatched(key string) {
	retry("a put of "+key, func(ctx context.Context) error {
		_, err := l.client.Put(ctx, key, "")
		return err
	})
	retry("the watcher goes on", func(context.Context) (err error) {
		l.locked(func() {
			if l.watched[key] == 0 {
				err = fmt.Errorf("it has not seen %s", key)
			}
		})
		return err
	})
}

// check stops the clients, waits until their leases have expired, and judges what they have seen.
func (l *load) check() {
	l.stop.Store(true)
	l.done.Wait()
	retry("the watcher sees everything", func(context.Context) (err error) {
		l.locked(func() {
			for key, revision := range l.acknowledged {
				if l.watched[key] != revision {
					err = fmt.Errorf("%s was acknowledged at revision %d, but watched at %d", key, revision, l.watched[key])
				}
			}
			for key, until := range l.promised {
				if ended, hasEnded := l.ended[key]; !hasEnded {
					err = fmt.Errorf("the lease of %s does not expire", key)
				} else if ended.Before(until) {
					fail("the lease of %s has ended %v early", key, until.Sub(ended))
				}
			}
		})
		return err
	})
	if len(l.promised) <= *cuts || l.objects <= *cuts {
		fail("only %d leases and %d objects were written", len(l.promised), l.objects)
	}
	fmt.Printf("%d puts, %d leases and %d objects of Kubernetes; no gap, no early expiry, no new list\n", len(l.acknowledged), len(l.promised), l.objects)
}

// writeNested puts more keys in one revision than a transaction of etcd may have steps.
func (l *load) writeNested() {
	groups := make([]clientv3.Op, 5)
	for group := range groups {
		var puts []clientv3.Op
		for number := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("app/nested/", group, "/", number), ""))
		}
		groups[group] = clientv3.OpTxn(nil, puts, nil)
	}
	retry("a nested transaction", func(ctx context.Context) error {
		_, err := l.client.Txn(ctx).Then(groups...).Commit()
		return err
	})
}

// expectAllWrites reads what was acknowledged, at the old addresses.
func (l *load) expectAllWrites() {
	found, ctx := map[string]int64{}, context.Background()
	for _, pair := range must(l.client.Get(ctx, "app/write/", clientv3.WithPrefix())).Kvs {
		found[string(pair.Value)] = pair.ModRevision
	}
	for key, revision := range l.acknowledged {
		if found[key] != revision {
			fail("%s was acknowledged at revision %d, but has revision %d", key, revision, found[key])
		}
	}
	if _, err := l.client.Get(ctx, "data/0/0"); areUsersEnabled && !errors.Is(err, rpctypes.ErrPermissionDenied) {
		fail("a user without a permission gets: %v", err)
	}
}

func expectEqualHashes(machines []*machine) {
	all := append(urls(machines, (*machine).hiddenURL), urls(machines, (*machine).ownURL)...)
	var hashes []string
	retry("all six members have the same hash", func(ctx context.Context) error {
		hashes = nil
		for _, url := range all {
			client := connect("root", url)
			found, err := client.HashKV(ctx, url, 0)
			if _ = client.Close(); err != nil {
				return err
			}
			hashes = append(hashes, fmt.Sprintf("hash %d at revision %d, compacted at %d", found.Hash, found.Header.Revision, found.CompactRevision))
		}
		if len(slices.Compact(slices.Clone(hashes))) > 1 {
			return errors.New(strings.Join(hashes, "; "))
		}
		return nil
	})
	fmt.Println("all six members have the", hashes[0])
}

// expectLargeDeleteCopied deletes many keys in one revision of etcd. For a watch with fragments, etcd would work on that for minutes.
func expectLargeDeleteCopied(machines []*machine) {
	source, own := connect("root", machines[0].hiddenURL()), connect("root", machines[0].ownURL())
	defer source.Close()
	defer own.Close()
	write := func(operations ...clientv3.Op) (revision int64) {
		retry("a write to etcd", func(ctx context.Context) error {
			done, err := source.Txn(ctx).Then(operations...).Commit()
			if err == nil {
				revision = done.Header.Revision
			}
			return err
		})
		return revision
	}
	for batch := range 300 {
		var puts []clientv3.Op
		for number := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("many/%060d", 100*batch+number), ""))
		}
		write(puts...)
	}
	deleted := write(clientv3.OpDelete("many/", clientv3.WithPrefix()))
	retry("raftkv copies a large delete", func(ctx context.Context) error {
		_, err := own.Get(ctx, "none", clientv3.WithRev(deleted), clientv3.WithSerializable())
		return err
	})
}

// measureWayBack lets many clients write for two seconds, and measures how fast etcd gets their revisions.
func measureWayBack(machines []*machine) {
	own, hidden := connect("root", urls(machines, (*machine).ownURL)...), connect("root", machines[0].hiddenURL())
	rate := writeAtFullSpeed(own)
	last, from, ended := newestRevision(own), newestRevision(hidden), time.Now()
	retry("etcd catches up", func(context.Context) error {
		if newestRevision(hidden) < last {
			return errors.New("it is behind")
		}
		return nil
	})
	fmt.Printf("raftkv took %.0f writes per second; etcd then caught up with %.0f per second, for %d revisions\n",
		rate, float64(last-from)/time.Since(ended).Seconds(), last-from)
}

// writeAtFullSpeed lets the clients of a burst put values of 1,000 bytes for two seconds. It returns the revisions per second.
func writeAtFullSpeed(client *clientv3.Client) float64 {
	first, began := newestRevision(client), time.Now()
	var writers sync.WaitGroup
	for writer := range *burst {
		writers.Go(func() {
			for time.Since(began) < 2*time.Second {
				must(client.Put(context.Background(), fmt.Sprint("burst/", writer), strings.Repeat("x", 1_000)))
			}
		})
	}
	writers.Wait()
	return float64(newestRevision(client)-first) / time.Since(began).Seconds()
}

func newestRevision(client *clientv3.Client) int64 {
	return must(client.Get(context.Background(), "none")).Header.Revision
}
