package harness

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// InMockCgroup lets a server find a cgroup with this memory limit. The kernel does not enforce it.
func InMockCgroup(t testing.TB, bytes int) Way {
	t.Helper()
	Needs(t, "namespaces")
	dir := t.TempDir()
	for name, text := range map[string]string{
		"cgroup":     "0::/",
		"mountinfo":  "1 1 0:1 / " + strings.ReplaceAll(dir, " ", `\040`) + " rw - cgroup2 cgroup2 rw",
		"memory.max": fmt.Sprint(bytes),
	} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text+"\n"), 0o600))
	}
	const script = `for file in cgroup mountinfo; do mount --bind "$0/$file" /proc/$$/$file; done; exec "$@"`
	return Way{Through: func(program string) []string {
		return []string{"unshare", "--map-root-user", "--mount", "sh", "-ec", script, dir, program}
	}}
}

// InMemoryCgroup lets the kernel enforce this memory limit, in a new cgroup below that of the test. Where the test may not
// create one, the server gets InMockCgroup, and the caller must check its peak itself.
func InMemoryCgroup(t testing.TB, bytes int) Way {
	t.Helper()
	own, err := os.ReadFile("/proc/self/cgroup")
	require.NoError(t, err)
	// In version 2, a cgroup that has processes cannot give its children a memory limit.
	_, path, isVersion1 := strings.Cut(string(own), ":memory:")
	if !isVersion1 {
		return InMockCgroup(t, bytes)
	}
	path, _, _ = strings.Cut(path, "\n")
	dir, err := os.MkdirTemp(filepath.Join("/sys/fs/cgroup/memory", path), "etched-test-")
	if err != nil {
		return InMockCgroup(t, bytes)
	}
	t.Cleanup(func() { require.NoError(t, os.Remove(dir)) })
	require.NoError(t, os.WriteFile(filepath.Join(dir, "memory.limit_in_bytes"), fmt.Append(nil, bytes), 0))
	t.Logf("the kernel enforces the limit of %d MiB", bytes>>20)
	return Way{Through: func(program string) []string {
		return []string{"sh", "-ec", `echo $$ > "$0"/cgroup.procs; exec "$@"`, dir, program}
	}}
}

// SetMockCgroup applies InMockCgroup to the next starts.
func (s *Server) SetMockCgroup(t testing.TB, bytes int) {
	t.Helper()
	s.way.Through = InMockCgroup(t, bytes).Through
}
