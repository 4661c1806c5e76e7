package clusters

// What members count for the quota, and when they leave their files alone.

import (
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	. "etched.local/compat-tests/support/harness"
)

func dbSizeInUse(t *testing.T, s *Server) int64 {
	status, err := pb.NewMaintenanceClient(s.Dial(t)).Status(soon(t), &pb.StatusRequest{})
	require.NoError(t, err)
	return status.DbSizeInUse
}

func TestCatchUpOverManyCompactionsRaisesNoQuotaAlarm(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	members := StartCluster(t, []Kind{Etched, Etched, Etched}, StableLeader, "--quota-backend-bytes=8000000").Members
	lead(t, members, members[0])
	members[2].Stop(t)
	u := newTenant(t, members[:2], 1)
	for range 12 {
		require.NoError(t, u.write("a", 0, 100_000, 2_000_000))
		u.remove("a")
	}
	members[2].Restart(t)
	sameHash(t, members)
	require.NoError(t, newTenant(t, members[2:], 1).write("a", 0, 100, 1))
	require.NotContains(t, members[0].Log(), "NOSPACE")
}

// Values of 2,100 bytes fill half of their pages.
func TestOldAndNewMemberReportSimilarSizeInUse(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	cluster := StartCluster(t, []Kind{Etched}, "--quota-backend-bytes=8000000")
	old := cluster.Members[0]
	joined := added(t, cluster, old, Etched)
	require.NoError(t, newTenant(t, cluster.Members, 1).write("a", 0, 2100, 6_000_000))
	awaitIdle(t, joined, 4*time.Second)
	for _, member := range []*Server{old, joined} {
		require.NoError(t, newTenant(t, []*Server{member}, 1).write("b", 0, 100, 1))
	}
	Eventually(t, "equal sizes in use", func() bool { return math.Abs(float64(dbSizeInUse(t, old))/float64(dbSizeInUse(t, joined))-1) < 0.1 })
}

func TestSizeInUsePredictsSizeAfterDefrag(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	server := Start(t, Etched)
	u := newTenant(t, []*Server{server}, 1)
	require.NoError(t, u.write("a", 0, 2200, 6_000_000))
	awaitIdle(t, server, 4*time.Second)
	before := dbSizeInUse(t, server)
	_, err := u.client.Defragment(soon(t), server.Client)
	require.NoError(t, err)
	status, err := u.client.Status(soon(t), server.Client)
	require.NoError(t, err)
	require.InEpsilon(t, status.DbSize, before, 0.1)
	require.InEpsilon(t, status.DbSize, status.DbSizeInUse, 0.1)
}

// etcd also takes some writes beyond its quota, until its next commit. So this asks what its file needs for the data.
func TestQuotaAcceptsAtLeastAsMuchDataAsEtcd(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	for _, size := range GateOrAll([]int{300, 2100, 100_000}, []int{300, 1400, 2100, 6200, 100_000}) {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			t.Parallel()
			const quota = 8_000_000
			u := newTenant(t, []*Server{Start(t, Etched, fmt.Sprint("--quota-backend-bytes=", quota))}, 1)
			require.ErrorIs(t, u.write("a", 0, size, 2*quota), rpctypes.ErrNoSpace)
			etcd := Start(t, Etcd)
			oracle := newTenant(t, []*Server{etcd}, 1)
			require.NoError(t, oracle.write("a", 0, size, u.puts*size))
			Eventually(t, "a file above the quota", func() bool {
				status, err := oracle.client.Status(soon(t), etcd.Client)
				return err == nil && status.DbSize >= quota
			})
		})
	}
}
