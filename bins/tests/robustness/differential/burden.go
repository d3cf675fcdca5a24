package main

// The CPU time that following costs etcd.

import (
	"io"
	"net/http"
	"regexp"
	"strconv"
	"time"
)

// The bound includes the requests of the test, which take up to 2 s. It grows with the time, because an idle etcd works too.
const (
	burdenAllowed   = 8 * time.Second
	burdenPerSecond = 50 * time.Millisecond
)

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
	if bound := burdenAllowed + time.Duration(time.Since(started).Seconds())*burdenPerSecond; t.burden > bound {
		fail("etcd has used %v of CPU time while raftkv followed, and the bound is %v", t.burden, bound)
	}
}
