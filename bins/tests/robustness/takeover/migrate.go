package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const etcdURL = "http://127.48.1.1:2379"

// singleMember returns the flags of a cluster with one member, for etcd or raftkv.
func singleMember(dataDir string) []string {
	const peer = "http://127.48.1.1:2380"
	return []string{"--name=one", "--data-dir=" + dataDir, "--listen-client-urls=" + etcdURL, "--advertise-client-urls=" + etcdURL,
		"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer, "--initial-cluster=one=" + peer, "--bcrypt-cost=4"}
}

// testMigrate kills etcd with writes that are only in its log, several times. raftkv must then have what etcd has after a restart.
func testMigrate(p page) {
	m := &machine{number: 1}
	random := rand.New(rand.NewPCG(1, 2))
	m.installEtcdUnit(append(singleMember(m.path("/var/lib/etcd")), "--backend-batch-interval=1h"))
	m.write(passwordFile, password)
	start := func() *process {
		words, env := m.readUnit("etcd")
		return startAnswering("etcd", words, env)
	}
	withUnit := strings.Replace(p.command("raftkv migrate --unit etcd"), "--unit etcd", "--unit "+etcdUnit, 1)
	withoutSettings := p.command("raftkv migrate --from")
	whileRunning := "raftkv migrate --source-user root --source-password-file " + passwordFile + " --data-dir /var/lib/raftkv --source " + etcdURL
	server := start()
	for round, command := range []string{withUnit, withoutSettings, withUnit, withoutSettings, withUnit, whileRunning} {
		scramble(random, round)
		if command != whileRunning {
			server.kill()
		}
		before := m.etcdChecksums()
		output, log := m.run(command)
		// etcd's flag for its batches has no effect in raftkv.
		log = regexp.MustCompile(`warning: --backend-batch-interval is left out.*`).ReplaceAllString(log, "")
		if strings.Contains(log, "warning") || (round == 0 && strings.Contains(output, "its log: 0")) {
			fail("`%s`: %s%s", command, log, output)
		}
		if command != whileRunning && m.etcdChecksums() != before {
			fail("etcd's files have changed")
		}
		server.kill()
		own := m.describeMigrated(command == withUnit, output)
		server = start()
		if theirs := describe(etcdURL); theirs != own {
			fail("after round %d, etcd has\n%s\nand raftkv\n%s", round, theirs, own)
		}
		fmt.Printf("round %d: %s\n", round, strings.Join(regexp.MustCompile(`revision.*`).FindAllString(output, 2), "; "))
	}
}

func startAnswering(name string, words, env []string) *process {
	p := startProcess(name, words, env)
	expectAnswer(etcdURL)
	return p
}

func (m *machine) etcdChecksums() string {
	cksum := exec.Command("sh", "-c", "cksum member/*/*")
	cksum.Dir = m.path("/var/lib/etcd")
	return string(must(cksum.Output()))
}

// describeMigrated starts raftkv at etcd's address, describes what it has, and removes it. If `raftkv migrate` has written settings,
// its output has the command for the start.
func (m *machine) describeMigrated(hasSettings bool, output string) string {
	dataDir := m.path("/var/lib/raftkv")
	words := append([]string{*raftkv, "serve"}, singleMember(dataDir)...)
	if hasSettings {
		command := regexp.MustCompile(`raftkv serve --config-file .*`).FindString(output)
		if command == "" {
			fail("`raftkv migrate` does not say how to start: %s", output)
		}
		words = m.words(command)
	}
	server := startAnswering("raftkv", words, nil)
	description := describe(etcdURL)
	server.kill()
	must(0, os.RemoveAll(dataDir))
	return description
}

// scramble makes random requests, of which etcd refuses some. From round 3 on, there are users.
func scramble(random *rand.Rand, round int) {
	admin, ctx := connect("root", etcdURL), context.Background()
	if round == 3 {
		must(admin.RoleAdd(ctx, "root"))
		must(admin.UserAdd(ctx, "root", password))
		must(admin.UserGrantRole(ctx, "root", "root"))
		must(admin.AuthEnable(ctx))
		areUsersEnabled = true
		admin = connect("root", etcdURL)
	}
	defer admin.Close()
	role, user := fmt.Sprint("role", round), fmt.Sprint("user", round)
	must(admin.RoleAdd(ctx, role))
	must(admin.RoleGrantPermission(ctx, role, "k0", "k5", clientv3.PermissionType(clientv3.PermReadWrite)))
	must(admin.UserAdd(ctx, user, "old"))
	must(admin.UserChangePassword(ctx, user, password))
	must(admin.UserGrantRole(ctx, user, role))
	_, _ = admin.RoleDelete(ctx, fmt.Sprint("role", round-2))
	_, _ = admin.UserDelete(ctx, fmt.Sprint("user", round-2))
	limited, leases := connect(user, etcdURL), []clientv3.LeaseID{0}
	defer limited.Close()
	key := func() string { return fmt.Sprint("k", random.IntN(90)) }
	for step := range 300 {
		client, value := []*clientv3.Client{admin, limited}[random.IntN(2)], strings.Repeat("v", []int{0, 9, 700}[random.IntN(3)])
		lease := clientv3.WithLease(leases[random.IntN(len(leases))])
		switch choice := random.IntN(40); {
		case choice == 0:
			leases = append(leases, must(admin.Grant(ctx, 3_000+random.Int64N(100))).ID)
		case choice == 1:
			_, _ = client.Revoke(ctx, leases[random.IntN(len(leases))])
		case choice == 2 && round > 0 && step < 100:
			_, _ = admin.Compact(ctx, must(admin.Get(ctx, "k")).Header.Revision-random.Int64N(20), clientv3.WithCompactPhysical())
		case choice < 6:
			_, _ = client.Delete(ctx, key(), clientv3.WithRange(key()))
		case choice < 9:
			_, _ = client.Put(ctx, key(), "", clientv3.WithIgnoreValue(), lease)
		case choice < 20:
			_, _ = client.Txn(ctx).If(clientv3.Compare(clientv3.Value(key()), "=", value)).Then(clientv3.OpDelete(key())).
				Else(clientv3.OpPut(key(), value), clientv3.OpPut(key(), value, lease)).Commit()
		default:
			_, _ = client.Put(ctx, key(), value, lease)
		}
	}
}

// describe lists all that a move must keep.
func describe(url string) string {
	client, ctx := connect("root", url), context.Background()
	defer client.Close()
	hash := must(client.HashKV(ctx, url, 0))
	facts := []string{fmt.Sprint("hash ", hash.Hash, ", revision ", hash.Header.Revision, ", compacted ", hash.CompactRevision)}
	for _, lease := range must(client.Leases(ctx)).Leases {
		found := must(client.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys()))
		facts = append(facts, fmt.Sprint("lease ", lease.ID, " ", found.GrantedTTL, " s, ", len(found.Keys), " keys"))
	}
	for _, user := range must(client.UserList(ctx)).Users {
		if areUsersEnabled {
			must(0, connect(user, url).Close())
		}
		facts = append(facts, fmt.Sprint("user ", user, must(client.UserGet(ctx, user)).Roles))
	}
	facts = append(facts, fmt.Sprint("roles ", must(client.RoleList(ctx)).Roles))
	return strings.Join(slices.Sorted(slices.Values(facts)), "\n")
}
