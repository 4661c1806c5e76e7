package clusters

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	. "etched.local/compat-tests/support/harness"
)

// The unit for systemd starts a server again unless it ends with this status.
func TestAMemberThatWasRemovedWhileItWasDownEndsWithStatusZeroAtEachStart(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, kinds []Kind) {
		members := StartCluster(t, kinds, StableLeader).Members
		first, third := members[0], members[2]
		gone := id(t, third)
		third.Stop(t)
		Within(t, 20*time.Second, "a removal", func() bool {
			_, err := client(t, first).MemberRemove(soon(t), gone)
			return err == nil
		})
		for range 2 {
			third.Begin(t)
			// etcd sometimes ends with 1: "listener failed", because it is stopping.
			if code := third.Ended(t); code != 0 && !third.Real() {
				t.Errorf("status %d\n%s", code, third.Log())
			}
		}
	})
}

// Its open files would still take writes, which no later start finds.
func TestAServerWhoseDirectoryIsGoneExits(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	server := Start(t, Etched)
	require.NoError(t, os.Rename(filepath.Join(server.DataDir, "member"), filepath.Join(server.DataDir, "moved")))
	Within(t, time.Minute, "its exit", func() bool { return !server.Alive() })
	require.Equal(t, 1, server.Ended(t))
	require.Contains(t, server.Log(), "was deleted, moved or hidden")
}

// `kubeadm reset` removes a member, and deletes its files while it runs. At the last node, it only deletes them.
func TestTheDirectoriesOfRunningMembersStayDeletedAfterARemoval(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, kinds []Kind) {
		// Otherwise etcd looks for old files after 30 s, and exits because their directory is gone.
		members := StartCluster(t, kinds, "--max-wals=0", "--max-snapshots=0").Members
		lead(t, members, members[0])
		c := client(t, members[0])
		lease, err := c.Grant(soon(t), 600)
		require.NoError(t, err)
		gone := id(t, members[2])
		Within(t, time.Minute, "a removal", func() bool {
			_, err := client(t, members[0]).MemberRemove(soon(t), gone)
			return err == nil || errors.Is(err, rpctypes.ErrMemberNotFound)
		})
		for _, member := range members {
			// kubeadm also tries more than once, because a file may just be written.
			Within(t, 20*time.Second, "a deletion", func() bool { return os.RemoveAll(filepath.Join(member.DataDir, "member")) == nil })
		}
		// Two seconds of the lease take longer than a round of the background jobs.
		secondsLeft := func() int64 {
			left, err := c.TimeToLive(soon(t), lease.ID)
			require.NoError(t, err)
			return left.TTL
		}
		atDeletion := secondsLeft()
		Within(t, time.Minute, "the passing of time", func() bool { return secondsLeft() < atDeletion-2 })
		for _, member := range members {
			require.NoDirExists(t, filepath.Join(member.DataDir, "member"))
		}
	})
}
