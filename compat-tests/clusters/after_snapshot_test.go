package clusters

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// Hanging logs stand for a load under which the member does not catch up: it cannot get an entry of its own committed.
func TestAMemberRenewsLeasesAsSoonAsItHasInstalledASnapshot(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 0, StableLeader, "--snapshot-catchup-entries=5")
	first := dialServices(t, members[0])
	last := client(t, members[2])
	lease, err := last.Grant(soon(t), 600)
	require.NoError(t, err)
	reconnect := separate(t, relays, members[2], id(t, members[2]))
	for range 3 {
		for range 10 {
			succeeds(t, soon(t), first.Put, &pb.PutRequest{Key: []byte("k")})
		}
		// A leader keeps the entries that its store's file lacks. Hash writes them to that file.
		succeeds(t, soon(t), first.Hash, &pb.HashRequest{})
	}
	defer hang(t, members[0], "log")()
	defer hang(t, members[1], "log")()
	reconnect()
	awaitLine(t, members[2], "a leader sent a snapshot")
	Within(t, time.Minute, "a read from the snapshot", func() bool {
		response, err := last.Get(soon(t), "k", clientv3.WithSerializable())
		return err == nil && len(response.Kvs) == 1
	})
	_, err = last.KeepAliveOnce(soon(t), lease.ID)
	require.NoError(t, err)
}
