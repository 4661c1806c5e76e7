package clusters

import (
	"fmt"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// etcd36 is the release before, which `run` builds too.
const etcd36 Kind = "etcd-3.6"

// With an empty directory an etcd 3.6 joins no cluster that is being downgraded: it wants one at 3.7 then, and this is at 3.6
// already. So the downgrade is cancelled first. The version rises again only when all members can be asked for theirs, which
// one that is away cannot.
func TestAMemberOfEtcd36TakesThePlaceOfAnotherAfterADowngrade(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			// The entry that says 3.7 would end an etcd 3.6, so the log has to begin behind it.
			cluster := StartCluster(t, []Kind{kind, kind, kind}, StableLeader,
				"--snapshot-count=50", "--snapshot-catchup-entries=5", "--strict-reconfig-check=false")
			members := cluster.Members
			first, gone := members[0], members[2]
			downgrade := func(action pb.DowngradeRequest_DowngradeAction) {
				t.Helper()
				request := &pb.DowngradeRequest{Action: action, Version: "3.6"}
				if _, err := pb.NewMaintenanceClient(first.Dial(t)).Downgrade(soon(t), request); err != nil {
					t.Fatal(err)
				}
			}
			stored(t, members, "3.7.0")
			downgrade(pb.DowngradeRequest_ENABLE)
			stored(t, members, "3.6.0")
			lead(t, members, first)
			number := id(t, gone)
			gone.Kill()
			downgrade(pb.DowngradeRequest_CANCEL)
			c := client(t, first)
			for key := range 100 {
				put(t, c, fmt.Sprint("k", key), "v")
			}
			next := added(t, cluster, first, etcd36)
			if _, err := c.MemberRemove(soon(t), number); err != nil {
				t.Fatal(err)
			}
			put(t, client(t, next), "by 3.6", "v")
			sameHash(t, append(slices.Clone(members[:2]), next))
		})
	}
}

// stored waits until each of these members says this version of its storage, which follows the cluster's.
func stored(t *testing.T, members []*Server, version string) {
	t.Helper()
	for _, s := range members {
		c := client(t, s)
		Within(t, 30*time.Second, version+" at "+s.Name(), func() bool {
			status, err := c.Status(soon(t), s.URL())
			return err == nil && status.StorageVersion == version
		})
	}
}
