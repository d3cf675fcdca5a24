package main

// Units without systemd: the program of a unit runs as a process, with the unit's variables.

import (
	"path/filepath"
	"slices"
	"strings"
)

const (
	units    = "/etc/systemd/system/"
	etcdUnit = units + "etcd.service"
)

// installEtcdUnit writes a unit like Debian's, and a file with a variable for each of these flags.
func (m *machine) installEtcdUnit(flags []string) {
	var variables strings.Builder
	for _, flag := range flags {
		name, value, _ := strings.Cut(strings.TrimPrefix(flag, "--"), "=")
		variables.WriteString("ETCD_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_")) + "=" + value + "\n")
	}
	m.write("/etc/default/etcd", variables.String())
	m.write(etcdUnit, "[Service]\nEnvironmentFile=-"+m.path("/etc/default/etcd")+"\nExecStart="+*etcd+" $DAEMON_ARGS\n")
}

// readUnit returns the command and the variables of a unit with its drop-ins. It knows only the settings that the test's units use.
func (m *machine) readUnit(name string) (words, env []string) {
	files := must(filepath.Glob(m.path(units + name + ".service")))
	files = append(files, must(filepath.Glob(m.path(units+name+".service.d/*.conf")))...)
	var command string
	var unset []string
	for _, file := range files {
		for line := range strings.Lines(m.read(file)) {
			switch key, value, _ := strings.Cut(strings.TrimSpace(line), "="); key {
			case "EnvironmentFile":
				env = append(env, strings.Fields(m.read(strings.TrimPrefix(value, "-")))...)
			case "UnsetEnvironment":
				unset = append(unset, strings.Fields(value)...)
			case "ExecStart":
				if command != "" && value != "" {
					fail("%s adds a second ExecStart", file)
				}
				command = value
			}
		}
	}
	env = slices.DeleteFunc(env, func(variable string) bool {
		name, _, _ := strings.Cut(variable, "=")
		return slices.Contains(unset, name)
	})
	// The variables for further arguments are not set.
	words = slices.DeleteFunc(m.words(command), func(word string) bool { return strings.HasPrefix(word, "$") })
	return words, env
}
