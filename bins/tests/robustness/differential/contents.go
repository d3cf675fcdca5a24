package main

// What a store contains, and the comparison of that before and after a move.

import (
	"errors"
	"fmt"
	"hash/crc32"
	"maps"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// So many revisions of the history are compared, counted from the newest.
const pastRevisions = 40

// contents has a description for each key, lease, user and role, and for some past revisions.
type contents map[string]string

func (t *trial) contents(port int) contents {
	c := t.admin(port)
	defer c.close()
	all := must(c.kv.Range(c.ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}))
	found := contents{"the revision": fmt.Sprint(all.Header.Revision)}
	for _, pair := range all.Kvs {
		found[fmt.Sprintf("key %.40q", pair.Key)] = describe(pair)
	}
	// Otherwise the history depends on the time.
	if t.retention != shortRetention {
		found.addHistory(c, all.Header.Revision)
	}
	found.addLeases(c)
	found.addUsers(c)
	return found
}

func describe(pair *mvccpb.KeyValue) string {
	return fmt.Sprintf("created at %d, changed at %d, version %d, lease %d, %d bytes with the checksum %x",
		pair.CreateRevision, pair.ModRevision, pair.Version, pair.Lease, len(pair.Value), crc32.ChecksumIEEE(pair.Value))
}

// addHistory reads the ordinary keys at revisions that lie further and further apart.
func (found contents) addHistory(c *connection, newest int64) {
	for step := range int64(pastRevisions) {
		revision := max(1, newest-step-step*step/4)
		name := fmt.Sprint("revision ", revision)
		past, err := c.kv.Range(c.ctx, &pb.RangeRequest{Key: []byte("a/"), RangeEnd: []byte("d/"), Revision: revision})
		if errors.Is(rpctypes.Error(err), rpctypes.ErrCompacted) {
			found[name] = "compacted"
			continue
		}
		checksum := crc32.NewIEEE()
		for _, pair := range must(past, err).Kvs {
			fmt.Fprintln(checksum, pair.Key, describe(pair))
		}
		found[name] = fmt.Sprintf("%d keys with the checksum %x", len(past.Kvs), checksum.Sum32())
	}
}

func (found contents) addLeases(c *connection) {
	for _, it := range must(c.lease.LeaseLeases(c.ctx, &pb.LeaseLeasesRequest{})).Leases {
		lease := must(c.lease.LeaseTimeToLive(c.ctx, &pb.LeaseTimeToLiveRequest{ID: it.ID, Keys: true}))
		found[fmt.Sprintf("lease %x", it.ID)] = fmt.Sprintf("%d s, %d keys", lease.GrantedTTL, len(lease.Keys))
	}
}

func (found contents) addUsers(c *connection) {
	for _, user := range must(c.auth.UserList(c.ctx, &pb.AuthUserListRequest{})).Users {
		found["user "+user] = fmt.Sprint(must(c.auth.UserGet(c.ctx, &pb.AuthUserGetRequest{Name: user})).Roles)
	}
	for _, role := range must(c.auth.RoleList(c.ctx, &pb.AuthRoleListRequest{})).Roles {
		var permissions []string
		for _, it := range must(c.auth.RoleGet(c.ctx, &pb.AuthRoleGetRequest{Role: role})).Perm {
			permissions = append(permissions, fmt.Sprintf("%v %q %q", it.PermType, it.Key, it.RangeEnd))
		}
		// Only later releases of etcd list the permission of this role, which it has anyway.
		if role == "root" {
			permissions = nil
		}
		found["role "+role] = fmt.Sprint(slices.Sorted(slices.Values(permissions)))
	}
}

func expectEqual(when string, before, after contents) {
	names := maps.Clone(before)
	maps.Copy(names, after)
	var differences []string
	for _, name := range slices.Sorted(maps.Keys(names)) {
		if before[name] != after[name] {
			differences = append(differences, fmt.Sprintf("%s: before %q, now %q", name, before[name], after[name]))
		}
	}
	if count := len(differences); count > 0 {
		fail("%s, %d things differ:\n    %s", when, count, strings.Join(differences[:min(count, 10)], "\n    "))
	}
}

// expectCompactions waits until a store compacts a new revision by itself, if etcd did that within seconds.
func (t *trial) expectCompactions(port int) {
	if t.retention != shortRetention {
		return
	}
	c := t.admin(port)
	defer c.close()
	must(0, c.commit(put("last", "to be compacted")))
	revision := c.revision()
	must(0, c.commit(put("last", "newer")))
	retry("automatic compaction goes on after the move", func() error {
		_, err := c.kv.Range(c.ctx, &pb.RangeRequest{Key: []byte("last"), Revision: revision})
		if errors.Is(rpctypes.Error(err), rpctypes.ErrCompacted) {
			return nil
		}
		return fmt.Errorf("a read of the old revision is %s", outcome(err))
	})
}
