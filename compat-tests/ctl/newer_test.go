package ctl

import (
	"path/filepath"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// newer is the release of etcd after the one whose behaviour etched has.
const newer harness.Kind = "etcd-3.8"

// needsNewer leaves a test out where there is nothing to take over from that release.
func needsNewer(t *testing.T) {
	t.Helper()
	t.Parallel()
	if harness.Binary("etched") == harness.Binary("etcd") {
		t.Skip("on two oracles there is nothing to take over")
	}
	needs(t, newer)
}

func TestADirectoryOfASingleNewerEtcdIsTheSameForItAndForWhoTookItOver(t *testing.T) {
	needsNewer(t)
	for name, leave := range ends(newer) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			sameForBoth(t, newer, leave(t))
		})
	}
}

func TestASingleNewerEtcdGoesToEtchedAndToBothReleasesOfEtcd(t *testing.T) {
	needsNewer(t)
	from := sourceOf(t, newer)
	fill(from)
	settled(t, from)
	from.Server.Stop(t)
	data := from.Server.DataDir
	checked(t, data, "storage version 3.8", "etched can convert this directory", "db.etcd-3.8")
	before, hash := told(t, harness.Etched, data)
	back := goBack(t, data)
	for _, kind := range []harness.Kind{harness.Etcd, newer} {
		there, hashThere := told(t, kind, copied(t, back))
		if hash != hashThere {
			t.Errorf("%s: hash %d instead of %d", kind, hashThere, hash)
		}
		compare(t, before, there)
	}
}

func TestASnapshotOfANewerEtcdIsRestored(t *testing.T) {
	needsNewer(t)
	from := sourceOf(t, newer)
	fill(from)
	file, data := filepath.Join(t.TempDir(), "snapshot"), filepath.Join(t.TempDir(), "data")
	from.Must("snapshot", "save", file)
	if stdout, stderr, code := execute(t, "etchedutl", "snapshot", "restore", file, "--data-dir", data); code != 0 {
		t.Fatal(stdout, stderr)
	}
	want, err := from.Maintenance.HashKV(t.Context(), &pb.HashKVRequest{})
	if err != nil {
		t.Fatal(err)
	}
	served := harness.Start(t, harness.Etched, "--data-dir", data)
	hash, err := pb.NewMaintenanceClient(served.Dial(t)).HashKV(t.Context(), &pb.HashKVRequest{})
	if err != nil || hash.Hash != want.Hash {
		t.Errorf("%v, %v instead of %v", err, hash, want)
	}
}

func TestALargerClusterOfANewerEtcdIsTakenOverAfterADowngrade(t *testing.T) {
	needsNewer(t)
	c := &three{T: t, Cluster: harness.StartCluster(t, []harness.Kind{newer, newer, newer}, harness.StableLeader)}
	c.storage("3.8.0")
	from := caseOn(t, c.Members[0])
	Seed(from)
	before, _ := harness.State(t, c.Members[0])
	c.Members[2].Stop(t)
	checked(t, c.Members[2].DataDir, "its cluster has version 3.8.0", "run `ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl downgrade enable 3.7`")
	c.Members[2].Restart(t)

	from.Must("downgrade", "enable", "3.7")
	c.storage("3.7.0")
	for number, s := range c.Members {
		c.lead((number + 1) % len(c.Members))
		s.Stop(t)
		checked(t, s.DataDir, "etched can convert this directory")
		s.Kind = harness.Etched
		s.Restart(t)
	}
	for _, s := range c.Members {
		after, _ := harness.State(t, s)
		compare(t, before, after)
	}

	// A new member must not get the entry that once set version 3.8.
	c.lead(0)
	next, id := c.Prepare(t, harness.Etched), uint64(0)
	harness.Within(t, 20*time.Second, "the addition", func() bool {
		added, err := c.client(0).MemberAddAsLearner(c.soon(), []string{next.PeerURL()})
		if err == nil {
			id = added.Member.ID
		}
		return err == nil
	})
	// The learner exits if it asks a member that has not applied the addition yet.
	c.lead(0)
	c.Join(t, next)
	harness.Within(t, 20*time.Second, "the promotion", func() bool {
		_, err := c.client(0).MemberPromote(c.soon(), id)
		return err == nil
	})
	// It refuses most requests until it has applied its promotion.
	c.lead(0)
	want, _ := harness.State(t, c.Members[0])
	got, _ := harness.State(t, next)
	compare(t, want, got)
}
