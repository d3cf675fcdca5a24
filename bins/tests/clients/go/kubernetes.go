//go:build kubernetes

package clients

// These imports keep the packages whose tests ../run runs, and their dependencies, in go.mod.
import (
	_ "k8s.io/apiserver/pkg/storage/cacher"
	_ "k8s.io/apiserver/pkg/storage/etcd3"
	_ "k8s.io/apiserver/pkg/storage/etcd3/testing"
)
