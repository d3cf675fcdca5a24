package main

import (
	"context"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// brokenWatcher sends revision 1, and then ends with an error. A watch that resumes gets one more revision.
type brokenWatcher struct {
	clientv3.Watcher
	end       clientv3.WatchResponse
	resumesAt int64
	hasEnded  bool
}

func (w *brokenWatcher) Watch(context.Context, string, ...clientv3.OpOption) clientv3.WatchChan {
	put := func(revision int64) clientv3.WatchResponse {
		return clientv3.WatchResponse{Events: []*clientv3.Event{{Kv: &mvccpb.KeyValue{ModRevision: revision}}}}
	}
	responses := make(chan clientv3.WatchResponse, 2)
	defer close(responses)
	if w.hasEnded {
		responses <- put(w.resumesAt)
		return responses
	}
	w.hasEnded = true
	responses <- put(1)
	responses <- w.end
	return responses
}

func TestOnlyARestartingEtcdMayEndTheWatch(t *testing.T) {
	timeout := clientv3.WatchResponse{Canceled: true, CancelReason: rpctypes.ErrTimeout.Error()}
	for name, c := range map[string]struct {
		end                        clientv3.WatchResponse
		resumesAt                  int64
		hasUsers, hasMoved, passes bool
	}{
		"a login during the restarts": {end: timeout, resumesAt: 2, hasUsers: true, passes: true},
		"then a gap":                  {end: timeout, resumesAt: 3, hasUsers: true},
		"then a repetition":           {end: timeout, resumesAt: 1, hasUsers: true},
		"a login after the restarts":  {end: timeout, resumesAt: 2, hasUsers: true, hasMoved: true},
		"the same without users":      {end: timeout, resumesAt: 2},
		"a compaction":                {end: clientv3.WatchResponse{CompactRevision: 2}, resumesAt: 2, hasUsers: true},
	} {
		areUsersEnabled = c.hasUsers
		l := &load{watched: map[string]int64{}}
		l.hasMoved.Store(c.hasMoved)
		if err := l.watch(&brokenWatcher{end: c.end, resumesAt: c.resumesAt}, 1); (err == nil) != c.passes {
			t.Errorf("%s: %v", name, err)
		}
	}
}
