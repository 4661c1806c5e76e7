// Package ctl runs the real etcdctl against both servers: what it prints, and its exit code, must be
// the same. Times, sizes and ids that a server picks are replaced before.
package ctl

import (
	"bufio"
	"bytes"
	"errors"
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
	command := exec.CommandContext(c.T.Context(), harness.Binary("etcdctl"), args...)
	command.Env = slices.DeleteFunc(os.Environ(), func(entry string) bool {
		return strings.HasPrefix(entry, "ETCDCTL_") // flags of its own, and where it is
	})
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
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
	stdout, stderr, code := c.Execute("", args...)
	if code != 0 {
		c.Fatalf("etcdctl %v: exit %d\n%s%s", args, code, stdout, stderr)
	}
	return stdout
}

func (c *Case) Execute(stdin string, args ...string) (string, string, int) {
	c.Helper()
	command := c.command(args...)
	var stdout, stderr bytes.Buffer
	command.Stdin, command.Stdout, command.Stderr = strings.NewReader(stdin), &stdout, &stderr
	var exit *exec.ExitError
	if err := command.Run(); err != nil && !errors.As(err, &exit) {
		c.Fatalf("etcdctl %v: %v", args, err)
	}
	return stdout.String(), stderr.String(), command.ProcessState.ExitCode()
}

// Running is an etcdctl that goes on until it is interrupted.
type Running struct {
	c       *Case
	command *exec.Cmd
	stdin   io.WriteCloser
	lines   chan string
	stderr  lockedBuffer
	done    chan struct{}
}

// Begin starts an etcdctl that does not end by itself.
func (c *Case) Begin(args ...string) *Running {
	c.Helper()
	r := &Running{c: c, command: c.command(args...), lines: make(chan string, 1000), done: make(chan struct{})}
	stdout, err := r.command.StdoutPipe()
	require.NoError(c, err)
	if r.stdin, err = r.command.StdinPipe(); err != nil {
		c.Fatal(err)
	}
	r.command.Stderr = &r.stderr
	require.NoError(c, r.command.Start())
	go func() {
		lines := bufio.NewScanner(stdout)
		for lines.Scan() {
			r.lines <- lines.Text()
		}
		close(r.lines)
		_ = r.command.Wait()
		close(r.done)
	}()
	c.Cleanup(func() { _ = r.command.Process.Kill(); <-r.done })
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
				r.c.Fatalf("%s: etcdctl ended after %q: %s", step, got, r.stderr.String())
			}
			got = append(got, line)
		case <-deadline:
			r.c.Fatalf("%s: only %q in %v: %s", step, got, harness.Deadline, r.stderr.String())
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
	if _, err := io.WriteString(r.stdin, line+"\n"); err != nil {
		r.c.Fatal(err)
	}
}

// Interrupt sends SIGINT and waits for the end.
func (r *Running) Interrupt() {
	r.c.Helper()
	_ = r.command.Process.Signal(syscall.SIGINT)
	r.Wait()
}

// Kill sends SIGKILL.
func (r *Running) Kill() { _ = r.command.Process.Kill() }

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
				r.c.Fatalf("%s: ended after %q: %s", step, got, r.stderr.String())
			}
			got = append(got, line)
		case <-r.c.Context().Done():
			r.c.Fatalf("%s: only %q: %s", step, got, r.stderr.String())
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
		r.c.Fatalf("etcdctl does not end: %s", r.stderr.String())
	}
	return r.command.ProcessState.ExitCode()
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
