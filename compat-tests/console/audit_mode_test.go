package console

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func TestNewAuditLogIsPrivateAndExistingOneKeepsMode(t *testing.T) {
	NeedsEtched(t)
	folder := t.TempDir()
	path := func(name string) string { return filepath.Join(folder, name) }
	require.NoError(t, os.WriteFile(path("existing"), nil, 0o600))
	require.NoError(t, os.Chmod(path("existing"), 0o640))
	require.NoError(t, os.Symlink(path("target"), path("link")))
	withoutUmask := Way{Through: func(program string) []string { return []string{"sh", "-c", `umask 0; exec "$0" "$@"`, program} }}
	StartBy(t, Etched, withoutUmask, "--audit-log-outputs="+path("new")+","+path("existing")+","+path("link"))
	for name, mode := range map[string]os.FileMode{"new": 0o600, "target": 0o600, "existing": 0o640} {
		require.Equal(t, mode, must(os.Stat(path(name))).Mode(), name)
	}
}
