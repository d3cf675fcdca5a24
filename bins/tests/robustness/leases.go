package main

// etcd's generators grant leases for two hours, and its model knows no expiry. This traffic lets short leases
// expire. Each expiry enters the history as a LeaseRevoke that was called when the time to live had passed and
// returned when a watch reported it, so etcd's checker judges it together with all other requests.

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
)

const (
	leasedPrefix = "leased/"
	leaseSeconds = 2
)

// A lease with the keys below its own prefix.
type lease struct {
	id     int64
	prefix string
	// It must not expire before this time: the start of its last acknowledged renewal, plus its time to live.
	safeUntil time.Duration
}

type leases struct {
	clients  *client.ClientSet
	keysEach int

	mu  sync.Mutex
	all []*lease
}

func (l *leases) now() time.Duration { return time.Since(l.clients.BaseTime()) }

// run uses one lease after the other until stop is closed. Renewals are not recorded, because they change no key.
func (l *leases) run(ctx context.Context, c *client.RecordingClient, renewer clientv3.Lease, stop <-chan struct{}) {
	for !isClosed(stop) {
		held := l.grant(ctx, c)
		if held == nil {
			pause(50, 100)
			continue
		}
		for range rand.IntN(4) {
			pause(300, 1500)
			withTimeout(ctx, func(ctx context.Context) {
				sent := l.now()
				if answer, err := renewer.KeepAliveOnce(ctx, clientv3.LeaseID(held.id)); err == nil {
					held.safeUntil = sent + time.Duration(answer.TTL)*time.Second
				}
			})
		}
		// Reads on both sides of the expiry.
		for isLeft := true; isLeft && !isClosed(stop); pause(50, 150) {
			withTimeout(ctx, func(ctx context.Context) {
				answer, err := c.Get(ctx, held.prefix, clientv3.WithPrefix())
				isLeft = err != nil || answer.Count > 0
			})
		}
	}
}

// grant returns a new lease with its keys, or nil if the grant failed.
func (l *leases) grant(ctx context.Context, c *client.RecordingClient) (held *lease) {
	withTimeout(ctx, func(ctx context.Context) {
		sent := l.now()
		if answer, err := c.LeaseGrant(ctx, leaseSeconds); err == nil {
			held = &lease{int64(answer.ID), fmt.Sprintf("%s%x/", leasedPrefix, answer.ID), sent + time.Duration(answer.TTL)*time.Second}
		}
	})
	if held == nil {
		return nil
	}
	l.mu.Lock()
	l.all = append(l.all, held)
	l.mu.Unlock()
	for key := range l.keysEach {
		withTimeout(ctx, func(ctx context.Context) {
			c.PutWithLease(ctx, fmt.Sprint(held.prefix, key), fmt.Sprint(l.clients.IdentityProvider().NewRequestID()), held.id)
		})
	}
	return held
}

// expiries reports the expiries that watches have seen as the requests of one more client.
func (l *leases) expiries(reports []report.ClientReport, ids identity.Provider) (report.ClientReport, error) {
	expired := report.ClientReport{ClientID: ids.NewClientID()}
	for _, held := range l.all {
		revision, seen := firstDeletion(reports, held.prefix)
		if revision == 0 {
			continue // None of its puts was applied.
		}
		if seen <= held.safeUntil {
			return expired, fmt.Errorf("lease %x expired at least %v early, at revision %d", held.id, held.safeUntil-seen, revision)
		}
		answer := model.MaybeEtcdResponse{EtcdResponse: model.EtcdResponse{Revision: revision, LeaseRevoke: &model.LeaseRevokeResponse{}}}
		expired.KeyValue = append(expired.KeyValue, porcupine.Operation{
			ClientId: ids.NewStreamID(),
			Input:    model.EtcdRequest{Type: model.LeaseRevoke, LeaseRevoke: &model.LeaseRevokeRequest{LeaseID: held.id}},
			Call:     int64(held.safeUntil),
			Return:   int64(seen),
			Output:   answer,
			Metadata: answer,
		})
	}
	return expired, nil
}

// firstDeletion finds the earliest report that a key with this prefix was deleted. The revision is 0 if there is none.
func firstDeletion(reports []report.ClientReport, prefix string) (revision int64, seen time.Duration) {
	for _, r := range reports {
		for _, watch := range r.Watch {
			for _, answer := range watch.Responses {
				for _, e := range answer.Events {
					if e.Type == model.DeleteOperation && strings.HasPrefix(e.Key, prefix) && (revision == 0 || answer.Time < seen) {
						revision, seen = e.Revision, answer.Time
					}
				}
			}
		}
	}
	return revision, seen
}

func withTimeout(ctx context.Context, request func(context.Context)) {
	ctx, cancel := context.WithTimeout(ctx, traffic.RequestTimeout)
	defer cancel()
	request(ctx)
}

func isClosed(stop <-chan struct{}) bool {
	select {
	case <-stop:
		return true
	default:
		return false
	}
}
