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

// SetMockCgroup applies InMockCgroup to the next starts.
func (s *Server) SetMockCgroup(t testing.TB, bytes int) {
	t.Helper()
	s.way.Through = InMockCgroup(t, bytes).Through
}
