// What a graceful stop waits for, and what it serves meanwhile.
package clusters

import (
	"io"
	"net"
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	. "etched.local/compat-tests/support/harness"
)

//test:timed
func TestLeaderShutdownDoesNotWaitForDeadTransferees(t *testing.T) {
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
	start := time.Now()
	last.Ended(t)
	require.Less(t, time.Since(start), 5*time.Second, "the request timeout is 11 s")
}

//test:timed
func TestLeaseRenewalsContinueWhileShutdownWaitsForClient(t *testing.T) {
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

// stopWithWaitingLock sends SIGTERM to the leader while a Lock call waits there, and returns when it has begun to stop.
func stopWithWaitingLock(t *testing.T, members []*Server, q *lockQueue) (stopping *Server, conn *grpc.ClientConn, acquired <-chan error) {
	stopping = leader(t, members)
	acquired, cancel := q.call(stopping, q.waiter)
	t.Cleanup(cancel)
	Eventually(t, "the waiter's key", func() bool { return q.version() == 1 })
	conn = stopping.Dial(t)
	_, err := pb.NewMaintenanceClient(conn).Status(soon(t), &pb.StatusRequest{})
	require.NoError(t, err)
	require.NoError(t, syscall.Kill(stopping.Pid(), syscall.SIGTERM))
	Eventually(t, "the signal", func() bool { return strings.Contains(stopping.Log(), "received signal") })
	return stopping, conn, acquired
}

// openJSONWatch starts an HTTP request that does not end. A stopping member accepts new gRPC calls only while it has one.
func openJSONWatch(t *testing.T, s *Server) {
	watch, err := http.Post("http://"+s.Client+"/v3/watch", "application/json",
		strings.NewReader(`{"create_request": {"key": "eA=="}}`))
	require.NoError(t, err)
	t.Cleanup(func() { watch.Body.Close() })
}

//test:timed
func TestShutdownRefusesNewCallsWhileALockIsPending(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			members := StartCluster(t, []Kind{kind, kind, kind}, StableLeader).Members
			q := newLockQueue(t, without(members, leader(t, members))[0], "lock")
			stopping, conn, acquired := stopWithWaitingLock(t, members, q)
			require.True(t, conn.WaitForStateChange(soon(t), connectivity.Ready), "the stop closes idle connections")
			require.Empty(t, acquired, "the Lock has ended before the member refused new calls")
			q.release()
			require.NoError(t, <-acquired)
			stopping.Ended(t)
		})
	}
}

//test:timed
func TestPendingLockSurvivesLeaderChangeDuringShutdown(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	for _, successor := range []string{"another member", "the stopping member"} {
		t.Run(successor, func(t *testing.T) {
			t.Parallel()
			members := StartCluster(t, threeEtched, StableLeader).Members
			first := leader(t, members)
			others, firstID := without(members, first), id(t, first)
			q := newLockQueue(t, others[0], "lock")
			stopping, conn, acquired := stopWithWaitingLock(t, members, q)
			require.True(t, conn.WaitForStateChange(soon(t), connectivity.Ready), "the stop closes idle connections")

			second := leader(t, others)
			target := firstID
			if successor == "another member" {
				target = id(t, without(others, second)[0])
			}
			_, err := client(t, second).MoveLeader(soon(t), target)
			require.NoError(t, err)
			q.release()
			require.NoError(t, <-acquired)
			stopping.Ended(t)
			status, err := client(t, second).Status(soon(t), second.URL())
			require.NoError(t, err)
			require.NotEqual(t, firstID, status.Leader, "the member has exited as the leader")
		})
	}
}

//test:timed
func TestShutdownWithHTTPRequestKeepsServingUntilPendingLockIsAcquired(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			members := StartCluster(t, []Kind{kind, kind, kind}, StableLeader).Members
			q := newLockQueue(t, without(members, leader(t, members))[0], "lock")
			openJSONWatch(t, leader(t, members))
			stopping, conn, acquired := stopWithWaitingLock(t, members, q)
			require.Never(t, func() bool {
				_, err := pb.NewKVClient(conn).Put(soon(t), &pb.PutRequest{Key: []byte("key")})
				return err != nil || len(acquired) > 0
			}, 500*time.Millisecond, 10*time.Millisecond, "a write has failed, or the Lock has ended")
			q.release()
			require.NoError(t, <-acquired)
			stopping.Ended(t)
			require.EqualValues(t, 1, q.version(), "the winner keeps its key")
		})
	}
}

//test:timed
func TestProbesFailWhileShutdownWaitsForALock(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader).Members
	q := newLockQueue(t, without(members, leader(t, members))[0], "lock")
	openJSONWatch(t, leader(t, members))
	stopping, conn, acquired := stopWithWaitingLock(t, members, q)
	Eventually(t, "a failed readiness probe", func() bool { return strings.Contains(httpBody(stopping, "/readyz"), "server stopped") })
	require.Contains(t, httpBody(stopping, "/health"), `"health":"false"`)
	require.Equal(t, "ok\n", httpBody(stopping, "/livez"))
	health, err := healthpb.NewHealthClient(conn).Check(soon(t), &healthpb.HealthCheckRequest{})
	require.NoError(t, err)
	require.Equal(t, healthpb.HealthCheckResponse_NOT_SERVING, health.Status)
	q.release()
	require.NoError(t, <-acquired)
	stopping.Ended(t)
}

//test:timed
func TestLockRequestedDuringShutdownIsAcquired(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader).Members
	other := without(members, leader(t, members))[0]
	early := newLockQueue(t, other, "early-lock")
	late := newLockQueue(t, other, "late-lock")
	openJSONWatch(t, leader(t, members))
	stopping, conn, earlyAcquired := stopWithWaitingLock(t, members, early)
	Eventually(t, "a new leader", func() bool {
		status, err := pb.NewMaintenanceClient(conn).Status(soon(t), &pb.StatusRequest{})
		require.NoError(t, err)
		return status.Leader != 0 && status.Leader != status.Header.MemberId
	})
	lateAcquired, cancel := late.wait(stopping)
	defer cancel()

	early.release()
	require.NoError(t, <-earlyAcquired)
	require.True(t, conn.WaitForStateChange(soon(t), connectivity.Ready), "the stop closes idle connections")
	require.Never(t, func() bool { return len(lateAcquired) > 0 }, 500*time.Millisecond, 10*time.Millisecond, "the Lock has ended")
	late.release()
	require.NoError(t, <-lateAcquired)
	stopping.Ended(t)
}

func TestShutdownDoesNotFailKeepAliveOnce(t *testing.T) {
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
		return strings.Contains(httpBody(members[1], "/metrics"),
			`grpc_server_started_total{grpc_method="LeaseKeepAlive",grpc_service="etcdserverpb.Lease",grpc_type="bidi_stream"} 1`)
	})
	c.SetEndpoints(members[0].Client, members[1].Client)
	members[1].Stop(t)
	require.NoError(t, <-renewed)
}
