package main

// TLS and users. etcd's recording client has no settings for either. It trusts the authority in SSL_CERT_FILE,
// and sends the token that the context of a request holds.

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

const password = "secret"

// makeCertificates writes an authority and the members' certificate, and returns the flags that use them.
func makeCertificates() []string {
	write := func(name, kind string, der []byte) string {
		path := filepath.Join(dir, name)
		must(0, os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600))
		return path
	}
	from, until := time.Now().Add(-time.Hour), time.Now().Add(24*time.Hour)
	authority := &x509.Certificate{Subject: pkix.Name{CommonName: "authority"}, NotBefore: from, NotAfter: until,
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign}
	member := &x509.Certificate{Subject: pkix.Name{CommonName: "member"}, NotBefore: from, NotAfter: until,
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}}
	authorityKey, memberKey := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)), must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	ca := write("ca.crt", "CERTIFICATE", must(x509.CreateCertificate(rand.Reader, authority, authority, authorityKey.Public(), authorityKey)))
	cert := write("member.crt", "CERTIFICATE", must(x509.CreateCertificate(rand.Reader, member, authority, memberKey.Public(), authorityKey)))
	key := write("member.key", "PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(memberKey)))
	must(0, os.Setenv("SSL_CERT_FILE", ca))
	flags := []string{"--cert-file=" + cert, "--key-file=" + key, "--bcrypt-cost=4",
		"--peer-cert-file=" + cert, "--peer-key-file=" + key, "--peer-trusted-ca-file=" + ca, "--peer-client-cert-auth"}
	if *etcd != "" {
		// etcd forgets its simple tokens in a restart.
		flags = append(flags, "--auth-token=jwt,sign-method=ES256,ttl=1h,priv-key="+key)
	}
	return flags
}

// users holds a context with the token of each user.
type users struct{ root, app, guest context.Context }

// enableUsers adds root, a user who may use the keys of the traffic, and a guest who may not.
func enableUsers(ctx context.Context, admin *clientv3.Client) users {
	// A step whose answer was lost is repeated.
	step := func(do func(context.Context) (any, error)) {
		retry(ctx, "adding users", func(ctx context.Context) error {
			_, err := do(ctx)
			if errors.Is(err, rpctypes.ErrUserAlreadyExist) || errors.Is(err, rpctypes.ErrRoleAlreadyExist) {
				return nil
			}
			return err
		})
	}
	for name, prefixes := range map[string][]string{"root": nil, "app": {"key", "/registry/", leasedPrefix}, "guest": {"guest/"}} {
		step(func(ctx context.Context) (any, error) { return admin.UserAdd(ctx, name, password) })
		step(func(ctx context.Context) (any, error) { return admin.RoleAdd(ctx, name) })
		step(func(ctx context.Context) (any, error) { return admin.UserGrantRole(ctx, name, name) })
		for _, prefix := range prefixes {
			step(func(ctx context.Context) (any, error) {
				return admin.RoleGrantPermission(ctx, name, prefix, clientv3.GetPrefixRangeEnd(prefix), clientv3.PermissionType(clientv3.PermReadWrite))
			})
		}
	}
	step(func(ctx context.Context) (any, error) {
		if _, err := admin.Authenticate(ctx, "root", password); err == nil {
			return nil, nil
		}
		return admin.AuthEnable(ctx)
	})
	logIn := func(name string) (user context.Context) {
		step(func(attempt context.Context) (any, error) {
			answer, err := admin.Authenticate(attempt, name, password)
			if err == nil {
				user = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, answer.Token)
			}
			return answer, err
		})
		return user
	}
	return users{logIn("root"), logIn("app"), logIn("guest")}
}

// refusals counts how members answer clients that have no right to the keys of the traffic.
type refusals struct {
	count  atomic.Int64
	served atomic.Pointer[string]
}

// try reads and writes through one member until stop is closed, also while that member starts and catches up.
func (r *refusals) try(ctx context.Context, c *clientv3.Client, stop <-chan struct{}) {
	note := func(what string, isServed bool, err error) {
		if isServed {
			r.served.Store(new(fmt.Sprint(what, " through ", c.Endpoints()[0])))
		} else if errors.Is(err, rpctypes.ErrPermissionDenied) || errors.Is(err, rpctypes.ErrUserEmpty) {
			r.count.Add(1)
		}
	}
	for ; !isClosed(stop); pause(100, 200) {
		withTimeout(ctx, func(ctx context.Context) {
			// A member that has lost its disk knows neither users nor keys for a while.
			answer, err := c.Get(ctx, "!", clientv3.WithRange("~"), clientv3.WithSerializable())
			note("a read", err == nil && answer.Count > 0, err)
			_, err = c.Put(ctx, "key0", "forbidden")
			note("a put", err == nil, err)
		})
	}
}
