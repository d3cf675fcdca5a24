package clients

import (
	"bytes"
	"context"
	"crypto/sha256"
	"io"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestRangesSortLimitAndReadHistory(t *testing.T) {
	ctx, f := start(t)
	first := f.put(ctx, "k/b", "1")
	f.put(ctx, "k/a", "2")
	last := f.put(ctx, "k/b", "3")
	prefix := clientv3.WithPrefix()

	require.Equal(t, []string{"2", "3"}, f.values(ctx, "k/", prefix))
	require.Equal(t, []string{"3", "2"}, f.values(ctx, "k/", prefix, clientv3.WithSort(clientv3.SortByCreateRevision, clientv3.SortAscend)))
	require.Equal(t, []string{"1"}, f.values(ctx, "k/", prefix, clientv3.WithRev(first)))
	page, err := f.Get(ctx, "k/", prefix, clientv3.WithLimit(1))
	require.NoError(t, err)
	require.True(t, page.More)
	require.EqualValues(t, 2, page.Count)

	_, err = f.Compact(ctx, last)
	require.NoError(t, err)
	_, err = f.Get(ctx, "k/b", clientv3.WithRev(first))
	require.ErrorIs(t, err, rpctypes.ErrCompacted)
	_, err = f.Get(ctx, "k/b", clientv3.WithRev(last+1))
	require.ErrorIs(t, err, rpctypes.ErrFutureRev)
	require.Equal(t, last, (<-f.Watch(ctx, "k/b", clientv3.WithRev(first))).CompactRevision)
}

func TestTransactionsChooseABranchAndWriteAtOneRevision(t *testing.T) {
	ctx, f := start(t)
	create := func() *clientv3.TxnResponse {
		response, err := f.Txn(ctx).
			If(clientv3.Compare(clientv3.CreateRevision("a"), "=", 0)).
			Then(clientv3.OpPut("a", "1"), clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut("b", "2")}, nil)).
			Else(clientv3.OpGet("b")).
			Commit()
		require.NoError(t, err)
		return response
	}
	first, second := create(), create()
	require.True(t, first.Succeeded)
	require.False(t, second.Succeeded)
	require.Equal(t, first.Header.Revision, second.Responses[0].GetResponseRange().Kvs[0].ModRevision)

	_, err := f.Txn(ctx).Then(clientv3.OpPut("a", "1"), clientv3.OpPut("a", "2")).Commit()
	require.ErrorIs(t, err, rpctypes.ErrDuplicateKey)
}

func TestAFollowerAppliesEachWriteOnceWhenTheLeaderIsKilled(t *testing.T) {
	ctx, f := start(t)
	leader, followers := f.roles(ctx)
	writer := f.through(followers[0])
	// This watch begins on the leader, so the client has to resume it on another node.
	watcher := f.through(leader)
	changes := watcher.Watch(ctx, "count", clientv3.WithCreatedNotify())
	require.True(t, (<-changes).Created)
	watcher.SetEndpoints(f.cluster.ClientURLs()...)

	const writes = 200
	killed := make(chan struct{})
	for i := 1; i <= writes; i++ {
		if i == writes/2 {
			go func() { leader.Kill(); close(killed) }()
		}
		_, err := writer.Put(ctx, "count", strconv.Itoa(i))
		require.NoError(t, err)
	}
	<-killed
	for seen := 0; seen < writes; {
		response, open := <-changes
		require.True(t, open, "the watch ended after %d events", seen)
		require.NoError(t, response.Err())
		for _, event := range response.Events {
			seen++
			require.Equal(t, strconv.Itoa(seen), string(event.Kv.Value))
			require.EqualValues(t, seen, event.Kv.Version)
		}
	}
}

func TestAWatchReportsProgressOnRequest(t *testing.T) {
	ctx, f := start(t)
	client := f.through(f.cluster.Nodes[0])
	changes := client.Watch(ctx, "quiet", clientv3.WithCreatedNotify())
	require.True(t, (<-changes).Created)
	revision := f.put(ctx, "other", "x")
	for reported := int64(0); reported < revision; {
		require.NoError(t, client.RequestProgress(ctx))
		select {
		case response := <-changes:
			require.True(t, response.IsProgressNotify())
			reported = response.Header.Revision
		case <-time.After(100 * time.Millisecond):
		}
	}
}

