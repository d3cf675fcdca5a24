package main

// The programs under test, with their logs.

import (
	"bufio"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
)

var processes []*process

type process struct {
	name  string
	words []string
	env   []string

	lock    sync.Mutex
	command *exec.Cmd
	ended   chan struct{}
	trigger func(line string)
}

func startProcess(name string, words, env []string) *process {
	p := &process{name: name, words: words, env: env}
	p.start()
	processes = append(processes, p)
	return p
}

func (p *process) start() {
	log := must(os.OpenFile(filepath.Join(root, p.name+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600))
	command, ended := exec.Command(p.words[0], p.words[1:]...), make(chan struct{})
	command.Env, command.Dir = append(os.Environ(), p.env...), root
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	lines := bufio.NewReader(must(command.StderrPipe()))
	must(0, command.Start())
	p.command, p.ended = command, ended
	go func() {
		for line, err := lines.ReadString('\n'); err == nil; line, err = lines.ReadString('\n') {
			p.lock.Lock()
			if p.trigger != nil {
				p.trigger(line)
			}
			p.lock.Unlock()
			_, _ = log.WriteString(line)
		}
		_, _ = command.Wait(), log.Close()
		close(ended)
	}()
}

// onLine calls a function when the log next has this text. The channel is closed afterwards.
func (p *process) onLine(text string, do func()) <-chan struct{} {
	done := make(chan struct{})
	p.lock.Lock()
	defer p.lock.Unlock()
	p.trigger = func(line string) {
		if strings.Contains(line, text) {
			p.trigger = nil
			go func() { do(); close(done) }()
		}
	}
	return done
}

func (p *process) signal(signal syscall.Signal) {
	_ = p.command.Process.Signal(signal)
	<-p.ended
}

func (p *process) kill() { p.signal(syscall.SIGKILL) }

func stopAll() {
	for _, p := range processes {
		_ = p.command.Process.Kill()
	}
}
