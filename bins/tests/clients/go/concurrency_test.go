package clients

import (
	"context"
	"errors"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"golang.org/x/sync/errgroup"
)

func newSession(t *testing.T, client *clientv3.Client, ttlSeconds int) *concurrency.Session {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttlSeconds))
	require.NoError(t, err)
	t.Cleanup(session.Orphan)
	return session
}

// increment is not atomic: without a lock, concurrent calls lose updates.
func increment(ctx context.Context, client *clientv3.Client, key string) error {
	response, err := client.Get(ctx, key)
	if err != nil {
		return err
	}
	count, _ := strconv.Atoi(string(response.Kvs[0].Value))
	_, err = client.Put(ctx, key, strconv.Itoa(count+1))
	return err
}

func TestAMutexExcludesAcrossTheDeathOfTheLeader(t *testing.T) {
	ctx, f := start(t)
	f.put(ctx, "count", "0")
	leader, followers := f.roles(ctx)
	var workers errgroup.Group
	for worker := range 4 {
		client := f.through(followers[worker%2])
		mutex := concurrency.NewMutex(newSession(t, client, 60), "lock")
		workers.Go(func() error {
			for round := range 10 {
				if err := mutex.Lock(ctx); err != nil {
					return err
				}
				if worker == 0 && round == 5 {
					leader.Kill()
				}
				if err := errors.Join(increment(ctx, client, "count"), mutex.Unlock(ctx)); err != nil {
					return err
				}
			}
			return nil
		})
	}
	require.NoError(t, workers.Wait())
	require.Equal(t, []string{"40"}, f.values(ctx, "count"))
}

func TestAMutexPassesOnWhenItsSessionExpires(t *testing.T) {
	ctx, f := start(t)
	dying := newSession(t, f.Client, 3)
	first := concurrency.NewMutex(dying, "lock")
	second := concurrency.NewMutex(newSession(t, f.Client, 60), "lock")
	require.NoError(t, first.Lock(ctx))
	require.ErrorIs(t, second.TryLock(ctx), concurrency.ErrLocked)

	dying.Orphan()
	require.NoError(t, second.Lock(ctx))
	fenced, err := f.Txn(ctx).If(first.IsOwner()).Commit()
	require.NoError(t, err)
	require.False(t, fenced.Succeeded)
}

func TestAnElectionHasOneLeaderAtATime(t *testing.T) {
	ctx, f := start(t)
	first := concurrency.NewElection(newSession(t, f.Client, 60), "election")
	second := concurrency.NewElection(newSession(t, f.Client, 60), "election")
	require.NoError(t, first.Campaign(ctx, "first"))
	observed := concurrency.NewElection(newSession(t, f.Client, 60), "election").Observe(ctx)
	next := func() string { return string((<-observed).Kvs[0].Value) }
	require.Equal(t, "first", next())

	elected := make(chan error, 1)
	go func() { elected <- second.Campaign(ctx, "second") }()
	require.NoError(t, first.Proclaim(ctx, "still first"))
	require.Equal(t, "still first", next())
	require.Empty(t, elected)

	require.NoError(t, first.Resign(ctx))
	require.NoError(t, <-elected)
	require.Equal(t, "second", next())
}

func TestSoftwareTransactionsLoseNoUpdate(t *testing.T) {
	ctx, f := start(t)
	transfer := func(stm concurrency.STM) error {
		from, _ := strconv.Atoi(stm.Get("account/a"))
		to, _ := strconv.Atoi(stm.Get("account/b"))
		stm.Put("account/a", strconv.Itoa(from-1))
		stm.Put("account/b", strconv.Itoa(to+1))
		return nil
	}
	var workers errgroup.Group
	workers.SetLimit(4)
	for i := range 40 {
		// STM's later reads are serializable, at the revision of its first. Another member may not have that yet, also in etcd.
		client := f.through(f.cluster.Nodes[i%len(f.cluster.Nodes)])
		workers.Go(func() error {
			_, err := concurrency.NewSTM(client, transfer, concurrency.WithAbortContext(ctx))
			return err
		})
	}
	require.NoError(t, workers.Wait())
	require.Equal(t, []string{"-40", "40"}, f.values(ctx, "account/", clientv3.WithPrefix()))
}
