// Sectors that cannot be read.

package clusters

import (
	"fmt"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func TestUnreadableFileAtStartupIsRepaired(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	library := filepath.Join(t.TempDir(), "unreadable.so")
	RunProgram(t, "cc", "-shared", "-fPIC", "-o", library, "testdata/unreadable.c")
	victim := setup{joins: true}.start(t, 3).Members[0]
	for _, tc := range []struct {
		file, kind    string
		from, repairs int
	}{
		{storeOf(victim), "store", 0, 1},
		{storeOf(victim), "store", 4096, 2},
		{lastSegment(t, victim), "member", 0, 1},
	} {
		victim.Stop(t)
		var stat syscall.Stat_t
		require.NoError(t, syscall.Stat(tc.file, &stat))
		victim.SetEnv("LD_PRELOAD="+library, fmt.Sprint("UNREADABLE_INODE=", stat.Ino), fmt.Sprint("UNREADABLE_FROM=", tc.from))
		victim.Launch(t)
		awaitVoter(t, victim, tc.kind, tc.repairs)
		requireAllServe(t, "first", victim)
	}
}
