package harness

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/process"
)

// Run is what came of a process that was to end by itself.
type Run struct {
	// Code is its exit code; -1 when it was still running at the end.
	Code int
	// Output is all that it wrote.
	Output string
}

// EachAlone runs the body for etcd, then for etched, and gives what it says of both. For starts that are
// refused, where there is no server to call.
func EachAlone(t *testing.T, body func(t *testing.T, kind Kind) string) (etcd, etched string) {
	t.Helper()
	t.Parallel()
	t.Run(string(Etcd), func(sub *testing.T) { etcd = body(sub, Etcd) })
	t.Run(string(Etched), func(sub *testing.T) { etched = body(sub, Etched) })
	return etcd, etched
}

// EachKind runs the body for each of these kinds, in parallel. It skips a release that is not built, and the whole test
// if both servers are etcd.
func EachKind(t *testing.T, kinds []Kind, body func(t *testing.T, kind Kind)) {
	t.Helper()
	t.Parallel()
	NeedsEtched(t)
	for _, kind := range kinds {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			if kind != Etcd && kind != Etched {
				Needs(t, string(kind))
			}
			body(t, kind)
		})
	}
}

// Refused runs a server with nothing but these flags and a data dir of its own, and waits for its end.
// `through` gives the command that runs the program, or is nil. What is not given has etcd's defaults,
// ports included: only for starts that end before anything is bound.
func Refused(t *testing.T, kind Kind, through func(program string) []string, flags ...string) Run {
	t.Helper()
	command := []string{Binary(string(kind))}
	if through != nil {
		command = through(command[0])
	}
	folder := t.TempDir()
	client, peer := freePorts(t)
	chosen := strings.NewReplacer("<client>", client, "<peer>", peer, "<data>", filepath.Join(folder, "data"))
	for _, flag := range flags {
		command = append(command, chosen.Replace(flag))
	}
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Dir = folder
	started, err := process.Start(cmd, nil)
	require.NoError(t, err)
	if !started.Wait(readyDeadline) {
		started.Kill()
	}
	back := strings.NewReplacer(client, "<client>", peer, "<peer>", folder, "<folder>")
	return Run{started.State().ExitCode(), back.Replace(started.Log().String())}
}
