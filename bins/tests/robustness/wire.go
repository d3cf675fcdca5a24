package main

// etcd's generators write only short numbers. This gRPC codec sits below them: it grows values on the way
// out and checks and shrinks them on the way in, so a value with one wrong byte fails the validation.

import (
	"bytes"
	"errors"
	"hash/fnv"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

var errHeldBack = errors.New("compaction held back by the harness")

type codec struct {
	sizes   []int
	damaged atomic.Int64

	mu       sync.Mutex
	watched  map[int64]bool
	complete int64 // some watch has seen every revision from 2 up to this one
}

func (c *codec) Name() string { return "proto" }

func (c *codec) grow(short []byte) []byte {
	h := fnv.New64a()
	h.Write(short)
	r := rand.New(rand.NewPCG(h.Sum64(), 1))
	size, alphabet := c.sizes[r.IntN(len(c.sizes))], []int{1, 4, 256}[r.IntN(3)]
	long := append(bytes.Clone(short), '|')
	for len(long) < size {
		long = append(long, byte(r.IntN(alphabet)))
	}
	return long
}

func walk(m protoreflect.Message, visit func(any)) {
	visit(m.Interface())
	m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case f.Message() == nil || f.IsMap():
		case f.IsList():
			for i := range v.List().Len() {
				walk(v.List().Get(i).Message(), visit)
			}
		default:
			walk(v.Message(), visit)
		}
		return true
	})
}

// seen is the revision up to which watches have seen all.
func (c *codec) seen() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.watched[c.complete+1] {
		c.complete++
	}
	return c.complete
}

func (c *codec) Marshal(v any) (mem.BufferSlice, error) {
	m := v.(proto.Message)
	switch request := m.(type) {
	case *pb.CompactionRequest:
		// The order of writes is rebuilt from watches, so one of them must have seen what is compacted.
		for try := 0; c.seen() < request.Revision; try++ {
			if try == 50 {
				return nil, errHeldBack
			}
			time.Sleep(4 * time.Millisecond)
		}
	case *pb.PutRequest, *pb.TxnRequest:
		m = proto.Clone(m)
		walk(m.ProtoReflect(), func(part any) {
			if put, ok := part.(*pb.PutRequest); ok {
				put.Value = c.grow(put.Value)
			}
		})
	}
	data, err := proto.Marshal(m)
	return mem.BufferSlice{mem.SliceBuffer(data)}, err
}

func (c *codec) Unmarshal(data mem.BufferSlice, v any) error {
	m := v.(proto.Message)
	if err := proto.Unmarshal(data.Materialize(), m); err != nil {
		return err
	}
	walk(m.ProtoReflect(), func(part any) {
		if kv, ok := part.(*mvccpb.KeyValue); ok && len(kv.Value) > 0 {
			short, _, _ := bytes.Cut(kv.Value, []byte("|"))
			if bytes.Equal(c.grow(short), kv.Value) {
				kv.Value = bytes.Clone(short)
			} else {
				c.damaged.Add(1)
				kv.Value = []byte("DAMAGED")
			}
		}
	})
	return nil
}

func (c *codec) saw(revision int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.watched[revision] = true
}
