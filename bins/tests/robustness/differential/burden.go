package main

// The CPU time that following costs etcd.

import (
	"crypto/ecdsa"
	"crypto/rand"
	"io"
	"net/http"
	"regexp"
	"runtime"
	"strconv"
	"syscall"
	"time"
)

// The bound includes the requests of the test, which take up to 6 s. It grows with the time, because an idle etcd works too.
const (
	burdenAllowed   = 8 * time.Second
	burdenPerSecond = 50 * time.Millisecond
)

// The bound is for a core that checks so many signatures in this time. A slower one gets more.
const (
	referenceChecks = 2000
	referenceTime   = 200 * time.Millisecond
)

// slowness is the CPU time that this machine needs for a fixed task, relative to the reference. It changes with the load.
func slowness() float64 {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	key, digest := newKey(), make([]byte, 32)
	signature := must(ecdsa.SignASN1(rand.Reader, key, digest))
	began := threadCPUTime()
	for range referenceChecks {
		ecdsa.VerifyASN1(&key.PublicKey, digest, signature)
	}
	return float64(threadCPUTime()-began) / float64(referenceTime)
}

func threadCPUTime() time.Duration {
	var usage syscall.Rusage
	must(0, syscall.Getrusage(syscall.RUSAGE_THREAD, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func etcdCPUTime() time.Duration {
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: patience}
	response := must(client.Get(plainURL(metricsPort) + "/metrics"))
	defer response.Body.Close()
	found := regexp.MustCompile(`(?m)^process_cpu_seconds_total (\S+)$`).FindSubmatch(must(io.ReadAll(response.Body)))
	if found == nil {
		fail("etcd does not report its CPU time")
	}
	return time.Duration(must(strconv.ParseFloat(string(found[1]), 64)) * float64(time.Second))
}

// expectSmallBurden bounds all the CPU time of an etcd that was started behind the front at this time.
func (t *trial) expectSmallBurden(started time.Time) {
	t.burden = etcdCPUTime()
	allowed := burdenAllowed + time.Duration(time.Since(started).Seconds())*burdenPerSecond
	if t.burden <= allowed {
		return
	}
	if bound := time.Duration(float64(allowed) * max(1, slowness())); t.burden > bound {
		fail("etcd has used %v of CPU time while raftkv followed, and the bound is %v", t.burden, bound)
	}
}
