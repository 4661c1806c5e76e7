package harness

import (
	"errors"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/process"
)

// Programs other than servers.

// MustRun runs a command that has to succeed, and returns both outputs.
func MustRun(t testing.TB, cmd *exec.Cmd) string {
	t.Helper()
	output, err := process.Run(cmd)
	require.NoError(t, err)
	return output
}

// RunProgram is MustRun for a path, or a program on the PATH.
func RunProgram(t testing.TB, program string, args ...string) string {
	t.Helper()
	return MustRun(t, exec.Command(program, args...))
}

// RunTool is MustRun for a program that Binary knows, such as etcdctl.
func RunTool(t testing.TB, name string, args ...string) string {
	t.Helper()
	return RunProgram(t, Binary(name), args...)
}

// Execute runs a command that may fail.
func Execute(t testing.TB, cmd *exec.Cmd) (stdout, stderr string, code int) {
	t.Helper()
	var output, complaints strings.Builder
	cmd.Stdout, cmd.Stderr = &output, &complaints
	var exit *exec.ExitError
	if err := process.Tied(cmd).Run(); !errors.As(err, &exit) {
		require.NoError(t, err, "%v", cmd)
	}
	return output.String(), complaints.String(), cmd.ProcessState.ExitCode()
}

// Stdout runs a command that has to succeed, and returns only its standard output.
func Stdout(t testing.TB, cmd *exec.Cmd) string {
	t.Helper()
	stdout, stderr, code := Execute(t, cmd)
	require.Zero(t, code, "the exit code of %v\n%s%s", cmd, stdout, stderr)
	return stdout
}

// Background starts a command, and kills it when the test ends. A failed test shows the end of its log.
func Background(t testing.TB, cmd *exec.Cmd) *process.Process {
	t.Helper()
	p, err := process.Start(cmd, nil)
	require.NoError(t, err)
	t.Cleanup(func() {
		p.Kill()
		if t.Failed() && p.Log().String() != "" {
			t.Logf("the last lines of %v:\n%s", cmd, p.Log().Tail(40))
		}
	})
	return p
}

// CopyOf copies a file or a directory into a new directory of the test.
func CopyOf(t testing.TB, path string) string {
	t.Helper()
	copied := filepath.Join(t.TempDir(), "data")
	RunProgram(t, "cp", "-a", "--sparse=always", path, copied)
	return copied
}

// EtcdSource is the path of a file in etcd's repository.
func EtcdSource(t testing.TB, path string) string {
	t.Helper()
	module := Stdout(t, exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "go.etcd.io/etcd/v3"))
	return filepath.Join(strings.TrimSpace(module), path)
}

// MemoryBytes reads a size from the status of a process, such as VmRSS or its peak VmHWM.
func MemoryBytes(t testing.TB, pid int, field string) int64 {
	t.Helper()
	kibibytes, err := process.StatusField(pid, field)
	require.NoError(t, err)
	return kibibytes << 10
}
