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
	odd := cluster.Members[2]
	cluster.BeginWithout(t, odd)
	status := statusThrough(t, cluster.Members[0])
	status.finds(2, "member-not-started m2")
	// A member with another token refuses to start beside a running cluster, so this one starts alone.
	odd.Launch(t, "--initial-cluster=m2="+odd.PeerURL(), "--initial-cluster-state=new", "--initial-cluster-token=other")
	require.Contains(t, status.finds(2, "cluster-id-mismatch m2").Advice, "--initial-cluster-token")
}
