package main

// The move with `raftkv migrate`.

import "strings"

func (t *trial) migrate() {
	t.endTokens()
	before := t.probeAll(clientPort)
	t.expectSettingsApply(before)
	t.sendRequests(late)
	stored := t.contents(clientPort)

	origin := []string{"--unit", t.writeUnit()}
	switch t.move {
	case migrateAfterStop:
		t.etcd.stop()
	case migrateAfterKill:
		t.etcd.kill()
	default:
		origin = append([]string{"--pid", t.etcd.id()}, t.sourceAccess()...)
	}
	output := t.succeedOrRefuse(append([]string{"migrate", "--data-dir", "raftkv-data"}, origin...)...)
	t.isLimitLowered = t.requestLimit() > requestBytesCeiling && strings.Contains(output, "above 8 MiB")
	t.etcd.kill()

	t.raftkv = t.start("raftkv", []string{*raftkv, "serve", "--config-file", settingsFile})
	t.waitFor(t.raftkv, clientPort)
	expectEqual("after the migration", stored, t.contents(clientPort))
	expectSame("after the migration", before, t.probeAll(clientPort), t.afterMove)
	t.expectCompactions(clientPort)
}
