// Package cluster runs raftkv processes on loopback, configured with etcd's flags.
//
// RAFTKV names the binary. RAFTKV_PORT is the first of the 80 ports that nodes may use.
package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

const portCount = 80

var portsTried atomic.Int64

// Node is one member of a cluster.
type Node struct {
	ClientURL string
	peerURL   string
	logPath   string
	process   *exec.Cmd
}

// Cluster is a set of nodes that were started together.
type Cluster struct {
	Nodes []*Node
}

// Start forms a cluster below dir, and returns when every node is healthy. Each node gets the flags.
func Start(dir string, size int, flags ...string) (*Cluster, error) {
	c := &Cluster{}
	var members []string
	for i := range size {
		client, clientErr := freeURL()
		peer, peerErr := freeURL()
		if err := errors.Join(clientErr, peerErr); err != nil {
			return nil, err
		}
		c.Nodes = append(c.Nodes, &Node{ClientURL: client, peerURL: peer})
		members = append(members, fmt.Sprintf("n%d=%s", i+1, peer))
	}
	flags = append([]string{"--initial-cluster", strings.Join(members, ",")}, flags...)
	for i, node := range c.Nodes {
		if err := node.start(dir, fmt.Sprintf("n%d", i+1), flags); err != nil {
			c.Stop()
			return nil, err
		}
	}
	for _, node := range c.Nodes {
		if err := node.waitUntilHealthy(); err != nil {
			c.Stop()
			return nil, err
		}
	}
	return c, nil
}

// ClientURLs returns the endpoints of all nodes, running or not.
func (c *Cluster) ClientURLs() []string {
	var urls []string
	for _, node := range c.Nodes {
		urls = append(urls, node.ClientURL)
	}
	return urls
}

// Stop kills all nodes.
func (c *Cluster) Stop() {
	for _, node := range c.Nodes {
		node.Kill()
	}
}

// Kill sends SIGKILL and waits for the process to end. It does nothing if the node is not running.
func (n *Node) Kill() {
	if n.process != nil {
		_ = n.process.Process.Kill()
		_ = n.process.Wait()
		n.process = nil
	}
}

func (n *Node) start(dir, name string, flags []string) error {
	binary := os.Getenv("RAFTKV")
	if binary == "" {
		return errors.New("set RAFTKV to the path of the raftkv binary")
	}
	n.logPath = filepath.Join(dir, name+".log")
	log, err := os.Create(n.logPath)
	if err != nil {
		return err
	}
	defer log.Close()
	process := exec.Command(binary, append([]string{
		"serve", "--name", name, "--data-dir", filepath.Join(dir, name),
		"--listen-client-urls", n.ClientURL, "--advertise-client-urls", n.ClientURL,
		"--listen-peer-urls", n.peerURL, "--initial-advertise-peer-urls", n.peerURL,
	}, flags...)...)
	process.Stderr = log
	// A test that panics or times out runs no cleanup.
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := process.Start(); err != nil {
		return err
	}
	n.process = process
	return nil
}

func (n *Node) waitUntilHealthy() error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, n.ClientURL+"/health", nil)
	if err != nil {
		return err
	}
	request.Close = true
	for ctx.Err() == nil {
		if response, err := http.DefaultClient.Do(request); err == nil {
			response.Body.Close()
			if response.StatusCode == http.StatusOK {
				return nil
			}
		}
		time.Sleep(20 * time.Millisecond)
	}
	log, _ := os.ReadFile(n.logPath)
	return fmt.Errorf("%s is not healthy after a minute; its log:\n%s", n.ClientURL, log)
}

// freeURL goes round the ports, so that a client of a finished test does not reach the next test's node.
func freeURL() (string, error) {
	first, err := strconv.Atoi(os.Getenv("RAFTKV_PORT"))
	if err != nil {
		return "", fmt.Errorf("set RAFTKV_PORT to the first port that nodes may use: %w", err)
	}
	for range portCount {
		address := fmt.Sprintf("127.0.0.1:%d", first+int(portsTried.Add(1)%portCount))
		if listener, err := net.Listen("tcp", address); err == nil {
			return "http://" + address, listener.Close()
		}
	}
	return "", fmt.Errorf("none of the %d ports from %d is free", portCount, first)
}
