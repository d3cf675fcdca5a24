package main

// What a seed decides before anything runs. Users and ordinary requests are drawn later.

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
)

type move string

const (
	byCut             move = "cut"
	byPromotion       move = "cut and promotion"
	migrateAfterStop  move = "migrate after a stop"
	migrateAfterKill  move = "migrate after a kill"
	migrateWhileAlive move = "migrate from a running etcd"
)

// way is how etcd gets its settings.
type way string

const (
	asFlags     way = "flags"
	asVariables way = "variables"
	asFile      way = "a file"
)

// security is ordered: each level includes those before it.
type security int

const (
	withoutTLS security = iota
	withTLS
	withAuthority
	withCertificateUsers
)

// phase is when a request is sent. A late one reaches raftkv through its watch, or is only in the log of a killed etcd.
type phase string

const (
	never phase = ""
	early phase = "early"
	late  phase = "late"
)

const (
	defaultRequestBytes = 3 << 19
	defaultOperations   = 128
	// With this retention, etcd compacts while the test runs.
	shortRetention = "1s"
)

type draw struct {
	seed  uint64
	move  move
	given way

	// Zero stands for etcd's default.
	requestBytes, operations int
	retention                string

	tls security
	// Whether etcd's certificate is valid for 127.0.0.1, where `raftkv adopt` prefers to put it.
	coversLoopback bool
	revokes        bool
	// The flag that restricts the names in certificates, if any.
	restriction string

	hasUsers bool
	// The method for JSON web tokens. Without one, etcd has simple tokens.
	signing string
	// Whether raftkv is `root` in etcd by a certificate, and not by a password.
	followsByCertificate bool
	// Whether the last changes of users are all new passwords. The API of etcd 3.4 shows nothing of those.
	changesOnlyPasswords bool

	// When each of the unusual requests is sent.
	unusual map[oddity]phase
	// Whether all clients try a nested transaction. In the log of a killed etcd, one without the permission stops the move.
	probesNested bool

	// A setting that `raftkv adopt` writes, and that the operator leaves out.
	dropped string
	// Whether the cut has --accept-differences.
	forced bool
}

func pick[T any](random *rand.Rand, values ...T) T {
	return values[random.IntN(len(values))]
}

func oneIn(random *rand.Rand, count int) bool {
	return random.IntN(count) == 0
}

func newDraw(seed uint64) draw {
	random := rand.New(rand.NewPCG(seed, 1))
	d := draw{
		seed:                 seed,
		move:                 pick(random, byCut, byCut, byCut, byCut, byPromotion, migrateAfterStop, migrateAfterKill, migrateAfterKill, migrateWhileAlive),
		given:                pick(random, asFlags, asVariables, asFile),
		requestBytes:         pick(random, 0, 0, 0, 64<<10, 64<<10, 300_000, 2<<20, 3<<20),
		operations:           pick(random, 0, 0, 16, 500),
		retention:            pick(random, "", "", "", "1h", "1000", shortRetention),
		tls:                  pick(random, withoutTLS, withTLS, withAuthority, withAuthority, withCertificateUsers, withCertificateUsers),
		coversLoopback:       oneIn(random, 2),
		revokes:              oneIn(random, 2),
		restriction:          pick(random, "", "", "client-cert-allowed-hostname", "client-cert-allowed-cn"),
		hasUsers:             !oneIn(random, 4),
		signing:              pick(random, "", "", "", "ES256", "RS256", "HS256"),
		followsByCertificate: oneIn(random, 2),
		unusual:              map[oddity]phase{},
	}
	for _, kind := range oddities {
		if when := pick(random, early, late, late); oneIn(random, kind.rarity) {
			d.unusual[kind.name] = when
		}
	}
	if oneIn(random, 30) {
		d.requestBytes = 10 << 20
	}
	d.removeImpossible()
	if droppable := d.droppable(); d.move == byCut && len(droppable) > 0 && oneIn(random, 2) {
		d.dropped = pick(random, droppable...)
	}
	d.probesNested = d.move != migrateAfterKill || oneIn(random, 3)
	d.changesOnlyPasswords = d.hasUsers && oneIn(random, 3)
	return d
}

// removeImpossible takes back what this release of etcd cannot do, or not together with the rest.
func (d *draw) removeImpossible() {
	// etcd's file has no key for a revocation list. It has keys for names from 3.6 on, and the one for common names has no flag.
	if d.tls < withAuthority || d.given == asFile {
		d.revokes = false
	}
	if d.given != asFile && d.restriction != "" {
		d.restriction = "client-cert-allowed-hostname"
	}
	if d.tls < withAuthority || (d.given == asFile && etcdMinor < 6) {
		d.restriction = ""
	}
	if !d.hasUsers {
		d.signing = ""
	}
	if !d.hasUsers || d.tls < withCertificateUsers {
		d.followsByCertificate = false
	}
	if d.unusual[secondAPI] != never {
		d.unusual[secondAPI] = early
	}
	if etcdMinor >= 6 || d.hasUsers {
		delete(d.unusual, secondAPI)
	}
}

// droppable lists the settings that were drawn and that clients can notice.
func (d draw) droppable() (names []string) {
	for _, it := range d.drawnSettings("") {
		if !slices.Contains([]string{"cert-file", "key-file", "auto-compaction-mode", "enable-v2"}, it.name) {
			names = append(names, it.name)
		}
	}
	return names
}

func (d draw) requestLimit() int { return cmp.Or(d.requestBytes, defaultRequestBytes) }

func (d draw) operationLimit() int { return cmp.Or(d.operations, defaultOperations) }

func (d draw) String() string {
	var settings []string
	for _, it := range d.drawnSettings("") {
		if value := fmt.Sprint(it.value); strings.HasSuffix(it.name, "-file") {
			settings = append(settings, it.name)
		} else {
			settings = append(settings, it.name+"="+strings.Split(value, ",priv-key")[0])
		}
	}
	parts := []string{string(d.move), fmt.Sprintf("%s [%s]", d.given, strings.Join(settings, " "))}
	if d.hasUsers {
		parts = append(parts, "users")
	}
	if d.changesOnlyPasswords {
		parts = append(parts, "new passwords")
	}
	for _, kind := range oddities {
		if when := d.unusual[kind.name]; when != never {
			parts = append(parts, fmt.Sprint(when, " ", kind.name))
		}
	}
	if d.dropped != "" {
		parts = append(parts, "without "+d.dropped)
	}
	return strings.Join(parts, "; ")
}
