package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const etcdURL, raftkvURL = "http://127.48.1.1:2379", "http://127.48.1.2:2379"

func startSingle(name, program, url, dataDir string, flags ...string) *process {
	peer := strings.Replace(url, "2379", "2380", 1)
	words := append(strings.Fields(program), "--name=one", "--data-dir="+dataDir, "--listen-client-urls="+url, "--advertise-client-urls="+url,
		"--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer, "--initial-cluster=one="+peer, "--bcrypt-cost=4")
	p := startProcess(name, append(words, flags...), nil)
	expectAnswer(url)
	return p
}

// testMigrate kills etcd with writes that are only in its log, several times. raftkv must then have what etcd has after a restart.
func testMigrate(p page) {
	from, random := filepath.Join(root, "m1-etcd"), rand.New(rand.NewPCG(1, 2))
	start := func() *process { return startSingle("etcd", *etcd, etcdURL, from, "--backend-batch-interval=1h") }
	server := start()
	for round := range 6 {
		scramble(random, round)
		command := localize(p.command("raftkv migrate --from"), 1)
		if round == 5 {
			command = fmt.Sprint("raftkv migrate --source-user root --source-password-file password --data-dir m1-raftkv --source ", etcdURL)
			must(0, os.WriteFile(filepath.Join(root, "password"), []byte(password), 0o600))
		} else {
			server.kill()
		}
		files := func() string {
			return string(must(exec.Command("sh", "-c", "cd "+from+" && cksum member/*/*").Output()))
		}
		before, migrate := files(), exec.Command(*raftkv, strings.Fields(command)[1:]...)
		migrate.Dir = root
		output, err := migrate.CombinedOutput()
		if err != nil || strings.Contains(string(output), "warning") || (round == 0 && strings.Contains(string(output), "its log: 0")) {
			fail("`%s`: %v: %s", command, err, output)
		}
		if round < 5 {
			if files() != before {
				fail("etcd's files have changed")
			}
			server = start()
		}
		copy := startSingle("raftkv", *raftkv+" serve", raftkvURL, filepath.Join(root, "m1-raftkv"))
		if theirs, own := describe(etcdURL), describe(raftkvURL); theirs != own {
			fail("after round %d, etcd has\n%s\nand raftkv\n%s", round, theirs, own)
		}
		fmt.Printf("round %d: %s\n", round, strings.Join(strings.Split(string(output), "\n")[4:6], "; "))
		copy.kill()
		must(0, os.RemoveAll(filepath.Join(root, "m1-raftkv")))
	}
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
