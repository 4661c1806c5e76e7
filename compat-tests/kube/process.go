package kube

import (
	"cmp"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/process"
)

// daemon is a program that can be started again, with a log that outlives its runs.
type daemon struct {
	// program is one of Kubernetes's, or a path.
	program string
	flags   []string
	// env replaces the environment of the tests, unless it is nil.
	env []string
	run *process.Process
	log *process.Log
	// logBefore is how long the log was when the last run began.
	logBefore int
}

// program is the path of one of Kubernetes's programs: from KUBE_APISERVER_BIN, KUBECTL_BIN and so on,
// else where the `run` command puts them.
func program(name string) string {
	if path := os.Getenv(strings.ToUpper(strings.ReplaceAll(name, "-", "_")) + "_BIN"); path != "" {
		return path
	}
	_, here, _, _ := runtime.Caller(0)
	return filepath.Join(filepath.Dir(here), "..", "..", "target", "compat", "kube", name)
}

// launch starts the process without waiting for it to be ready.
func (p *daemon) launch() (err error) {
	p.log = cmp.Or(p.log, &process.Log{})
	p.logBefore = len(p.Log())
	path := p.program
	if !filepath.IsAbs(path) {
		path = program(path)
	}
	cmd := exec.Command(path, p.flags...)
	cmd.Env = p.env
	p.run, err = process.Start(cmd, p.log)
	return err
}

// launchFor is launch for a daemon that ends with the test. A failed test shows the end of its log.
func (p *daemon) launchFor(t testing.TB, name string) *daemon {
	t.Helper()
	require.NoError(t, p.launch())
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the last lines of %s:\n%s", name, p.log.Tail(15))
		}
		p.Kill()
	})
	return p
}

// Kill ends the last run with SIGKILL and waits for its end.
func (p *daemon) Kill() { p.run.Kill() }

// Stop ends the process with SIGTERM and waits for its end.
func (p *daemon) Stop(t testing.TB) {
	t.Helper()
	if !p.run.Stop(stopDeadline) {
		t.Fatalf("%s does not end on SIGTERM\n%s", p.program, p.log.Tail(20))
	}
}

// Log is all that its runs have written so far.
func (p *daemon) Log() string {
	if p.log == nil {
		return ""
	}
	return p.log.String()
}

// LogOfRun is what the last run has written so far.
func (p *daemon) LogOfRun() string { return p.Log()[p.logBefore:] }
