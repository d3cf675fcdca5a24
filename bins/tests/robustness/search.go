package main

// Keeps the search for a linearization short, so that its verdict does not depend on the speed of the machine.
// Both functions only take choices away from the search, and so cannot make a wrong history pass.

import (
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// dropIneffective removes the grants, revocations and deletes without an answer that cannot have changed a key.
// Each would double the search for a linearization. A request without an answer need not have happened, so a history
// that is linearizable without it is linearizable with it.
func dropIneffective(reports []report.ClientReport) {
	answered, leasesOf := map[int64]bool{}, map[string][]int64{}
	for _, r := range reports {
		for _, op := range r.KeyValue {
			request, answer := op.Input.(model.EtcdRequest), op.Output.(model.MaybeEtcdResponse)
			if request.Type != model.Txn {
				continue
			}
			if answer.Error == "" && changed(request.Txn, answer.Txn) {
				answered[answer.Revision] = true
			}
			for _, part := range request.Txn.AllOperations() {
				if part.Type == model.PutOperation && part.Put.LeaseID != 0 {
					leasesOf[part.Put.Key] = append(leasesOf[part.Put.Key], part.Put.LeaseID)
				}
			}
		}
	}
	// What the deletions in the other revisions may be due to.
	keys, leases := map[string]bool{}, map[int64]bool{}
	for revision, list := range eventsByRevision(reports) {
		for _, e := range list {
			if !answered[revision] && e.Type == model.DeleteOperation {
				keys[e.Key] = true
				for _, id := range leasesOf[e.Key] {
					leases[id] = true
				}
			}
		}
	}
	mayMatter := func(part model.EtcdOperation) bool {
		return part.Type == model.PutOperation || part.Type == model.DeleteOperation && keys[part.Delete.Key]
	}
	dropOperations(reports, func(request model.EtcdRequest, answer model.MaybeEtcdResponse) bool {
		switch {
		case answer.Error == "":
			return false
		case request.Type == model.LeaseRevoke:
			return !leases[request.LeaseRevoke.LeaseID]
		case request.Type == model.Txn:
			return !slices.ContainsFunc(request.Txn.AllOperations(), mayMatter)
		}
		return request.Type == model.LeaseGrant
	})
}

// narrow returns a copy of the history in which each answered request spans only the time that its revision allows.
// It took effect after all requests with lower revisions were called, and before any with a higher one returned.
func narrow(original []report.ClientReport) ([]report.ClientReport, error) {
	reports, byRevision := slices.Clone(original), map[int64][]*porcupine.Operation{}
	for i := range reports {
		reports[i].KeyValue = slices.Clone(reports[i].KeyValue)
		for j := range reports[i].KeyValue {
			op := &reports[i].KeyValue[j]
			if answer := op.Output.(model.MaybeEtcdResponse); answer.Error == "" && answer.Revision > 0 {
				byRevision[answer.Revision] = append(byRevision[answer.Revision], op)
			}
		}
	}
	revisions := slices.Sorted(maps.Keys(byRevision))
	var called int64
	for _, revision := range revisions {
		earliest := called + 1
		for _, op := range byRevision[revision] {
			op.Call = max(op.Call, earliest)
			called = max(called, op.Call)
		}
	}
	returned := int64(math.MaxInt64)
	for _, revision := range slices.Backward(revisions) {
		latest := returned - 1
		for _, op := range byRevision[revision] {
			op.Return = min(op.Return, latest)
			returned = min(returned, op.Return)
			if op.Call >= op.Return {
				return nil, fmt.Errorf("linearization: the revisions go back in time around revision %d", revision)
			}
		}
	}
	return reports, nil
}
