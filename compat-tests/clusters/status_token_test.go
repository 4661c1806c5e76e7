package clusters

import (
	"testing"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func TestStatusReportsMemberWithOtherClusterToken(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := PrepareCluster(t, threeEtched)
	mismatched := cluster.Members[2]
	cluster.BeginWithout(t, mismatched)
	status := statusVia(t, cluster.Members[0])
	status.awaitFindings(2, "member-not-started m2")
	// A member with another token refuses to start beside a running cluster, so this one starts alone.
	mismatched.Launch(t, "--initial-cluster=m2="+mismatched.PeerURL(), "--initial-cluster-state=new", "--initial-cluster-token=other")
	require.Contains(t, status.awaitFindings(2, "cluster-id-mismatch m2").Advice, "--initial-cluster-token")
}
