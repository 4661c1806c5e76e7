// What a graceful stop waits for, and what it serves meanwhile.
package clusters

import (
	"io"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/connectivity"

	. "etched.local/compat-tests/support/harness"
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

//test:timed
func TestRenewalsGoOnWhileAStopWaitsForASlowClient(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s := StartCluster(t, []Kind{Etched}, StableLeader).Members[0]
	slow, err := net.Dial("tcp", s.Client)
	require.NoError(t, err)
	defer slow.Close()
	_, err = io.WriteString(slow, "POST /v3/kv/put HTTP/1.1\r\nHost: etcd\r\nContent-Length: 100\r\n\r\n{")
	require.NoError(t, err)
	c := client(t, s)
	lease, err := c.Grant(soon(t), 600)
	require.NoError(t, err)
	stream, err := pb.NewLeaseClient(c.ActiveConnection()).LeaseKeepAlive(t.Context())
	require.NoError(t, err)
	renew := func() {
		require.NoError(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(lease.ID)}))
		_, err := stream.Recv()
		require.NoError(t, err)
	}
	renew()

	require.NoError(t, syscall.Kill(s.Pid(), syscall.SIGTERM))
	for ticks, n := time.Tick(100*time.Millisecond), 0; n < 15; n++ {
		<-ticks
		renew()
	}
	slow.Close()
	_, err = stream.Recv()
	require.ErrorContains(t, err, "server stopped", "the stream alone must not hold the stop until its timeout")
	s.Ended(t)
}

//test:timed
func TestALockThatWaitsAtAStoppingMemberGetsItsTurn(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader).Members
	stopping := leader(t, members)
	q := newLockQueue(t, without(members, stopping)[0], "lock")
	won, cancel := q.wait(stopping)
	defer cancel()
	idle := stopping.Dial(t)
	_, err := pb.NewMaintenanceClient(idle).Status(soon(t), &pb.StatusRequest{})
	require.NoError(t, err)

	require.NoError(t, syscall.Kill(stopping.Pid(), syscall.SIGTERM))
	require.True(t, idle.WaitForStateChange(soon(t), connectivity.Ready), "the stop closes idle connections")
	require.Never(t, func() bool { return len(won) > 0 }, 500*time.Millisecond, 10*time.Millisecond, "the Lock has ended")
	q.release()
	require.NoError(t, <-won)
	stopping.Ended(t)
	require.EqualValues(t, 1, q.version(), "the winner keeps its key")
}

func TestAStopFailsNoSingleRenewalOfAGoClient(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, _ := behindRelays(t, threeEtched, 300*time.Millisecond, StableLeader)
	c := client(t, members[1])
	lease, err := c.Grant(soon(t), 600)
	require.NoError(t, err)
	renewed := make(chan error, 1)
	go func() {
		_, err := c.KeepAliveOnce(soon(t), lease.ID)
		renewed <- err
	}()
	Eventually(t, "a stream", func() bool {
		return strings.Contains(page(members[1], "/metrics"),
			`grpc_server_started_total{grpc_method="LeaseKeepAlive",grpc_service="etcdserverpb.Lease",grpc_type="bidi_stream"} 1`)
	})
	c.SetEndpoints(members[0].Client, members[1].Client)
	members[1].Stop(t)
	require.NoError(t, <-renewed)
}
