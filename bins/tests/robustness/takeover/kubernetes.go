package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
)

const apiAddress = "127.48.1.2:6443"

type apiServer struct {
	process *process
	client  *http.Client
}

func startAPIServer(machines []*machine) *apiServer {
	file := func(name string) string { return filepath.Join(root, name) }
	must(0, os.WriteFile(file("tokens"), []byte("t,admin,1,system:masters\n"), 0o600))
	words := []string{"kube-apiserver", "--etcd-servers=" + strings.Join(urls(machines, (*machine).publicURL), ","),
		"--etcd-cafile=" + file("ca.crt"), "--etcd-certfile=" + file("apiserver.crt"), "--etcd-keyfile=" + file("apiserver.key"),
		"--etcd-compaction-interval=20s", "--bind-address=127.48.1.2", "--advertise-address=127.48.1.2", "--secure-port=6443",
		"--tls-cert-file=" + file("server.crt"), "--tls-private-key-file=" + file("server.key"), "--endpoint-reconciler-type=none",
		"--service-account-issuer=test", "--service-cluster-ip-range=10.0.0.0/24", "--service-account-key-file=" + file("server.crt"),
		"--service-account-signing-key-file=" + file("server.key"), "--token-auth-file=" + file("tokens")}
	a := &apiServer{startProcess("kube-apiserver", words, nil), &http.Client{Transport: &http.Transport{TLSClientConfig: clientTLS.Clone()}}}
	a.client.Transport.(*http.Transport).TLSClientConfig.Certificates = nil
	retry("the API server starts", func(ctx context.Context) error {
		_, err := a.request(ctx, "GET", "/readyz", "")
		return err
	})
	retry("the API server takes a write", a.write)
	return a
}

func (a *apiServer) request(ctx context.Context, method, path, body string) (string, error) {
	request := must(http.NewRequestWithContext(ctx, method, "https://"+apiAddress+path, strings.NewReader(body)))
	request.Header = http.Header{"Authorization": {"Bearer t"}, "Content-Type": {"application/json"}}
	response, err := a.client.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode >= 300 {
		err = fmt.Errorf("%s: %s", response.Status, text)
	}
	return string(text), err
}

// write creates an object, and an event, which has a lease.
func (a *apiServer) write(ctx context.Context) error {
	_, err := a.request(ctx, "POST", "/api/v1/namespaces/default/configmaps", `{"metadata": {"generateName": "c-"}}`)
	if err == nil {
		_, err = a.request(ctx, "POST", "/api/v1/namespaces/default/events", `{"metadata": {"generateName": "e-"}, "involvedObject": {"namespace": "default"}}`)
	}
	return err
}

// lists counts how often the API server has filled a cache by listing all objects of a kind.
func (a *apiServer) lists() (count int) {
	page := must(a.request(context.Background(), "GET", "/metrics", ""))
	for _, found := range regexp.MustCompile(`(?m)^apiserver_watch_cache_initializations_total\S* (\d+)$`).FindAllStringSubmatch(page, -1) {
		count += must(strconv.Atoi(found[1]))
	}
	if count == 0 {
		fail("the API server does not count its lists")
	}
	return count
}
