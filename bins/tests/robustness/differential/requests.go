package main

// Ordinary requests, drawn at random. etcd refuses some of them.

import (
	"fmt"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	ordinaryRequests = 80
	leaseIDs         = 5
	// No lease expires while the test runs.
	leaseSeconds = 3_000
)

func put(key, value string) *pb.RequestOp {
	return putOp(&pb.PutRequest{Key: []byte(key), Value: []byte(value)})
}

func putOp(request *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: request}}
}

// remove deletes the keys from one to before another. Without an end, it deletes one key.
func remove(key, end string) *pb.RequestOp {
	request := &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: request}}
}

func nested(steps ...*pb.RequestOp) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: steps}}}
}

func (c *connection) commit(steps ...*pb.RequestOp) error {
	_, err := c.kv.Txn(c.ctx, &pb.TxnRequest{Success: steps})
	return err
}

func (c *connection) revision() int64 {
	return must(c.kv.Range(c.ctx, &pb.RangeRequest{Key: []byte("none")})).Header.Revision
}

// sendRequests sends ordinary requests to etcd, and between them the unusual ones of this phase.
func (t *trial) sendRequests(now phase) {
	c := t.admin(clientPort)
	defer c.close()
	t.sendOrdinary(c)
	for _, kind := range oddities {
		if t.unusual[kind.name] != now {
			continue
		}
		if err := kind.send(t, c); err != nil {
			fail("etcd does not take the %s: %w", kind.name, err)
		}
	}
	must(0, c.commit(put("last", string(now))))
}

func (t *trial) sendOrdinary(c *connection) {
	for range ordinaryRequests {
		if err := t.sendOne(c); isOutage(err) {
			fail("an ordinary request: %w", err)
		}
	}
}

func (t *trial) sendOne(c *connection) (err error) {
	lease := 1 + t.random.Int64N(leaseIDs)
	switch choice := t.random.IntN(40); {
	case choice < 4:
		_, err = c.lease.LeaseGrant(c.ctx, &pb.LeaseGrantRequest{ID: lease, TTL: leaseSeconds + t.random.Int64N(100)})
	case choice < 6:
		_, err = c.lease.LeaseRevoke(c.ctx, &pb.LeaseRevokeRequest{ID: lease})
	case choice < 7 && oneIn(t.random, 2):
		_, err = c.kv.Compact(c.ctx, &pb.CompactionRequest{Revision: max(1, c.revision()-t.random.Int64N(20))})
	case choice < 20:
		_, err = c.kv.Txn(c.ctx, t.drawTransaction())
	default:
		_, err = c.kv.Put(c.ctx, t.drawPut(t.drawKey()))
	}
	return err
}

func (t *trial) drawKey() string {
	return fmt.Sprint(pick(t.random, "a/", "b/", "c/", "\xff\x00"), t.random.IntN(8))
}

func (t *trial) drawPut(key string) *pb.PutRequest {
	request := &pb.PutRequest{Key: []byte(key), PrevKv: oneIn(t.random, 4)}
	if request.IgnoreValue = oneIn(t.random, 8); !request.IgnoreValue {
		request.Value = []byte(strings.Repeat(fmt.Sprint(t.random.IntN(10)), pick(t.random, 0, 1, 9, 700, 5_000)))
	}
	if oneIn(t.random, 4) {
		request.Lease = 1 + t.random.Int64N(leaseIDs)
	} else {
		request.IgnoreLease = oneIn(t.random, 8)
	}
	return request
}

// drawTransaction changes no key twice: each step has a prefix of its own.
func (t *trial) drawTransaction() *pb.TxnRequest {
	branch := func() (steps []*pb.RequestOp) {
		for _, prefix := range []string{"a/", "b/", "c/"} {
			key := fmt.Sprint(prefix, t.random.IntN(8))
			step := pick(t.random, putOp(t.drawPut(key)), put(key, key), remove(key, ""), remove(key, prefix+"9"))
			if oneIn(t.random, 3) {
				step = nested(step)
			}
			steps = append(steps, step)
		}
		return steps[t.random.IntN(len(steps)):]
	}
	exists := &pb.Compare{Key: []byte(t.drawKey()), Target: pb.Compare_VERSION, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{}}
	return &pb.TxnRequest{Compare: []*pb.Compare{exists}, Success: branch(), Failure: branch()}
}
