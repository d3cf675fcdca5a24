package main

// The programs under test. Each has a log in the trial's directory.

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"
)

type process struct {
	command *exec.Cmd
	ended   chan struct{}
}

func (t *trial) start(name string, words []string, env ...string) *process {
	log := must(os.OpenFile(t.path(name+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600))
	defer log.Close()
	p := &process{exec.Command(words[0], words[1:]...), make(chan struct{})}
	p.command.Dir, p.command.Env = t.dir, append(os.Environ(), env...)
	p.command.Stdout, p.command.Stderr = log, log
	p.command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(0, p.command.Start())
	go func() {
		_ = p.command.Wait()
		close(p.ended)
	}()
	t.processes = append(t.processes, p)
	return p
}

func (p *process) id() string { return fmt.Sprint(p.command.Process.Pid) }

func (p *process) stop() { p.signal(syscall.SIGTERM) }

func (p *process) kill() { p.signal(syscall.SIGKILL) }

func (p *process) signal(signal syscall.Signal) {
	_ = p.command.Process.Signal(signal)
	<-p.ended
}

func (p *process) hasEnded() bool {
	select {
	case <-p.ended:
		return true
	default:
		return false
	}
}

// command runs a command of raftkv, and returns all that it has printed. An error has that text too.
func (t *trial) command(arguments ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*patience)
	defer cancel()
	command := exec.CommandContext(ctx, *raftkv, arguments...)
	command.Dir = t.dir
	output, err := command.CombinedOutput()
	report := fmt.Sprintf("`raftkv %s`: %s", strings.Join(arguments, " "), output)
	log := must(os.OpenFile(t.path("commands.log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600))
	defer log.Close()
	must(fmt.Fprintln(log, time.Now().Format(time.StampMilli), report))
	if err != nil {
		err = fmt.Errorf("%s(%w)", report, err)
	}
	return string(output), err
}
