package harness

import (
	_ "embed"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

//go:embed testdata/cores.c
var coresSource string

// Preload compiles a library from C, and returns the variable that loads it into a server.
func Preload(t testing.TB, source string, flags ...string) string {
	t.Helper()
	Needs(t, "cc")
	library := filepath.Join(t.TempDir(), "preload.so")
	compiler := exec.Command("cc", append(flags, "-shared", "-fPIC", "-o", library, "-xc", "-")...)
	compiler.Stdin = strings.NewReader(source)
	MustRun(t, compiler)
	return "LD_PRELOAD=" + library
}

// OnCores adds the variables with which etched sees so many cores. A CPU quota of its cgroup still counts.
func OnCores(t testing.TB, cores int, env ...string) []string {
	t.Helper()
	return append(env, Preload(t, coresSource), fmt.Sprint("CORES=", cores), fmt.Sprint("GOMAXPROCS=", cores))
}

// StartOnCores runs etched with so many reported cores. It skips the test if a CPU quota hides them.
func StartOnCores(t testing.TB, cores int, env ...string) *Server {
	t.Helper()
	NeedsEtched(t)
	server := StartIn(t, Etched, OnCores(t, cores, env...))
	if !strings.Contains(server.Log(), fmt.Sprintf(`"cores":%d,`, cores)) {
		t.Skip("[needs a cgroup without a CPU quota]")
	}
	return server
}
