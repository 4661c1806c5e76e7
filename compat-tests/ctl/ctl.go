// Package ctl runs the real etcdctl against both servers: what it prints, and its exit code, must be
// the same. Times, sizes and ids that a server picks are replaced before.
package ctl

import (
	"bufio"
	"bytes"
	"context"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// Case adds etcdctl to the harness's case.
type Case struct {
	*harness.Case
}

// OnBoth is harness.OnBoth for a body that runs etcdctl.
func OnBoth(t *testing.T, body func(c *Case), flags ...string) {
	t.Helper()
	harness.OnBoth(t, func(c *harness.Case) { body(&Case{Case: c}) }, flags...)
}

// Seed writes a few keys, one of them with a lease.
func Seed(c *Case) {
	c.Helper()
	c.Grant(0x4d2, 600)
	for _, pair := range []string{"fig 1", "apple 2", "date 3", "apple 4", "cherry 5", "banana 6", "date 7"} {
		key, value, _ := strings.Cut(pair, " ")
		c.Put(key, value)
	}
	harness.Call(c.Case, c.KV.Put, &pb.PutRequest{Key: []byte("leased"), Value: []byte("x"), Lease: 0x4d2})
}

var replaced = []struct {
	pattern *regexp.Regexp
	by      string
}{
	{regexp.MustCompile(`took = [0-9.]+[µmn]?s`), "took = <time>"},
	{regexp.MustCompile(`took [0-9.]+[µmn]?s`), "took <time>"},
	{regexp.MustCompile(`"Took" : [0-9.]+[µmn]?s`), `"Took" : <time>`},
	{regexp.MustCompile(`│ +[0-9.]+[µmn]?s │`), "│ <time> │"},
	{regexp.MustCompile(`"took":"[^"]*"`), `"took":"<time>"`},
	{regexp.MustCompile(`("dbSize(InUse)?":)\d+`), "$1<size>"},
	{regexp.MustCompile(`("DBSize(InUse)?" : )\d+`), "$1<size>"},
	{regexp.MustCompile(`\d+(\.\d+)? [kM]?B\b`), "<size>"},
	{regexp.MustCompile(`\d+%( │|,)`), "<share>$1"},
	{regexp.MustCompile(`remaining\(\d+s\)`), "remaining(<time>)"},
	{regexp.MustCompile(`"ttl":\d+`), `"ttl":<time>`},
	{regexp.MustCompile(`"TTL" : \d+`), `"TTL" : <time>`},
}

var (
	tableEdge = regexp.MustCompile(`^[│┌├└|+]`)
	repeated  = regexp.MustCompile(`([ ─-])[ ─-]+`)
)

// Plain is a text without what differs from run to run.
func Plain(text string) string {
	var lines []string
	for _, line := range strings.Split(text, "\n") {
		if strings.HasPrefix(line, `{"level":`) {
			continue // the client's own log
		}
		for _, r := range replaced {
			line = r.pattern.ReplaceAllString(line, r.by)
		}
		// Tables are as wide as the sizes and times in them.
		if tableEdge.MatchString(line) {
			line = repeated.ReplaceAllString(line, "$1")
		}
		lines = append(lines, line)
	}
	return strings.Join(lines, "\n")
}

func (c *Case) command(args ...string) *exec.Cmd {
	args = slices.Concat([]string{"--endpoints", c.Server.Client}, c.Server.Secured.Flags(), args)
	return toolCommand(c.T.Context(), "etcdctl", args...)
}

// toolCommand leaves out the variables of etcdctl, which would take them for flags. One of them says where it is.
func toolCommand(ctx context.Context, program string, args ...string) *exec.Cmd {
	command := exec.CommandContext(ctx, harness.Binary(program), args...)
	command.Env = slices.DeleteFunc(os.Environ(), func(entry string) bool { return strings.HasPrefix(entry, "ETCDCTL_") })
	return command
}

// Run runs etcdctl to its end and records exit code, standard output and standard error.
func (c *Case) Run(args ...string) string { c.Helper(); return c.RunWith("", args...) }

// RunWith does so with this text as standard input.
func (c *Case) RunWith(stdin string, args ...string) string {
	c.Helper()
	stdout, stderr, code := c.Execute(stdin, args...)
	text := Plain(stdout)
	if errors := Plain(stderr); errors != "" {
		text += "\nstderr: " + errors
	}
	if code != 0 {
		text += "\nexit code " + strconv.Itoa(code)
	}
	c.Note(strings.Join(args, " "), text)
	return stdout
}

// Must is Run of something that has to succeed; its output is not recorded.
func (c *Case) Must(args ...string) string {
	c.Helper()
	return harness.Stdout(c, c.command(args...))
}

func (c *Case) Execute(stdin string, args ...string) (string, string, int) {
	c.Helper()
	command := c.command(args...)
	command.Stdin = strings.NewReader(stdin)
	return harness.Execute(c, command)
}

// Running is an etcdctl that goes on until it is interrupted.
type Running struct {
	c     *Case
	run   *process.Dialogue
	lines chan string
	done  chan struct{}
}

// Begin starts an etcdctl that does not end by itself.
func (c *Case) Begin(args ...string) *Running {
	c.Helper()
	run, err := process.StartDialogue(c.command(args...))
	require.NoError(c, err)
	r := &Running{c: c, run: run, lines: make(chan string, 1000), done: make(chan struct{})}
	go func() {
		lines := bufio.NewScanner(run.Output)
		for lines.Scan() {
			r.lines <- lines.Text()
		}
		close(r.lines)
		<-run.Exited()
		close(r.done)
	}()
	c.Cleanup(run.Kill)
	return r
}

// Lines waits for the next n lines of standard output and records them.
func (r *Running) Lines(step string, n int) []string {
	r.c.Helper()
	var got []string
	deadline := time.After(harness.Deadline)
	for len(got) < n {
		select {
		case line, ok := <-r.lines:
			if !ok {
				r.c.Fatalf("%s: etcdctl ended after %q: %s", step, got, r.run.Log())
			}
			got = append(got, line)
		case <-deadline:
			r.c.Fatalf("%s: only %q in %v: %s", step, got, harness.Deadline, r.run.Log())
		}
	}
	r.c.Note(step, Plain(strings.Join(got, "\n")))
	return got
}

// Quiet fails if there is a line that nobody waited for.
func (r *Running) Quiet(step string) {
	r.c.Helper()
	select {
	case line, ok := <-r.lines:
		if ok {
			r.c.Errorf("%s: unexpected line %q", step, line)
		}
	default:
	}
}

// Type writes a line to standard input.
func (r *Running) Type(line string) {
	r.c.Helper()
	if _, err := io.WriteString(r.run.Input, line+"\n"); err != nil {
		r.c.Fatal(err)
	}
}

// Interrupt sends SIGINT and waits for the end.
func (r *Running) Interrupt() {
	r.c.Helper()
	r.run.Signal(syscall.SIGINT)
	r.Wait()
}

// Kill sends SIGKILL.
func (r *Running) Kill() { r.run.Signal(syscall.SIGKILL) }

// Rest is what an ended etcdctl printed beyond the lines waited for.
func Rest(r *Running) (lines []string) {
	for line := range r.lines {
		lines = append(lines, line)
	}
	return lines
}

// Collect waits for n lines without recording them.
func Collect(r *Running, step string, n int) (got []string) {
	r.c.Helper()
	for len(got) < n {
		select {
		case line, ok := <-r.lines:
			if !ok {
				r.c.Fatalf("%s: ended after %q: %s", step, got, r.run.Log())
			}
			got = append(got, line)
		case <-r.c.Context().Done():
			r.c.Fatalf("%s: only %q: %s", step, got, r.run.Log())
		}
	}
	return got
}

// Wait waits for the end and returns the exit code.
func (r *Running) Wait() int {
	r.c.Helper()
	select {
	case <-r.done:
	case <-time.After(harness.Deadline):
		r.c.Fatalf("etcdctl does not end: %s", r.run.Log())
	}
	return r.run.State().ExitCode()
}

type lockedBuffer struct {
	mu     sync.Mutex
	buffer bytes.Buffer
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buffer.Write(p)
}

func (b *lockedBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buffer.String()
}
