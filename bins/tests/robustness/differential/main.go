// Command differential moves a real etcd to raftkv, once for each seed. The seed decides etcd's settings, its users, its requests,
// and the way of the move. Afterwards each client must be able to do exactly what it could before, and the keys and revisions must
// be equal. Or raftkv must have refused the move, for a reason that is among the things drawn.
package main

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"time"
)

var (
	raftkv    = flag.String("raftkv", "raftkv", "the program to test")
	etcd      = flag.String("etcd", "etcd", "the source")
	seeds     = flag.String("seed", "1", "the first seed, or several with commas between them")
	count     = flag.Int("count", 1, "how many seeds to run from each of those on")
	onlyList  = flag.Bool("list", false, "only print what each seed draws")
	keeps     = flag.Bool("keep", false, "keep the logs and data of the seeds that pass, too")
	isProving = flag.Bool("self-test", false, "first cut without etcd's revocation list, by force; the test must report that")
)

// etcdMinor is 4 for etcd 3.4.
var etcdMinor int

func main() {
	flag.Parse()
	version := regexp.MustCompile(`etcd Version: 3\.(\d+)`).FindSubmatch(must(exec.Command(*etcd, "--version").Output()))
	etcdMinor = must(strconv.Atoi(string(version[1])))
	hasPassed := !*isProving || selfTest()
	for first := range strings.SplitSeq(*seeds, ",") {
		for offset := range uint64(*count) {
			if !testSeed(must(strconv.ParseUint(first, 10, 64)) + offset) {
				hasPassed = false
			}
		}
	}
	if !hasPassed {
		fmt.Println("FAIL")
		os.Exit(1)
	}
	fmt.Println("PASS")
}

func testSeed(seed uint64) (hasPassed bool) {
	d := newDraw(seed)
	fmt.Printf("seed %d: %s\n", seed, d)
	if *onlyList {
		return true
	}
	began, t := time.Now(), newTrial(d)
	verdict, err := t.run()
	if err != nil {
		fmt.Printf("  FAIL: %v\n  the logs are in %s; repeat it with -seed=%d\n", err, t.dir, seed)
		return false
	}
	fmt.Printf("  %s (%.1f s)\n", verdict, time.Since(began).Seconds())
	if *keeps {
		fmt.Println("  the logs are in", t.dir)
	} else {
		must(0, os.RemoveAll(t.dir))
	}
	return true
}

// selfTest shows that the comparison can fail.
func selfTest() (hasPassed bool) {
	t := newTrial(draw{
		move:    byCut,
		given:   asFlags,
		tls:     withAuthority,
		revokes: true,
		dropped: "client-crl-file",
		forced:  true,
	})
	_, err := t.run()
	if err == nil || !strings.Contains(err.Error(), "certificate revoked, connect: before refused") {
		fmt.Printf("self-test: FAIL: a lost revocation list is not reported: %v\n  the logs are in %s\n", err, t.dir)
		return false
	}
	fmt.Println("self-test: a lost revocation list is reported")
	must(0, os.RemoveAll(t.dir))
	return true
}
