// Package clients tests raftkv with etcd's Go client.
package clients

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"raftkv/clients/cluster"
)

// fixture is a new cluster of three nodes, and a client that knows all of them.
type fixture struct {
	*clientv3.Client
	t       *testing.T
	cluster *cluster.Cluster
}

func start(t *testing.T) (context.Context, *fixture) {
	c, err := cluster.Start(t.TempDir(), 3)
	require.NoError(t, err)
	t.Cleanup(c.Stop)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return ctx, &fixture{connect(t, clientv3.Config{Endpoints: c.ClientURLs()}), t, c}
}

func connect(t *testing.T, config clientv3.Config) *clientv3.Client {
	config.Logger = zap.NewNop()
	config.DialTimeout = 30 * time.Second
	client, err := clientv3.New(config)
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

// put returns the revision of the write.
func (f *fixture) put(ctx context.Context, key, value string, options ...clientv3.OpOption) int64 {
	f.t.Helper()
	response, err := f.Put(ctx, key, value, options...)
	require.NoError(f.t, err)
	return response.Header.Revision
}

// values returns the values that a range request finds, in its order.
func (f *fixture) values(ctx context.Context, key string, options ...clientv3.OpOption) []string {
	f.t.Helper()
	response, err := f.Get(ctx, key, options...)
	require.NoError(f.t, err)
	var values []string
	for _, pair := range response.Kvs {
		values = append(values, string(pair.Value))
	}
	return values
}

// roles returns the leader, and the other nodes.
func (f *fixture) roles(ctx context.Context) (leader *cluster.Node, followers []*cluster.Node) {
	f.t.Helper()
	for leader == nil {
		followers = nil
		for _, node := range f.cluster.Nodes {
			status, err := f.Status(ctx, node.ClientURL)
			require.NoError(f.t, err)
			if status.Leader == status.Header.MemberId {
				leader = node
			} else {
				followers = append(followers, node)
			}
		}
	}
	return leader, followers
}

// through returns a client that knows only this node.
func (f *fixture) through(node *cluster.Node) *clientv3.Client {
	return connect(f.t, clientv3.Config{Endpoints: []string{node.ClientURL}})
}
