package main

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"time"
)

// page is the text of docs/moving.md.
type page string

func readPage() page {
	return page(must(os.ReadFile(*pagePath)))
}

// block returns the code block that has this text.
func (p page) block(text string) string {
	for _, found := range regexp.MustCompile("(?s)```\\w+\n(.*?)```").FindAllStringSubmatch(string(p), -1) {
		if strings.Contains(found[1], text) {
			return found[1]
		}
	}
	fail("no block of the page has %q", text)
	return ""
}

// command returns the command of the page that begins with this text, without its comment.
func (p page) command(start string) string {
	found := regexp.MustCompile(`(?m)^\$ (` + regexp.QuoteMeta(start) + `[^#\n]*)`).FindStringSubmatch(string(p))
	if found == nil {
		fail("the page has no command %q", start)
	}
	return strings.TrimSpace(found[1])
}

// arguments returns the items of the list in a manifest that are flags.
func arguments(manifest string) (flags []string) {
	for _, found := range regexp.MustCompile(`(?m)^    - (--.*)$`).FindAllStringSubmatch(manifest, -1) {
		flags = append(flags, found[1])
	}
	return flags
}

// operator runs the commands of the page.
type operator struct {
	page page
	env  []string
}

func newOperator(p page) *operator {
	o := &operator{page: p}
	for _, start := range []string{"export RAFTKV_ENDPOINTS", "export RAFTKV_CACERT"} {
		o.env = append(o.env, strings.Fields(localize(p.command(start), 1))[1:]...)
	}
	if *hasUsers {
		o.env = append(o.env, "RAFTKV_USER=root:"+password)
	}
	return o
}

func (o *operator) run(command string) (string, error) {
	if !regexp.MustCompile(`(?m)^\$ raftkv ` + command + ` *(#|$)`).MatchString(string(o.page)) {
		fail("the page has no command `raftkv %s`", command)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 12*time.Minute)
	defer cancel()
	process := exec.CommandContext(ctx, *raftkv, strings.Fields(command)...)
	process.Env = append(os.Environ(), o.env...)
	output, err := process.CombinedOutput()
	return regexp.MustCompile(`(?m)^waiting: .*\n`).ReplaceAllString(string(output), ""), err
}

func (o *operator) succeed(command string) (output string) {
	retry("`raftkv "+command+"`", func(context.Context) (err error) {
		if output, err = o.run(command); err == nil {
			return nil
		}
		// These change nothing, and a member may just have started.
		if command != "status" && command != "cut --dry-run" {
			fail("`raftkv %s`: %v: %s", command, err, output)
		}
		return errors.New(output)
	})
	return output
}
