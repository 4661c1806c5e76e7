package clusters

// File systems that report a full volume for space that was reserved, or only at a sync, as NFS and btrfs can.

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

// refuseCalls makes a system call of a server fail with ENOSPC, for the first file that matches the pattern.
func refuseCalls(t *testing.T, s *Server, call, pattern string) (allow func()) {
	files, err := filepath.Glob(filepath.Join(s.DataDir, "member", pattern))
	require.NoError(t, err)
	tracer := exec.Command("strace", "-f", "-p", fmt.Sprint(s.Pid()), "-P", files[0], "-e", "trace="+call, "-e", "inject="+call+":error=ENOSPC")
	run := Background(t, tracer)
	return func() {
		// It has exited already if the server has.
		run.Signal(syscall.SIGTERM)
		<-run.Exited()
	}
}

func TestMemberWaitsForSpaceAfterFailedWriteAndKeepsAcknowledgedWrites(t *testing.T) {
	NeedsEtched(t)
	Needs(t, "root", "strace")
	t.Parallel()
	for name, fault := range map[string]struct {
		kinds         []Kind
		call, pattern string
	}{
		"a write of the log":             {[]Kind{Etched}, "pwrite64", "wal/*.wal"},
		"a sync of the store":            {[]Kind{Etched}, "fdatasync", "snap/db"},
		"a sync of the log in a cluster": {[]Kind{Etched, Etched, Etched}, "fdatasync", "wal/*.wal"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			members := StartCluster(t, fault.kinds).Members
			u, full := newTenant(t, members, 1), members[len(members)-1]
			u.awaitWrites()
			allow := refuseCalls(t, full, fault.call, fault.pattern)
			Within(t, 2*time.Minute, "a member that waits", func() bool {
				u.requireAlive()
				if len(full.Lines("a write failed for lack of space")) == 0 {
					// The tenant remembers only the writes that succeed.
					_ = u.write("a", 0, 200, 1)
				}
				return len(full.Lines("there is no space to start")) > 0
			})
			allow()
			Within(t, time.Minute, "a second start", func() bool { return len(full.Lines("ready to serve client requests")) > 1 })
			u.awaitWrites()
			u.check()
			sameHash(t, members)
		})
	}
}
