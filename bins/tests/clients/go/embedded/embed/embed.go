// Package embed stands in for the package of that name in etcd's server, and starts a raftkv process.
//
// It has only what k8s.io/apiserver/pkg/storage/etcd3/testserver uses, so Kubernetes' tests run unchanged.
package embed

import (
	"net/url"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.uber.org/zap"

	"raftkv/clients/cluster"
)

// Config holds the settings of a single member.
type Config struct {
	Dir                         string
	WatchProgressNotifyInterval time.Duration

	// Tests set these, and they have no effect: package cluster chooses names and addresses, and there is no TLS.
	Name, InitialCluster                  string
	ListenPeerUrls, AdvertisePeerUrls     []url.URL
	ListenClientUrls, AdvertiseClientUrls []url.URL
	ClientTLSInfo                         transport.TLSInfo
	QuotaBackendBytes                     int64
	UnsafeNoFsync                         bool
	ZapLoggerBuilder                      *zap.Logger
}

// NewConfig returns etcd's defaults.
func NewConfig() *Config {
	return &Config{WatchProgressNotifyInterval: 10 * time.Minute}
}

// InitialClusterFromName returns a value for InitialCluster.
func (*Config) InitialClusterFromName(name string) string { return name }

// NewZapLoggerBuilder returns a value for ZapLoggerBuilder. The process logs to a file in Dir.
func NewZapLoggerBuilder(logger *zap.Logger) *zap.Logger { return logger }

// Etcd is a running raftkv process.
type Etcd struct {
	Server Server
}

// Server has the methods that tests call on etcd's server.
type Server struct {
	cluster *cluster.Cluster
}

// StartEtcd starts a cluster of one member, and returns when it is healthy.
func StartEtcd(config *Config) (*Etcd, error) {
	c, err := cluster.Start(config.Dir, 1, "--watch-progress-notify-interval", config.WatchProgressNotifyInterval.String())
	if err != nil {
		return nil, err
	}
	return &Etcd{Server{c}}, nil
}

// Close kills the process.
func (e *Etcd) Close() { e.Server.Stop() }

// Err returns a closed channel. If the process dies, the test's requests fail.
func (*Etcd) Err() <-chan error { return closed[error]() }

// ReadyNotify returns a closed channel, because StartEtcd has waited already.
func (Server) ReadyNotify() <-chan struct{} { return closed[struct{}]() }

// Cluster returns the cluster, which knows its ClientURLs.
func (s Server) Cluster() *cluster.Cluster { return s.cluster }

// Stop kills the process.
func (s Server) Stop() { s.cluster.Stop() }

func closed[T any]() <-chan T {
	channel := make(chan T)
	close(channel)
	return channel
}
