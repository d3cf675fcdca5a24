package main

// Unusual requests that etcd accepts.

import (
	"errors"
	"fmt"
	"net/http"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

type oddity string

const (
	wipeAndPut   oddity = "delete of all keys with a put"
	putAndDelete oddity = "nested put and delete of one key"
	largeValue   oddity = "value near the limit"
	hugeRevision oddity = "revision above the limit"
	largeDelete  oddity = "large delete"
	longKey      oddity = "key above 16 KiB"
	secondAPI    oddity = "key of the v2 API"
)

// The room in a request for all but its values. etcd and raftkv count that differently.
const requestOverhead = 1 << 10

// oddities are sent in this order. Each is drawn for one seed in `rarity`.
var oddities = []struct {
	name   oddity
	rarity int
	send   func(*trial, *connection) error
}{
	{wipeAndPut, 5, func(_ *trial, c *connection) error {
		return c.commit(remove("\x00", "\x00"), put("c/survivor", "alone"))
	}},
	{putAndDelete, 4, func(_ *trial, c *connection) error {
		return c.commit(nested(put("c/twice", "gone")), nested(remove("c/twice", "")), put("c/beside", "stays"))
	}},
	{largeValue, 3, func(t *trial, c *connection) error {
		return c.commit(put("large/value", strings.Repeat("v", t.requestLimit()-requestOverhead)))
	}},
	{hugeRevision, 12, (*trial).sendHugeRevision},
	{largeDelete, 8, (*trial).sendLargeDelete},
	{longKey, 20, func(_ *trial, c *connection) error {
		return c.commit(put(strings.Repeat("long", 5_000), ""))
	}},
	{secondAPI, 5, (*trial).sendToSecondAPI},
}

// sendHugeRevision touches three large values in one small request. The revision has all of them.
func (t *trial) sendHugeRevision(c *connection) error {
	var touches []*pb.RequestOp
	for number := range 3 {
		key := fmt.Sprint("large/", number)
		if err := c.commit(put(key, strings.Repeat("h", t.requestLimit()/2))); err != nil {
			return err
		}
		touches = append(touches, putOp(&pb.PutRequest{Key: []byte(key), IgnoreValue: true}))
	}
	return c.commit(touches...)
}

// sendLargeDelete deletes about 30,000 keys in one revision. For a watch with fragments, etcd would work on that for most of a minute.
func (t *trial) sendLargeDelete(c *connection) error {
	// Each nested transaction may have what its parent leaves of the limit.
	const groups = 8
	steps := min(t.operationLimit()-groups, 50)
	for number := 0; number < 30_000; {
		var request []*pb.RequestOp
		for range groups {
			var puts []*pb.RequestOp
			for range steps {
				puts = append(puts, put(fmt.Sprintf("many/%060d", number), ""))
				number++
			}
			request = append(request, nested(puts...))
		}
		if err := c.commit(request...); err != nil {
			return err
		}
	}
	return c.commit(remove("many/", "many0"))
}

func (t *trial) sendToSecondAPI(c *connection) error {
	transport := &http.Transport{TLSClientConfig: t.certificates.config(operatorCertificate), DisableKeepAlives: true}
	transport.TLSClientConfig.NextProtos = nil
	response, err := transport.RoundTrip(must(http.NewRequestWithContext(c.ctx, "PUT", t.clientURL(clientPort)+"/v2/keys/old?value=1", nil)))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusCreated {
		return errors.New(response.Status)
	}
	return nil
}
