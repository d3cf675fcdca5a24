package main

import (
	"fmt"
	"slices"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

func txnOf(ops ...model.EtcdOperation) model.EtcdRequest {
	return model.EtcdRequest{Type: model.Txn, Txn: &model.TxnRequest{OperationsOnSuccess: ops}}
}

func changed(txn *model.TxnRequest, answer *model.TxnResponse) bool {
	ops := txn.OperationsOnSuccess
	if answer.Failure {
		ops = txn.OperationsOnFailure
	}
	for i, op := range ops {
		if op.Type == model.PutOperation || answer.Results[i].Deleted > 0 {
			return true
		}
	}
	return false
}

// eventsByRevision has the longest list of events that a watch got for each revision.
func eventsByRevision(reports []report.ClientReport) map[int64][]model.WatchEvent {
	events := map[int64][]model.WatchEvent{}
	for _, r := range reports {
		for _, watch := range r.Watch {
			for _, answer := range watch.Responses {
				here := map[int64][]model.WatchEvent{}
				for _, e := range answer.Events {
					here[e.Revision] = append(here[e.Revision], e)
				}
				for revision, list := range here {
					if len(list) > len(events[revision]) {
						events[revision] = list
					}
				}
			}
		}
	}
	return events
}

// rebuild stands in for etcd's WAL: for each revision, the client's request that made it. An answer names the
// revision of most. Watch events only identify the requests whose answers were lost, and revoked leases.
func rebuild(reports []report.ClientReport) (log []model.EtcdRequest, err error) {
	answered := map[int64]model.EtcdRequest{}
	lostPuts := map[model.Event][]model.EtcdRequest{}
	lostDeletes := map[string]bool{}
	revokedAt := map[[2]int64]bool{} // lease and revision; 0 if the answer was lost
	events := eventsByRevision(reports)
	var lostCompactions []model.EtcdRequest
	for _, r := range reports {
		for _, op := range r.KeyValue {
			request, answer := op.Input.(model.EtcdRequest), op.Output.(model.MaybeEtcdResponse)
			switch {
			case request.Type == model.LeaseRevoke:
				revokedAt[[2]int64{request.LeaseRevoke.LeaseID, answer.Revision}] = true
			case request.Type == model.Compact && answer.Error != "":
				lostCompactions = append(lostCompactions, request)
			case request.Type == model.Txn && answer.Error == "" && changed(request.Txn, answer.Txn):
				answered[answer.Revision] = request
			case request.Type == model.Txn && answer.Error != "":
				ops := request.Txn.OperationsOnSuccess
				for _, op := range ops {
					if op.Type == model.PutOperation {
						event := model.Event{Type: op.Type, Key: op.Put.Key, Value: op.Put.Value}
						lostPuts[event] = append(lostPuts[event], request)
					} else if op.Type == model.DeleteOperation && len(ops) == 1 {
						lostDeletes[op.Delete.Key] = true
					}
				}
			}
		}
	}
	leaseOf, granted := map[string]int64{}, map[int64]bool{0: true}
	for revision := int64(2); revision <= report.OperationsMaxRevision(reports); revision++ {
		request, known := answered[revision]
		if list := events[revision]; !known {
			if len(list) == 0 {
				return nil, fmt.Errorf("nobody saw revision %d", revision)
			}
			put := slices.IndexFunc(list, func(e model.WatchEvent) bool { return e.Type == model.PutOperation })
			key := list[0].Key
			lease := leaseOf[key]
			switch {
			case put >= 0 && len(lostPuts[list[put].Event]) > 0:
				request = txnOf(lostPuts[list[put].Event][0].Txn.OperationsOnSuccess...)
				lostPuts[list[put].Event] = lostPuts[list[put].Event][1:]
			case put < 0 && len(list) == 1 && lostDeletes[key] && !revokedAt[[2]int64{lease, revision}]:
				request = txnOf(model.EtcdOperation{Type: model.DeleteOperation, Delete: model.DeleteOptions{Key: key}})
			case put < 0 && (revokedAt[[2]int64{lease, revision}] || revokedAt[[2]int64{lease, 0}]):
				request = model.EtcdRequest{Type: model.LeaseRevoke, LeaseRevoke: &model.LeaseRevokeRequest{LeaseID: lease}}
			default:
				return nil, fmt.Errorf("no request explains revision %d: %+v", revision, list)
			}
		}
		if request.Type == model.Txn {
			for _, op := range request.Txn.OperationsOnSuccess {
				if op.Type != model.PutOperation {
					continue
				}
				leaseOf[op.Put.Key] = op.Put.LeaseID
				if !granted[op.Put.LeaseID] {
					granted[op.Put.LeaseID] = true
					log = append(log, model.EtcdRequest{Type: model.LeaseGrant, LeaseGrant: &model.LeaseGrantRequest{LeaseID: op.Put.LeaseID}})
				}
			}
		}
		log = append(log, request)
	}
	// At the end they may have happened at any time, or never.
	return append(log, lostCompactions...), nil
}

// missingPrevious finds what etcd's validation lets pass: an update without its previous value, although
// nobody had asked to compact that. Kubernetes ends a watch on such an event.
func missingPrevious(reports []report.ClientReport) error {
	for _, r := range reports {
		for _, watch := range r.Watch {
			for _, answer := range watch.Responses {
				for _, e := range answer.Events {
					if watch.Request.WithPrevKV && !e.IsCreate && e.PrevValue == nil && !compacted(reports, e.Revision, int64(answer.Time)) {
						return fmt.Errorf("client %d: no previous value in %+v", r.ClientID, e)
					}
				}
			}
		}
	}
	return nil
}

func compacted(reports []report.ClientReport, revision, before int64) bool {
	for _, r := range reports {
		for _, op := range r.KeyValue {
			if c := op.Input.(model.EtcdRequest).Compact; c != nil && c.Revision >= revision && op.Call < before {
				return true
			}
		}
	}
	return false
}

// doctor spoils one record, to show that the validation notices.
func (r *round) doctor(reports []report.ClientReport, how string) {
	if how == "expiry" {
		for _, held := range r.leases.all {
			held.safeUntil += time.Hour
		}
		return
	}
	for _, r := range reports {
		for _, op := range r.KeyValue[len(r.KeyValue)/2:] {
			request, answer := op.Input.(model.EtcdRequest), op.Output.(model.MaybeEtcdResponse)
			if answer.Range == nil || len(answer.Range.KVs) == 0 {
				continue
			}
			old := request.Range.Revision != 0 && request.Range.Revision < answer.Revision
			if how == "read" && request.Range.Revision == 0 || how == "old-read" && old {
				answer.Range.KVs[0].ModRevision--
				return
			}
		}
		for _, watch := range r.Watch {
			for i := 1; i < len(watch.Responses)-1; i++ {
				list := watch.Responses[i].Events
				if len(list) == 0 || len(watch.Responses[i+1].Events) == 0 {
					continue
				}
				if how == "event" {
					watch.Responses[i].Events = nil
					return
				}
				if how == "previous" && list[0].PrevValue != nil {
					list[0].PrevValue.Version++
					return
				}
			}
		}
	}
	finish(undecided, "UNDECIDED: nothing to doctor")
}
