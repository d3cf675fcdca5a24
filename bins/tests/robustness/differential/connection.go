package main

// Connections with plain gRPC. etcd's client would repeat requests, and log in again.

import (
	"context"
	"crypto/tls"
	"errors"
	"math"
	"net"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// The start of a connection with HTTP/2, and its settings. A server that accepts the client answers.
const preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"

type connection struct {
	channel *grpc.ClientConn
	// ctx has the token, and ends with the connection.
	ctx    context.Context
	cancel context.CancelFunc

	kv          pb.KVClient
	watch       pb.WatchClient
	lease       pb.LeaseClient
	auth        pb.AuthClient
	cluster     pb.ClusterClient
	maintenance pb.MaintenanceClient
}

func (t *trial) connect(port int, certificate string) *connection {
	transport := insecure.NewCredentials()
	if t.tls >= withTLS {
		transport = credentials.NewTLS(t.certificates.config(certificate))
	}
	channel := must(grpc.NewClient("passthrough:///"+address(port), grpc.WithTransportCredentials(transport), grpc.WithNoProxy(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32))))
	ctx, cancel := context.WithTimeout(context.Background(), 2*patience)
	return &connection{channel, ctx, cancel, pb.NewKVClient(channel), pb.NewWatchClient(channel), pb.NewLeaseClient(channel),
		pb.NewAuthClient(channel), pb.NewClusterClient(channel), pb.NewMaintenanceClient(channel)}
}

func (c *connection) close() {
	c.cancel()
	_ = c.channel.Close()
}

// useToken replaces the token. An empty one removes it.
func (c *connection) useToken(token string) {
	headers := metadata.MD{}
	if token != "" {
		headers.Set("token", token)
	}
	c.ctx = metadata.NewOutgoingContext(c.ctx, headers)
}

func (c *connection) logIn(user, password string) (token string, err error) {
	c.useToken("")
	response, err := c.auth.Authenticate(c.ctx, &pb.AuthenticateRequest{Name: user, Password: password})
	c.useToken(response.GetToken())
	return response.GetToken(), err
}

// admin returns a connection that may do everything, until the next change of users.
func (t *trial) admin(port int) *connection {
	c := t.connect(port, operatorCertificate)
	if t.needsLogin {
		must(c.logIn("root", rootPassword))
	}
	return c
}

// waitFor waits until a server that has just started answers a linearizable read.
func (t *trial) waitFor(server *process, port int) {
	retry("a read at "+address(port), func() error {
		if server.hasEnded() {
			fail("%s has ended: %v", server.command.Path, server.command.ProcessState)
		}
		c := t.connect(port, operatorCertificate)
		defer c.close()
		if t.needsLogin {
			if _, err := c.logIn("root", rootPassword); err != nil {
				return err
			}
		}
		_, err := c.kv.Range(c.ctx, &pb.RangeRequest{Key: []byte("none")})
		return err
	})
}

// handshake returns why a server does not accept this certificate. gRPC would not tell that from a server that is down.
func (t *trial) handshake(port int, certificate string) error {
	stream := must(net.Dial("tcp", address(port)))
	defer stream.Close()
	must(0, stream.SetDeadline(time.Now().Add(patience)))
	if t.tls >= withTLS {
		stream = tls.Client(stream, t.certificates.config(certificate))
	}
	_, err := stream.Write([]byte(preface))
	if err == nil {
		_, err = stream.Read(make([]byte, 1))
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		fail("%s does not answer a handshake", address(port))
	}
	return err
}

// isOutage tells the errors that say nothing about a request, but about the server.
func isOutage(err error) bool {
	code := status.Code(err)
	return code == codes.Unavailable || code == codes.DeadlineExceeded || code == codes.Canceled
}
