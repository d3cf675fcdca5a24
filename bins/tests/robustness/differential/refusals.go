package main

// The reasons for which raftkv may refuse a move.

import "regexp"

// raftkv takes no larger requests.
const requestBytesCeiling = 8 << 20

// What a refused cut says for each setting that the operator has left out.
var reasonsForDropped = map[string]string{
	"max-request-bytes":            `--max-request-bytes`,
	"max-txn-ops":                  `--max-txn-ops`,
	"auto-compaction-retention":    `--auto-compaction`,
	"trusted-ca-file":              `--trusted-ca-file`,
	"client-cert-auth":             `--client-cert-auth`,
	"client-crl-file":              `--client-crl-file`,
	"client-cert-allowed-hostname": `--client-cert-allowed-hostname`,
	"client-cert-allowed-cn":       `--client-cert-allowed-cn`,
	"auth-token":                   `--auth-token`,
}

// fittingReasons returns a pattern for each thing drawn that raftkv cannot carry over.
func (t *trial) fittingReasons() (patterns []string) {
	add := func(isDrawn bool, pattern string) {
		if isDrawn {
			patterns = append(patterns, pattern)
		}
	}
	// `raftkv adopt` must name what is there already, before anything changes.
	counts := func(kind oddity) bool {
		return t.unusual[kind] == late || (t.unusual[kind] == early && !t.isAdopted)
	}
	add(t.requestLimit() > requestBytesCeiling, `--max-request-bytes`)
	add(counts(hugeRevision), `revision \d+(, which)? has \d`)
	add(counts(longKey), `a key has 20000 bytes`)
	add(counts(secondAPI), `v2 API`)
	// What a transaction in the log of a killed etcd has done can depend on etcd's release.
	add(t.move == migrateAfterKill && counts(wipeAndPut), `cannot carry out entry .* twice`)
	add(t.move == migrateAfterKill && t.hasUsers && t.probesNested, `cannot carry out entry`)
	add(t.dropped != "" && t.isAdopted, reasonsForDropped[t.dropped])
	return patterns
}

// endIfFitting ends the trial if a line of this output has a reason that fits the draw.
func (t *trial) endIfFitting(output string) {
	for _, pattern := range t.fittingReasons() {
		if line := regexp.MustCompile(`.*(` + pattern + `).*`).FindString(output); line != "" {
			panic(refusal(line))
		}
	}
}

// succeedOrRefuse runs a command of raftkv that may refuse the move.
func (t *trial) succeedOrRefuse(arguments ...string) string {
	output, err := t.command(arguments...)
	if err != nil {
		t.endIfFitting(output)
		fail("the move is refused, and nothing that was drawn explains it: %w", err)
	}
	return output
}
