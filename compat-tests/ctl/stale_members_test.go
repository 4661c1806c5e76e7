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
		memberList := c.Must("member", "list")
		if list != "" {
			require.Equal(t, list, memberList, s.Name())
		}
		list = memberList
	}
	return list
}

func TestStaleMemberRowsDoNotAffectMigrationOrRollback(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd3516}, func(t *testing.T, kind harness.Kind) {
		members := staleCluster(t, "--snapshot-count=3").Members
		want := commonMemberList(t, members)
		for _, s := range members {
			s.Stop(t)
			s.Kind = harness.Etched
		}
		require.NotContains(t, etchedutlOutput(t, "recover", members[0].DataDir, members[1].DataDir), "learner")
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
			migrateBack(t, s, etcd35)
			s.Kind = kind
		}
		harness.RestartAll(t, members)
		require.Equal(t, want, commonMemberList(t, members))
	})
}

func TestNewMemberIgnoresStaleMemberRowsInSnapshot(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd3516}, func(t *testing.T, _ harness.Kind) {
		cluster := staleCluster(t, "--snapshot-count=3")
		// After a restart, etcd has no entries before its last snapshot.
		for _, s := range cluster.Members {
			s.Stop(t)
		}
		harness.RestartAll(t, cluster.Members)
		etchedMember := cluster.Prepare(t, harness.Etched)
		cluster.Grow(t, etchedMember, caseOn(t, cluster.Members[0]).Cluster)
		commonMemberList(t, []*harness.Server{etchedMember, cluster.Members[0], cluster.Members[1]})
		require.Contains(t, etchedMember.Log(), "received and saved database snapshot")
	})
}

// After the update, that release lists the learner as a voter, and so accepts a second one.
func TestConversionDoesNotPromoteLearnerWithUpdatedPeerURLs(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd3516}, func(t *testing.T, kind harness.Kind) {
		for _, count := range []string{"1", "1000"} {
			src := sourceOf(t, kind, "--snapshot-count="+count, "--strict-reconfig-check=false")
			for range 2 {
				added, err := src.Cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{"http://" + harness.FreePort(t)}, IsLearner: true})
				require.NoError(t, err)
				src.Must("member", "update", fmt.Sprintf("%x", added.Member.ID), "--peer-urls=http://"+harness.FreePort(t))
			}
			src.Server.Stop(t)
			etchedMember := etched(t, "--data-dir", src.Server.DataDir)
			etchedMember.Put("a", "1")
			require.Regexp(t, "(?s)true\n.*true\n", etchedMember.Must("member", "list"))
		}
	})
}

// The removal of the other member has the index and the term of a write that was never committed.
func TestEntriesOverwrittenByForceNewClusterAreIgnored(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd3516}, func(t *testing.T, kind harness.Kind) {
		src, snapshot := sourceOf(t, kind, "--election-timeout=5000"), filepath.Join(t.TempDir(), "snapshot")
		src.Put("a", "1")
		src.Must("snapshot", "save", snapshot)
		src.Must("member", "add", "absent", "--peer-urls=http://"+harness.FreePort(t))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := src.KV.Put(ctx, &pb.PutRequest{Key: []byte("uncommitted")})
		require.Error(t, err)
		src.Server.Kill()
		src.Server.RestartWith(t, "--force-new-cluster", "--election-timeout=1000")
		src.Server.Stop(t)
		rehearse(t, 0, snapshot, src.Server.DataDir)
		etched(t, "--data-dir", src.Server.DataDir).Put("a", "2")
	})
}
