package kube

// An apiserver on etcd 3.5, with kubeadm's flags for that release, and with TLS.

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

const (
	etcd35 harness.Kind = "etcd-3.5"
	// longMoves is set by the stage `versions`.
	longMoves = "$ETCHED_LONG_MOVES"
)

// hasVersion35 reads the log of a member of etcd.
var hasVersion35 = regexp.MustCompile(`enabled capabilities for version.*"3\.5"`).MatchString

func onEtcd35(t *testing.T, release harness.Kind, options Options, body func(c *Case)) {
	t.Helper()
	harness.NeedsEtched(t)
	harness.Needs(t, string(release))
	options.Secured, options.Flags = true, []string{"--request-timeout=10s"}
	options.StoreFlags = append(options.StoreFlags, "--experimental-initial-corrupt-check=true", "--snapshot-count=10000")
	t.Parallel()
	onEach(t, []harness.Kind{release}, body, func(t *testing.T, kind harness.Kind) *Cluster { return start(t, kind, options) })
}

//test:long
func TestApiserverSurvivesEtcd35MigrationAndRollback(t *testing.T) {
	moveInAndBack(t, etcd35, 3)
}

func TestApiserverSurvivesMigrationOfGrownEtcd3516Cluster(t *testing.T) {
	moveInAndBack(t, "etcd-3.5.16", 1)
}

// moveInAndBack begins with so many founders. The cluster grows to three members as kubeadm grows it.
func moveInAndBack(t *testing.T, release harness.Kind, founders int) {
	harness.Needs(t, longMoves)
	authority := harness.NewAuthority(t)
	peer := authority.Sign(t, "peer")
	flags := []string{"--peer-cert-file=" + peer.CertFile, "--peer-key-file=" + peer.KeyFile,
		"--peer-trusted-ca-file=" + authority.File, "--peer-client-cert-auth"}
	onEtcd35(t, release, Options{Members: founders, StoreFlags: flags}, func(c *Case) {
		client := c.StoreClient()
		for len(c.Members) < 3 {
			c.peers.Grow(c, c.peers.Prepare(c, release), pb.NewClusterClient(client.ActiveConnection()))
			c.Members = c.peers.Members
		}
		listed := func() string { return fmt.Sprint(need(client.MemberList(c.Context())).Members) }
		members := listed()
		for _, s := range c.Members {
			c.Eventually("the cluster has its version", func() bool { return hasVersion35(s.Log()) })
			s.SetEnv("ETCHED_FEATURE_GATES=HoldClusterVersion=true")
		}
		version := c.List(c.ConfigMaps()).Metadata.ResourceVersion
		w := c.StartWriters()
		witness := c.StartWitness(c.Apiserver(), version)
		c.AwaitWrites(w, writesBetweenKills)
		for _, number := range []int{2, 1, 0, 0, 2, 1} {
			s := c.Members[number]
			s.Stop(c)
			if s.Kind == release {
				s.Kind = harness.Etched
			} else {
				harness.RunTool(c, "etchedutl", "migrate", "--to", string(etcd35), "--in-place", "--data-dir", s.DataDir)
				s.Kind = release
			}
			s.Restart(c)
			c.AwaitWrites(w, writesBetweenKills)
			c.ExpectEqualHashes()
			require.Equal(c, members, listed())
		}
		w.stop()
		c.ExpectAcknowledged(w)
		c.Must(http.StatusCreated, http.MethodPost, c.ConfigMaps(), configMap("last", "1"))
		c.ExpectWitnessed(witness, w)
		require.Zero(c, witness.relists, "the watch has lost its version")
		c.Logf("%d writes acknowledged, %d events watched", w.acknowledged(), witness.seen())
		c.ForgiveComplaints() // its member was gone twice
	})
}

// `cargo xtask bugs rehearsal` runs this test with a bug in apply.
func TestRehearsalOfApiserverLogOnEtcd35FindsNoDifference(t *testing.T) {
	if _, reproduceBug := os.LookupEnv("KNOWN_BUG"); !reproduceBug {
		harness.Needs(t, longMoves)
	}
	onEtcd35(t, etcd35, Options{}, func(c *Case) {
		client := c.StoreClient()
		snapshot := need(os.Create(filepath.Join(c.TempDir(), "snapshot")))
		need(snapshot.ReadFrom(need(client.Snapshot(c.Context()))))
		require.NoError(c, snapshot.Close())
		w := c.StartWriters()
		c.AwaitWrites(w, writesBetweenKills)
		need(client.Compact(c.Context(), need(client.Get(c.Context(), "any")).Header.Revision))
		c.AwaitWrites(w, writesBetweenKills)
		w.stop()
		// An Event has a lease.
		c.Must(http.StatusCreated, http.MethodPost, c.Path("v1", "events"),
			Object{"metadata": Object{"name": "leased"}, "involvedObject": Object{"namespace": c.Namespace}})
		c.Must(http.StatusOK, http.MethodDelete, c.ConfigMaps(ownName(0)), nil)
		c.Apiserver().Kill()
		c.Store.Stop(c)
		report := harness.RunTool(c, "etchedutl", "migrate", "--rehearse", snapshot.Name(), "--data-dir", c.Store.DataDir)
		require.Regexp(c, `(?s)Result: equal.*compaction \d.*lease \d.*transaction \d\d`, report)
		c.Log(report)
		c.ForgiveComplaints() // the compaction was not the apiserver's
	})
}
