package clusters

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// Hanging logs stand for a load under which the member does not catch up: it cannot get an entry of its own committed.
func TestMemberRenewsLeasesRightAfterSnapshotInstall(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 300*time.Millisecond, StableLeader, "--snapshot-catchup-entries=5")
	first := dialServices(t, members[0])
	last := client(t, members[2])
	lease, err := last.Grant(soon(t), 600)
	require.NoError(t, err)
	reconnect := partition(t, relays, members[2], id(t, members[2]))
	for range 3 {
		for range 10 {
			mustCall(t, soon(t), first.Put, &pb.PutRequest{Key: []byte("k")})
		}
		// A leader keeps the entries that its store's file lacks. Hash writes them to that file.
		mustCall(t, soon(t), first.Hash, &pb.HashRequest{})
	}
	defer hang(t, members[0], "log")()
	defer hang(t, members[1], "log")()
	reconnect()
	awaitLine(t, members[2], "a leader sent a snapshot")
	// Go's client gives up its watches and renewals after this error, so the restart must not cause it.
	plain := dialServices(t, members[2])
	Within(t, time.Minute, "a read from the snapshot", func() bool {
		request := &pb.RangeRequest{Key: []byte("k"), Serializable: true}
		response, err := plain.Range(clientv3.WithRequireLeader(soon(t)), request)
		require.NotErrorIs(t, err, rpctypes.ErrGRPCNoLeader)
		return err == nil && len(response.Kvs) == 1
	})
	_, err = last.KeepAliveOnce(soon(t), lease.ID)
	require.NoError(t, err)
}
