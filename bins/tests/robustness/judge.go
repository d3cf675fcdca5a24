package main

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
)

// judge checks the history, and ends the process with its verdict.
func (r *round) judge(reports []report.ClientReport) {
	fail := func(code int, format string, args ...any) {
		os.WriteFile(filepath.Join(dir, "history.json"), must(json.Marshal(reports)), 0o644)
		finish(code, format, args...)
	}
	check := func(err error) {
		if err != nil {
			fail(failed, "FAIL: %v", err)
		}
	}
	dropOperations(reports, func(_ model.EtcdRequest, answer model.MaybeEtcdResponse) bool {
		return strings.Contains(answer.Error, errHeldBack.Error())
	})
	failures := describe(reports)
	if *spoil != "" {
		r.doctor(reports, *spoil)
	}
	if n := r.wire.damaged.Load(); n > 0 {
		fail(failed, "FAIL: %d damaged values", n)
	}
	if what := r.refusals.served.Load(); what != nil {
		fail(failed, "FAIL: a client without the right was served: %s", *what)
	}
	if n := failures[rpctypes.ErrPermissionDenied.Error()]; n > 0 {
		fail(failed, "FAIL: %d requests of users with the right were denied", n)
	}
	expired, err := r.leases.expiries(reports, r.clients.IdentityProvider())
	check(err)
	reports = append(reports, expired)
	notes = append(notes, fmt.Sprintf("expiries=%d refusals=%d", len(expired.KeyValue), r.refusals.count.Load()))
	log, err := rebuild(reports)
	check(err)
	narrowed, err := narrow(reports)
	check(err)
	dropIneffective(narrowed)

	lg := must(zap.NewDevelopment(zap.IncreaseLevel(zap.ErrorLevel), zap.AddStacktrace(zap.FatalLevel)))
	began := time.Now()
	result := validate.ValidateAndReturnVisualize(lg, validate.Config{ExpectRevisionUnique: r.generator.ExpectUniqueRevision()}, narrowed, log, time.Minute)
	notes = append(notes, fmt.Sprintf("validation=%.1fs", time.Since(began).Seconds()))
	if status := result.Linearization.Status; status == validate.Timeout || status == validate.DeadlineExceeded {
		fail(undecided, "UNDECIDED: the search for a linearization took too long")
	}
	check(result.Error())
	check(missingPrevious(reports))
	if result.Watch.Status != validate.Success || result.Serializable.Status != validate.Success {
		fail(undecided, "UNDECIDED: a validation was skipped")
	}
	if len(expired.KeyValue) == 0 || *secure && r.refusals.count.Load() == 0 {
		fail(undecided, "UNDECIDED: no lease expired, or nobody was refused")
	}
	finish(passed, "PASS")
}

// describe notes what happened in the round, and prints the members' errors. It returns how often each request error occurred.
func describe(reports []report.ClientReport) map[string]int {
	var good, lost, events int
	failures := map[string]int{}
	for _, r := range reports {
		for _, op := range r.KeyValue {
			if failure := op.Output.(model.MaybeEtcdResponse).Error; failure == "" {
				good++
			} else {
				lost++
				failures[failure]++
			}
		}
		events += r.WatchEventCount()
	}
	var logs string
	for _, n := range running.nodes {
		logs += string(must(os.ReadFile(filepath.Join(dir, n.name+".log"))))
	}
	for line := range strings.Lines(logs) {
		if strings.Contains(line, " ERROR ") {
			fmt.Fprint(os.Stderr, "log: ", line)
		} else if strings.Contains(line, "panicked") {
			finish(failed, "FAIL: %s", line)
		}
	}
	notes = append(notes, fmt.Sprintf("answers=%d errors=%d revisions=%d events=%d snapshots=%d",
		good, lost, report.OperationsMaxRevision(reports), events, strings.Count(logs, "loaded a snapshot")))
	return failures
}

func dropOperations(reports []report.ClientReport, isDropped func(model.EtcdRequest, model.MaybeEtcdResponse) bool) {
	for i := range reports {
		reports[i].KeyValue = slices.DeleteFunc(reports[i].KeyValue, func(op porcupine.Operation) bool {
			return isDropped(op.Input.(model.EtcdRequest), op.Output.(model.MaybeEtcdResponse))
		})
	}
}