func TestAWatchThatRequiresALeaderEndsWithoutAMajority(t *testing.T) {
	ctx, f := start(t)
	leader, followers := f.roles(ctx)
	changes := f.through(followers[0]).Watch(clientv3.WithRequireLeader(ctx), "key", clientv3.WithCreatedNotify())
	require.True(t, (<-changes).Created)
	leader.Kill()
	followers[1].Kill()
	response := <-changes
	require.ErrorIs(t, response.Err(), rpctypes.ErrNoLeader)
}

func TestALeaseLivesWhileItIsRenewed(t *testing.T) {
	ctx, f := start(t)
	lease, err := f.Grant(ctx, 3)
	require.NoError(t, err)
	revision := f.put(ctx, "key", "alive", clientv3.WithLease(lease.ID))
	renewing, stop := context.WithCancel(ctx)
	defer stop()
	_, err = f.KeepAlive(renewing, lease.ID)
	require.NoError(t, err)
	time.Sleep(5 * time.Second)
	require.Equal(t, []string{"alive"}, f.values(ctx, "key"))

	stop()
	response := <-f.Watch(ctx, "key", clientv3.WithRev(revision+1), clientv3.WithPrevKV())
	require.Len(t, response.Events, 1)
	require.Equal(t, clientv3.EventTypeDelete, response.Events[0].Type)
	require.Equal(t, "alive", string(response.Events[0].PrevKv.Value))
	_, err = f.KeepAliveOnce(ctx, lease.ID)
	require.ErrorIs(t, err, rpctypes.ErrLeaseNotFound)
}

func TestUsersHaveOnlyTheirPermissions(t *testing.T) {
	ctx, f := start(t)
	done := func(_ any, err error) { t.Helper(); require.NoError(t, err) }
	for _, name := range []string{"root", "app"} {
		done(f.RoleAdd(ctx, name))
		done(f.UserAdd(ctx, name, "secret"))
		done(f.UserGrantRole(ctx, name, name))
	}
	done(f.RoleGrantPermission(ctx, "app", "app/", "app0", clientv3.PermissionType(clientv3.PermReadWrite)))
	done(f.AuthEnable(ctx))

	app := connect(t, clientv3.Config{Endpoints: f.Endpoints(), Username: "app", Password: "secret"})
	done(app.Put(ctx, "app/1", "x"))
	_, err := app.Put(ctx, "other", "x")
	require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
	_, err = f.Get(ctx, "app/1")
	require.ErrorIs(t, err, rpctypes.ErrUserEmpty)
	_, err = f.Authenticate(ctx, "app", "wrong")
	require.ErrorIs(t, err, rpctypes.ErrAuthFailed)
}

func TestAClientDiscoversMembersAndMovesTheLeader(t *testing.T) {
	ctx, f := start(t)
	leader, followers := f.roles(ctx)
	client := f.through(leader)
	require.Eventually(t, func() bool { return client.Sync(ctx) == nil && len(client.Endpoints()) == 3 }, 30*time.Second, 50*time.Millisecond)
	require.ElementsMatch(t, f.cluster.ClientURLs(), client.Endpoints())

	successor, err := f.Status(ctx, followers[0].ClientURL)
	require.NoError(t, err)
	_, err = f.through(leader).MoveLeader(ctx, successor.Header.MemberId)
	require.NoError(t, err)
	leader, _ = f.roles(ctx)
	require.Same(t, followers[0], leader)
}

func TestASnapshotEndsWithItsChecksum(t *testing.T) {
	ctx, f := start(t)
	f.put(ctx, "key", "a value to find")
	snapshot, err := f.SnapshotWithVersion(ctx)
	require.NoError(t, err)
	defer snapshot.Snapshot.Close()
	file, err := io.ReadAll(snapshot.Snapshot)
	require.NoError(t, err)
	database, checksum := file[:len(file)-sha256.Size], file[len(file)-sha256.Size:]
	require.Equal(t, [sha256.Size]byte(checksum), sha256.Sum256(database))
	require.True(t, bytes.Contains(database, []byte("a value to find")))
}
