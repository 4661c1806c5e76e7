package ctl

// etcd up to 3.5.19 never updates the row of a member in its database.

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

const etcd3516 harness.Kind = "etcd-3.5.16"

// staleCluster has two voters. The row of the second one calls it a learner, and has a former peer URL and no name.
func staleCluster(t *testing.T, flags ...string) *harness.Cluster {
	t.Helper()
	cluster := harness.StartCluster(t, []harness.Kind{etcd3516}, append(flags, "--strict-reconfig-check=false")...)
	awaitClusterVersion(t, cluster.Members, etcd35)
	first, second := caseOn(t, cluster.Members[0]), cluster.Prepare(t, etcd3516)
	id := fmt.Sprintf("%x", cluster.Grow(t, second, first.Cluster))
	second.SetPeer(harness.FreePort(t))
	first.Must("member", "update", id, "--peer-urls="+second.PeerURL())
	second.Kill()
	second.Restart(t)
	commonMemberList(t, cluster.Members)
	require.Contains(t, harness.Rows(t, first.Server)["members"][id], `"isLearner":true`)
	return cluster
}

// commonMemberList writes at each member, and returns the list that all have.
func commonMemberList(t *testing.T, members []*harness.Server) (list string) {
	t.Helper()
	for _, s := range members {
		c := caseOn(t, s)
		harness.Within(t, time.Minute, "a write at "+s.Name(), func() bool {
			ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
			defer cancel()
			_, err := c.KV.Put(ctx, &pb.PutRequest{Key: []byte("k")})
			return err == nil
		})
		own := c.Must("member", "list")
		if list != "" {
			require.Equal(t, list, own, s.Name())
		}
		list = own
	}
	return list
}

func TestStaleMemberRowsDoNotAffectMigrationOrRollback(t *testing.T) {
	eachRelease(t, []harness.Kind{etcd3516}, func(t *testing.T, kind harness.Kind) {
		members := staleCluster(t, "--snapshot-count=3").Members
		want := commonMemberList(t, members)
		for _, s := range members {
			s.Stop(t)
			s.Kind = harness.Etched
		}
		require.NotContains(t, etchedutlSays(t, "recover", members[0].DataDir, members[1].DataDir), "learner")
		// The first member has its members only in the log, and the second one in a v2 store.
		files, _ := filepath.Glob(members[0].DataDir + "/member/snap/*.snap")
		require.NotEmpty(t, files)
		for _, file := range files {
			require.NoError(t, os.Remove(file))
		}
		harness.RestartAll(t, members)
		require.Equal(t, want, commonMemberList(t, members))
		for _, s := range members {
			s.Kill()
			handBack(t, s, etcd35)
			s.Kind = kind
		}
		harness.RestartAll(t, members)
		require.Equal(t, want, commonMemberList(t, members))
	})
}

func TestSnapshotWithStaleMemberRowsYieldsLeaderMembership(t *testing.T) {
	eachRelease(t, []harness.Kind{etcd3516}, func(t *testing.T, _ harness.Kind) {
		cluster := staleCluster(t, "--snapshot-count=3")
		// After a restart, etcd has no entries before its last snapshot.
		for _, s := range cluster.Members {
			s.Stop(t)
		}
		harness.RestartAll(t, cluster.Members)
		own := cluster.Prepare(t, harness.Etched)
		cluster.Grow(t, own, caseOn(t, cluster.Members[0]).Cluster)
		commonMemberList(t, []*harness.Server{own, cluster.Members[0], cluster.Members[1]})
		require.Contains(t, own.Log(), "received and saved database snapshot")
	})
}

// After the update, that release lists the learner as a voter, and so accepts a second one.
func TestConversionDoesNotPromoteLearnerWithUpdatedPeerURLs(t *testing.T) {
	eachRelease(t, []harness.Kind{etcd3516}, func(t *testing.T, kind harness.Kind) {
		for _, count := range []string{"1", "1000"} {
			from := sourceOf(t, kind, "--snapshot-count="+count, "--strict-reconfig-check=false")
			for range 2 {
				added, err := from.Cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{"http://" + harness.FreePort(t)}, IsLearner: true})
				require.NoError(t, err)
				from.Must("member", "update", fmt.Sprintf("%x", added.Member.ID), "--peer-urls=http://"+harness.FreePort(t))
			}
			from.Server.Stop(t)
			own := etched(t, "--data-dir", from.Server.DataDir)
			own.Put("a", "1")
			require.Regexp(t, "(?s)true\n.*true\n", own.Must("member", "list"))
		}
	})
}

// The removal of the other member has the index and the term of a write that was never committed.
func TestEntriesOverwrittenByForceNewClusterAreIgnored(t *testing.T) {
	eachRelease(t, []harness.Kind{etcd3516}, func(t *testing.T, kind harness.Kind) {
		from, snapshot := sourceOf(t, kind, "--election-timeout=5000"), filepath.Join(t.TempDir(), "snapshot")
		from.Put("a", "1")
		from.Must("snapshot", "save", snapshot)
		from.Must("member", "add", "absent", "--peer-urls=http://"+harness.FreePort(t))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := from.KV.Put(ctx, &pb.PutRequest{Key: []byte("uncommitted")})
		require.Error(t, err)
		from.Server.Kill()
		from.Server.RestartWith(t, "--force-new-cluster", "--election-timeout=1000")
		from.Server.Stop(t)
		rehearsed(t, 0, snapshot, from.Server.DataDir)
		etched(t, "--data-dir", from.Server.DataDir).Put("a", "2")
	})
}
