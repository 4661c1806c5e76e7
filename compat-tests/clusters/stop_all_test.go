// A stop of all members, as for the maintenance of a site.
package clusters

import (
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/harness"
)

//test:timed
func TestAStoppingLeaderDoesNotWaitForSuccessorsThatHaveExited(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader).Members
	last := leader(t, members)
	for _, s := range without(members, last) {
		require.NoError(t, syscall.Kill(s.Pid(), syscall.SIGSTOP))
	}
	require.NoError(t, syscall.Kill(last.Pid(), syscall.SIGTERM))
	Eventually(t, "a transfer", func() bool { return strings.Contains(last.Log(), "starts to transfer leadership") })
	for _, s := range without(members, last) {
		s.Kill()
	}
	began := time.Now()
	last.Ended(t)
	require.Less(t, time.Since(began), 5*time.Second, "the request timeout is 11 s")
}
