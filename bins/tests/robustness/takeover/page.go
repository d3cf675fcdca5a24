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

// page is the text of docs/operating/move-from-etcd.md.
type page string

func readPage() page {
	return page(must(os.ReadFile(*pagePath)))
}

// command returns the command of the page that begins with this text, without its comment.
func (p page) command(start string) string {
	found := regexp.MustCompile(`(?m)^\$ (` + regexp.QuoteMeta(start) + `[^#\n]*)`).FindStringSubmatch(string(p))
	if found == nil {
		fail("the page has no command %q", start)
	}
	return strings.TrimSpace(found[1])
}

// expect fails unless the page has this text.
func (p page) expect(text string) {
	if !strings.Contains(string(p), text) {
		fail("the page does not say %q", text)
	}
}

// operator runs the commands of the page.
type operator struct {
	page page
	env  []string
}

// newOperator takes the variables from the command `export` in the last step of `raftkv adopt`.
func newOperator(p page, export string) *operator {
	o := &operator{page: p}
	for _, variable := range strings.Fields(export)[1:] {
		variable = strings.ReplaceAll(variable, "'", "")
		// The commands would ask for the password.
		if strings.HasPrefix(variable, "RAFTKV_USER=") {
			variable += ":" + password
		}
		o.env = append(o.env, variable)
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
