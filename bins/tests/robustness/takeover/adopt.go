package main

// The sections "Prepare each machine" and "Finish" of the page.

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"
)

const passwordFile = "/etc/raftkv/etcd-password"

// move runs `raftkv adopt` on this machine, and takes the steps that it prints. The operator has the variables of the last step.
func (m *machine) move(p page) *operator {
	command := p.command("raftkv adopt --manifest")
	if *setup == "systemd" {
		command = strings.Replace(p.command("raftkv adopt --unit etcd"), "--unit etcd", "--unit "+etcdUnit, 1)
	}
	if *hasUsers {
		p.expect("`--source-user root --source-password-file FILE`")
		m.write(passwordFile, password+"\n")
		command += " --source-user root --source-password-file " + passwordFile
	}
	output, _ := m.run(fmt.Sprint(command, " --json --data-dir /var/lib/raftkv --port-offset ", portOffset))
	var adopted struct{ Steps []string }
	must(0, json.Unmarshal([]byte(output), &adopted))

	// A step is a sentence, followed by its commands.
	var commands []string
	for _, step := range adopted.Steps {
		commands = append(commands, strings.Split(step, "\n")[1:]...)
	}
	check := slices.IndexFunc(commands, func(it string) bool { return strings.HasPrefix(it, p.command("raftkv adopt --check")) })
	if check < 0 || !strings.HasPrefix(commands[check+1], "export ") {
		fail("the steps do not end with the check and the variables: %s", output)
	}
	for _, command := range commands[:check] {
		m.takeStep(command)
	}
	m.run(commands[check])
	// The first fronts work before raftkv has a majority.
	expectAnswer(m.publicURL())
	return newOperator(p, commands[check+1])
}

// takeStep does what a command of `raftkv adopt` would do on a real machine.
func (m *machine) takeStep(command string) {
	words := m.words(command)
	last := words[len(words)-1]
	switch {
	case strings.HasPrefix(command, "install -d "):
		must(0, os.MkdirAll(last, 0o700))
	case words[0] == "install" || words[0] == "cp":
		m.write(last, m.read(words[len(words)-2]))
	case words[0] == "systemd-run":
		// It checks that the service can read these files.
		for _, file := range words[slices.Index(words, "--bytes=0")+1:] {
			must(os.ReadFile(file))
		}
	case words[0] != "systemctl":
		fail("`raftkv adopt` has an unknown step: %s", command)
	}
	// The kubelet acts when a manifest changes.
	switch {
	case last == m.path(etcdManifest) || (words[1] == "restart" && last == "etcd"):
		m.etcdProcess.signal(syscall.SIGTERM)
		m.startEtcd()
	case last == m.path(manifests+"raftkv.yaml") || (words[1] == "enable" && last == "raftkv"):
		m.raftkvProcess = m.start("raftkv")
	}
}

// finish stops etcd, and lets raftkv itself listen at the addresses of its front.
func (m *machine) finish(p page) {
	// A setting is a line `name: "value"` in raftkv's file, and `- "--name=value"` in its manifest.
	file := manifests + "raftkv.yaml"
	if *setup == "systemd" {
		file = "/etc/raftkv/raftkv.yaml"
	}
	setting := func(name string) *regexp.Regexp {
		return regexp.MustCompile(`(?m)^((?: *- "--)?` + name + `(?:: "|=))(.*)"\n`)
	}
	text := m.read(file)
	fronts := setting("front").FindStringSubmatch(text)[2]

	p.expect("Remove the setting `front`, and every setting whose name begins with `source`.")
	text = setting("(?:front|source[a-z-]*)").ReplaceAllString(text, "")
	p.expect("Add the front's URLs to `listen-client-urls`.")
	text = setting("listen-client-urls").ReplaceAllString(text, "${1}${2},"+fronts+"\"\n")
	p.expect("Put the URLs that etcd has advertised into `advertise-client-urls`.")
	text = setting("advertise-client-urls").ReplaceAllString(text, "${1}"+m.publicURL()+"\"\n")

	m.etcdProcess.kill()
	m.write(file, text)
	m.raftkvProcess.signal(syscall.SIGTERM)
	m.raftkvProcess = m.start("raftkv")
	expectAnswer(m.publicURL())
}

// expectMembersAtOldAddresses checks the list from which clients refresh their endpoints.
func expectMembersAtOldAddresses(machines []*machine) {
	wanted := urls(machines, (*machine).publicURL)
	client := connect("root", wanted...)
	defer client.Close()
	retry("the members have etcd's addresses", func(ctx context.Context) error {
		list, err := client.MemberList(ctx)
		if err != nil {
			return err
		}
		var listed []string
		for _, member := range list.Members {
			listed = append(listed, member.ClientURLs...)
		}
		if slices.Sort(listed); !slices.Equal(listed, wanted) {
			return fmt.Errorf("they have %v", listed)
		}
		return nil
	})
}
