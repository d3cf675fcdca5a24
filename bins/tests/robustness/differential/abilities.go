package main

// What each client can do, and the comparison of that before and after a move.

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/status"
)

// attempt is one probe by one client.
type attempt struct {
	client client
	probe  string
}

// abilities has nil for each attempt that was done, and otherwise why it was refused. After a refused connection or login, it lacks
// the client's other attempts.
type abilities map[attempt]error

// probeAll lets each client try everything at this port.
func (t *trial) probeAll(port int) abilities {
	found := t.probe(port, t.clientProbes())
	c := t.admin(port)
	defer c.close()
	for _, it := range t.limitProbes() {
		found.note(attempt{client{name: "root"}, it.name}, it.send(c))
	}
	return found
}

func (t *trial) probe(port int, probes []probe) abilities {
	found := abilities{}
	for _, who := range t.clients {
		t.probeClient(port, who, probes, found)
	}
	return found
}

func (t *trial) probeClient(port int, who client, probes []probe, found abilities) {
	if !found.note(attempt{who, "connect"}, t.handshake(port, who.certificate)) {
		return
	}
	c := t.connect(port, who.certificate)
	defer c.close()
	c.useToken(who.token)
	if who.user != "" && !found.note(attempt{who, "log in"}, errorOf(c.logIn(who.user, who.password))) {
		return
	}
	for _, it := range probes {
		found.note(attempt{who, it.name}, it.send(c))
	}
}

func (a abilities) note(it attempt, err error) (isDone bool) {
	if isOutage(err) {
		fail("%s, %s: %w", it.client.name, it.probe, err)
	}
	a[it] = err
	return err == nil
}

// expectSettingsApply guards against a test that compares nothing, because etcd has ignored a setting.
func (t *trial) expectSettingsApply(found abilities) {
	isRefused := map[string]bool{
		"certificate none, connect":           t.tls >= withAuthority,
		"certificate stranger, connect":       t.tls >= withAuthority,
		"certificate revoked, connect":        t.revokes,
		"certificate other-host, connect":     t.restriction != "",
		"certificate root, read all keys":     t.hasUsers && t.tls < withCertificateUsers,
		"token of an issuer, read all keys":   false,
		"expired token, read all keys":        true,
		"root, stay within max-txn-ops":       false,
		"root, exceed max-txn-ops":            true,
		"root, stay within max-request-bytes": false,
		"root, exceed max-request-bytes":      true,
	}
	for it, err := range found {
		if wanted, isKnown := isRefused[it.client.name+", "+it.probe]; isKnown && wanted != (err != nil) {
			fail("etcd does not act as it was drawn: %s, %s: %s", it.client.name, it.probe, outcome(err))
		}
	}
}

func outcome(err error) string {
	if err == nil {
		return "done"
	}
	return "refused (" + status.Convert(err).Message() + ")"
}

// tolerance says whether an attempt may have changed, in one direction.
type tolerance func(before abilities, it attempt, isDoneNow bool) bool

// expectSame fails if an attempt that both have was done in one and refused in the other.
func expectSame(when string, before, after abilities, isTolerated tolerance) {
	var differences []string
	for it, now := range after {
		then, isKnown := before[it]
		if isKnown && (then == nil) != (now == nil) && !isTolerated(before, it, now == nil) {
			differences = append(differences, fmt.Sprintf("%s, %s: before %s, now %s", it.client.name, it.probe, outcome(then), outcome(now)))
		}
	}
	if len(differences) > 0 {
		slices.Sort(differences)
		fail("%s, clients can do other things:\n    %s", when, strings.Join(differences, "\n    "))
	}
}
