package main

// The requests that each client tries. Whether one is done depends on the client and the settings, and not on the keys in the store.

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

type probe struct {
	name string
	send func(*connection) error
}

func errorOf[T any](_ T, err error) error { return err }

func read(key, end string, isSerializable bool) func(*connection) error {
	return func(c *connection) error {
		return errorOf(c.kv.Range(c.ctx, &pb.RangeRequest{Key: []byte(key), RangeEnd: []byte(end), Limit: 1, KeysOnly: true, Serializable: isSerializable}))
	}
}

func write(steps ...*pb.RequestOp) func(*connection) error {
	return func(c *connection) error { return c.commit(steps...) }
}

func watch(key, end string) func(*connection) error {
	return func(c *connection) error {
		stream, err := c.watch.Watch(c.ctx)
		if err != nil {
			return err
		}
		create := &pb.WatchCreateRequest{Key: []byte(key), RangeEnd: []byte(end)}
		// If the stream has ended, only Recv says why.
		_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
		response, err := stream.Recv()
		if response.GetCanceled() {
			return errors.New(response.CancelReason)
		}
		return err
	}
}

// readProbes are also sent to a cluster that follows.
var readProbes = []probe{
	{"read a key", read("a/probe", "", false)},
	{"read a prefix", read("b/", "b0", true)},
	{"read all keys", read("\x00", "\x00", false)},
	{"watch a prefix", watch("a/", "a0")},
	{"watch all keys", watch("\x00", "\x00")},
	{"list the users", func(c *connection) error { return errorOf(c.auth.UserList(c.ctx, &pb.AuthUserListRequest{})) }},
}

var (
	plainPut = probe{"put a key", func(c *connection) error {
		return errorOf(c.kv.Put(c.ctx, &pb.PutRequest{Key: []byte("a/probe")}))
	}}
	nestedPut  = probe{"put that key in a nested transaction", write(nested(put("a/probe", "")))}
	grantLease = probe{"grant a lease", func(c *connection) error {
		return errorOf(c.lease.LeaseGrant(c.ctx, &pb.LeaseGrantRequest{TTL: leaseSeconds}))
	}}
	listMembers = probe{"list the members", func(c *connection) error {
		return errorOf(c.cluster.MemberList(c.ctx, &pb.MemberListRequest{}))
	}}
	askForStatus = probe{"ask for the status", func(c *connection) error {
		return errorOf(c.maintenance.Status(c.ctx, &pb.StatusRequest{}))
	}}
	askForHash = probe{"ask for the hash", func(c *connection) error {
		return errorOf(c.maintenance.HashKV(c.ctx, &pb.HashKVRequest{}))
	}}
	putTwo      = probe{"put two keys", write(put("a/probe", ""), put("b/probe", ""))}
	deleteRange = probe{"delete a range", write(remove("b/p", "b/r"))}
)

// clientProbes are sent by every client.
func (t *trial) clientProbes() []probe {
	all := slices.Concat(readProbes, []probe{plainPut, putTwo, deleteRange, grantLease, listMembers, askForStatus, askForHash})
	if t.probesNested {
		all = append(all, nestedPut)
	}
	return all
}

// limitProbes are sent only by root. Their steps are in the branch that is not taken, so that they leave nothing behind.
func (t *trial) limitProbes() []probe {
	skipped := func(steps ...*pb.RequestOp) func(*connection) error {
		return func(c *connection) error { return errorOf(c.kv.Txn(c.ctx, &pb.TxnRequest{Failure: steps})) }
	}
	var puts []*pb.RequestOp
	for number := range t.operationLimit() + 1 {
		puts = append(puts, put(fmt.Sprint("c/", number), ""))
	}
	value := strings.Repeat("p", t.requestLimit()+requestOverhead)
	return []probe{
		{"stay within max-txn-ops", skipped(puts[1:]...)},
		{"exceed max-txn-ops", skipped(puts...)},
		{"stay within max-request-bytes", skipped(put("c/probe", value[2*requestOverhead:]))},
		{"exceed max-request-bytes", skipped(put("c/probe", value))},
	}
}
