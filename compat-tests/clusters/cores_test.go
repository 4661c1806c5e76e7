package clusters

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// The pulse of a further thread rests while no lease is near its end.
//
//test:timed
func TestLeaseSurvivesRenewalStalledOnSecondaryNetworkThread(t *testing.T) {
	t.Parallel()
	server := StartOnCores(t, 64)
	var leases pb.LeaseClient
	// The last of these connections is not on the first thread, which has more than its share by then.
	for range 12 {
		leases = pb.NewLeaseClient(server.Dial(t))
		_, err := leases.LeaseLeases(soon(t), &pb.LeaseLeasesRequest{})
		require.NoError(t, err)
	}
	extraThreads := []string{}
	for number := 1; number < 12; number++ {
		extraThreads = append(extraThreads, fmt.Sprint("network-", number))
	}
	renewals, err := leases.LeaseKeepAlive(t.Context())
	require.NoError(t, err)
	lease, err := leases.LeaseGrant(soon(t), &pb.LeaseGrantRequest{TTL: leaseSeconds})
	require.NoError(t, err)
	resume := hang(t, server, extraThreads...)
	require.NoError(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: lease.ID}))
	// This is the slow disk. It takes longer than the lease lasts.
	time.Sleep((leaseSeconds + 2) * time.Second)
	resume()
	response, err := renewals.Recv()
	require.NoError(t, err)
	require.EqualValues(t, leaseSeconds, response.TTL)
	Within(t, time.Minute, "the lease expires without renewals", func() bool {
		remaining, err := leases.LeaseLeases(soon(t), &pb.LeaseLeasesRequest{})
		return err == nil && len(remaining.Leases) == 0
	})
}
