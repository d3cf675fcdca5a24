package main

// A trial is the run of one seed: its directory, its processes, and how it ends.

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"time"
)

// patience bounds each wait for something that must happen. It is wide enough for a busy machine.
const patience = 90 * time.Second

type trial struct {
	draw
	dir string
	// random draws the users and requests. Its use does not depend on timing.
	random       *rand.Rand
	processes    []*process
	etcd, raftkv *process
	certificates *certificates
	signingKey   any
	// Whether authentication is enabled by now.
	needsLogin bool
	clients    []client
	// Whether `raftkv adopt` has found no obstacle.
	isAdopted bool
	// Whether `raftkv migrate` has warned that raftkv takes only smaller requests.
	isLimitLowered bool
	// How much CPU time etcd has used while raftkv followed.
	burden time.Duration
}

// failure and refusal end a trial early, as the values of a panic.
type (
	failure struct{ error }
	refusal string
)

func fail(format string, arguments ...any) {
	panic(failure{fmt.Errorf(format, arguments...)})
}

func must[T any](value T, err error) T {
	if err != nil {
		fail("%w", err)
	}
	return value
}

// retry repeats an attempt until it succeeds.
func retry(what string, attempt func() error) {
	for deadline := time.Now().Add(patience); ; time.Sleep(50 * time.Millisecond) {
		err := attempt()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			fail("%s: %w", what, err)
		}
	}
}

func newTrial(d draw) *trial {
	return &trial{draw: d, dir: must(os.MkdirTemp("", "differential")), random: rand.New(rand.NewPCG(d.seed, 2))}
}

// run returns how the move has ended, or what is wrong with it.
func (t *trial) run() (verdict string, err error) {
	defer func() {
		for _, p := range t.processes {
			p.kill()
		}
		switch end := recover().(type) {
		case nil:
		case refusal:
			verdict = "refused: " + string(end)
		case failure:
			err = end
		default:
			panic(end)
		}
	}()
	t.certificates = t.makeCertificates()
	t.makeSigningKey()
	t.startEtcd()
	t.sendRequests(early)
	t.addUsers()
	if t.move == byCut || t.move == byPromotion {
		t.cut()
		return fmt.Sprintf("equal; etcd used %.1f s of CPU time while raftkv followed", t.burden.Seconds()), nil
	}
	t.migrate()
	return "equal", nil
}

func (t *trial) path(name string) string {
	return filepath.Join(t.dir, name)
}

// write creates a file in the trial's directory, and returns its path.
func (t *trial) write(name, text string) string {
	must(0, os.WriteFile(t.path(name), []byte(text), 0o600))
	return t.path(name)
}

func (t *trial) read(name string) string {
	return string(must(os.ReadFile(t.path(name))))
}
