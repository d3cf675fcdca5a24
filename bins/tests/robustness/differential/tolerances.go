package main

// All that may differ for a client, as docs/reference/cutover.md lists it. An attempt that is not named here must end as it
// did before.

import "slices"

// afterRestart is for etcd itself, behind the front. etcd may forget its tokens in a restart.
func afterRestart(_ abilities, it attempt, _ bool) bool {
	return it.client.token != ""
}

// atCopy is for a cluster that follows. It may refuse more than its source, but never less.
func atCopy(_ abilities, _ attempt, isDoneNow bool) bool {
	return !isDoneNow
}

func (t *trial) afterMove(before abilities, it attempt, isDoneNow bool) bool {
	if isDoneNow {
		// A limit that the operator has left out may be higher now.
		return it.probe == "exceed "+t.dropped
	}
	if it.probe == "stay within max-request-bytes" {
		return t.isLimitLowered
	}
	// Simple tokens are only in etcd's memory. Their clients log in again.
	hasSimpleToken := it.client.token != "" && t.signing == ""
	return hasSimpleToken || wasUnchecked(before, it)
}

// wasUnchecked recognises the attempts that only succeeded because etcd asks less than raftkv.
func wasUnchecked(before abilities, it attempt) bool {
	wasDone := func(other probe) bool { return before[attempt{it.client, other.name}] == nil }
	switch it.probe {
	case nestedPut.name:
		return etcdMinor < 7 && !wasDone(plainPut)
	case grantLease.name, listMembers.name, askForStatus.name:
		isUser := it.client.password != "" || wasDone(plainPut) || slices.ContainsFunc(readProbes, wasDone)
		return !isUser
	}
	return false
}
