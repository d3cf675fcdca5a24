package main

// Static pods without a kubelet: the program of a manifest runs as a process.

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"sigs.k8s.io/yaml"
)

const (
	manifests    = "/etc/kubernetes/manifests/"
	etcdManifest = manifests + "etcd.yaml"
)

// kubeadmManifest is etcd's manifest as kubeadm writes it for the machine cp1 at 10.0.0.1.
func kubeadmManifest() string {
	config := filepath.Join(root, "kubeadm.yaml")
	must(0, os.WriteFile(config, []byte(`apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 10.0.0.1}
nodeRegistration: {name: cp1, criSocket: "unix://`+root+`/none"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.3
`), 0o600))
	kubeadm := exec.Command("kubeadm", "init", "phase", "etcd", "local", "--dry-run", "--config", config)
	kubeadm.Env = append(os.Environ(), "KUBEADM_INIT_DRYRUN_DIR="+filepath.Join(root, "kubeadm"))
	_, manifest, _ := strings.Cut(string(must(kubeadm.Output())), "with content:\n")
	// etcd 3.4 and 3.5 lack this flag. The default quota is too small for the largest run.
	return regexp.MustCompile(`--feature-gates=.*`).ReplaceAllString(manifest, "--quota-backend-bytes=8000000000")
}

// arguments returns the items of the list in a manifest that are flags.
func arguments(manifest string) (flags []string) {
	for _, found := range regexp.MustCompile(`(?m)^    - (--.*)$`).FindAllStringSubmatch(manifest, -1) {
		flags = append(flags, found[1])
	}
	return flags
}

type mount struct{ MountPath string }

type pod struct {
	Spec struct {
		Containers []struct {
			Command, Args []string
			VolumeMounts  []mount
		}
	}
}

// readPod returns the command of the pod of etcd or raftkv. Each file that it names must be in one of its volumes.
func (m *machine) readPod(program string) []string {
	var parsed pod
	must(0, yaml.Unmarshal([]byte(m.read(manifests+program+".yaml")), &parsed))
	container := parsed.Spec.Containers[0]
	// The command of raftkv is the entry point of its image.
	words := append([]string{*raftkv}, container.Args...)
	if program == "etcd" {
		words = slices.Concat([]string{*etcd}, container.Command[1:], container.Args)
	}
	for _, word := range words[1:] {
		_, path, _ := strings.Cut(word, "=")
		hasPath := func(volume mount) bool { return strings.HasPrefix(path, volume.MountPath) }
		if filepath.IsAbs(path) && !slices.ContainsFunc(container.VolumeMounts, hasPath) {
			fail("the pod of %s has no volume for %s", program, word)
		}
	}
	return words
}
