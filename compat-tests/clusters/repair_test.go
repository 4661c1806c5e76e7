package clusters

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

const autoJoin = "--feature-gates=AutoJoin=true"

var threeEtched = []Kind{Etched, Etched, Etched}

func storeOf(s *Server) string { return filepath.Join(s.DataDir, "member", "snap", "db") }

func logOf(s *Server) string { return filepath.Join(s.DataDir, "member", "wal") }

func lastSegment(t *testing.T, s *Server) string {
	t.Helper()
	segments, err := filepath.Glob(filepath.Join(logOf(s), "*.wal"))
	require.NoError(t, err)
	return segments[len(segments)-1]
}

func setAside(t *testing.T, s *Server) []string {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(s.DataDir, "member", "*", "*.damaged-*"))
	require.NoError(t, err)
	return files
}

func httpBody(s *Server, path string) string {
	response, err := (&http.Client{Timeout: 5 * time.Second}).Get(s.URL() + path)
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close()
	text, _ := io.ReadAll(response.Body)
	return string(text)
}

// awaitVoter waits until a member serves as a voter after so many repairs of this kind.
func awaitVoter(t *testing.T, s *Server, kind string, repairs int) {
	t.Helper()
	defer func(start time.Time) { t.Logf("%s %d: it votes after %v", kind, repairs, time.Since(start)) }(time.Now())
	WithinSlowly(t, 90*time.Second, "a repaired voter", func() bool {
		require.True(t, s.Alive(), "it has ended")
		return strings.Contains(httpBody(s, "/metrics"), fmt.Sprintf("etched_repairs_total{kind=%q} %d\n", kind, repairs)) &&
			httpBody(s, "/readyz") == "ok\n"
	})
}

// fillStore writes as many MiB of random values as ETCHED_REPAIR_MB says, to measure the repair of a large store.
func fillStore(t *testing.T, s *Server) {
	t.Helper()
	megabytes, _ := strconv.Atoi(os.Getenv("ETCHED_REPAIR_MB"))
	c, value := client(t, s), make([]byte, 8<<10)
	for batch := range megabytes {
		var puts []clientv3.Op
		for key := range 128 {
			_, _ = rand.Read(value)
			puts = append(puts, clientv3.OpPut(fmt.Sprint("large/", batch, "/", key), string(value)))
		}
		_, err := c.Txn(soon(t)).Then(puts...).Commit()
		require.NoError(t, err)
	}
}

func awaitLine(t *testing.T, s *Server, text string) {
	t.Helper()
	Within(t, time.Minute, text, func() bool { return strings.Contains(s.Log(), text) })
}

func TestCorruptStoreIsSelfRepairedAtMostFiveTimes(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, "--peer-auto-tls").Members
	victim := members[0]
	originalID, older := id(t, victim), filepath.Join(t.TempDir(), "db")
	fillStore(t, victim)
	put(t, client(t, victim), "marked", "a-value-to-find")
	w := startWriters(t, members[1:], "during")
	for number, damage := range []func(){
		func() { FlipBitsAt(t, storeOf(victim), "a-value-to-find") },
		func() { require.NoError(t, os.Truncate(storeOf(victim), 152)) }, // within its header
		func() { require.NoError(t, os.WriteFile(storeOf(victim), bytes.Repeat([]byte("x"), 1<<16), 0o600)) },
		func() { require.NoError(t, os.Rename(storeOf(victim), older)) },
		func() { require.NoError(t, os.Truncate(storeOf(victim), 0)) },
	} {
		victim.Stop(t)
		damage()
		victim.Launch(t)
		awaitVoter(t, victim, "store", number+1)
		require.Equal(t, originalID, id(t, victim))
		get(t, client(t, victim), "marked", "a-value-to-find")
	}
	w.expectOnce(t, victim, "during")
	require.Empty(t, w.errors)
	sameHash(t, members)
	require.Len(t, setAside(t, victim), 2)

	victim.Stop(t)
	require.NoError(t, os.Truncate(storeOf(victim), 5000))
	require.Contains(t, victim.Refused(t), "was repaired 5 times within a day")
}

func TestLeaderSelfRepairsCorruptReadWithoutRestart(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched).Members
	victim := members[0]
	// More than the cache holds.
	value, c := make([]byte, 1<<20), client(t, victim)
	_, _ = rand.Read(value)
	copy(value, "a-value-to-find")
	const keys = 40
	for key := range keys {
		_, err := c.Put(soon(t), fmt.Sprint(key), string(value))
		require.NoError(t, err)
	}
	victim.Stop(t)
	victim.Restart(t)
	lead(t, members, victim)
	w := startWriters(t, members[1:], "during")
	FlipBitsAt(t, storeOf(victim), "a-value-to-find")
	key := 0
	Within(t, time.Minute, "a read of the damage", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		key++
		if response, err := c.Get(ctx, fmt.Sprint(key%keys)); err == nil {
			require.True(t, bytes.Equal(value, response.Kvs[0].Value))
		}
		return strings.Contains(victim.Log(), "repairs itself")
	})
	awaitVoter(t, victim, "store", 1)
	w.expectOnce(t, victim, "during")
	require.Empty(t, w.errors)
}

func TestMemberWithForgottenPromisesInWALRejoinsWithNewID(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, autoJoin).Members
	victim, older := members[0], t.TempDir()
	fillStore(t, victim)
	w := startWriters(t, members[1:], "during")
	for _, tc := range []struct {
		damage  func()
		repairs int
	}{
		{func() { require.NoError(t, os.RemoveAll(logOf(victim))) }, 1},
		{func() {
			victim.Restart(t)
			put(t, client(t, victim), "a-key-to-find", "v")
			w.await(t)
			awaitProgressKnown(t, victim, members[1])
			victim.Stop(t)
			FlipBitsAt(t, lastSegment(t, victim), "a-key-to-find")
		}, 2},
		{func() { require.NoError(t, os.RemoveAll(victim.DataDir)) }, 1},
		{func() {
			require.NoError(t, os.CopyFS(older, os.DirFS(victim.DataDir)))
			victim.Restart(t)
			awaitProgressKnown(t, victim, members[1])
			victim.Stop(t)
			// No leader is left that has its acknowledgements.
			lead(t, members[1:], members[1])
			lead(t, members[1:], members[2])
			require.NoError(t, os.RemoveAll(victim.DataDir))
			require.NoError(t, os.CopyFS(victim.DataDir, os.DirFS(older)))
			// An older copy may be the first step of a rollback, so the member waits until the operator empties it.
			victim.Launch(t)
			requireStandby(t, victim, "lost-entries")
			loseData(t, victim)
		}, 1},
	} {
		before := id(t, victim)
		victim.Stop(t)
		tc.damage()
		victim.Launch(t)
		awaitVoter(t, victim, "member", tc.repairs)
		require.NotEqual(t, before, id(t, victim))
	}
	w.expectOnce(t, victim, "during")
	require.Empty(t, w.errors)
	list, err := client(t, victim).MemberList(soon(t))
	require.NoError(t, err)
	require.Len(t, list.Members, 3)
	sameHash(t, members)
}

// awaitProgressKnown waits until another member knows that this one has applied a new entry.
func awaitProgressKnown(t *testing.T, s, other *Server) {
	t.Helper()
	put(t, client(t, s), "known", "v")
	status, err := client(t, s).Status(soon(t), s.Client)
	require.NoError(t, err)
	Within(t, time.Minute, "a comparison", func() bool {
		var peerState struct {
			Running struct{ Applied map[uint64]uint64 }
		}
		response, err := http.Post(other.PeerURL()+"/etched/status", "", strings.NewReader(`{"confirm":false}`))
		require.NoError(t, err)
		defer response.Body.Close()
		require.NoError(t, json.NewDecoder(response.Body).Decode(&peerState))
		return peerState.Running.Applied[status.Header.MemberId] >= status.RaftAppliedIndex
	})
}

func TestCorruptWALWithoutAutoJoinExitsWithRepairCommands(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader).Members
	victim := members[0]
	originalID := id(t, victim)
	Eventually(t, "the file with the members", func() bool {
		_, err := os.Stat(filepath.Join(victim.DataDir, "member", "peers"))
		return err == nil
	})
	put(t, client(t, victim), "a-key-to-find", "v")
	put(t, client(t, victim), "later", "v")
	victim.Stop(t)
	FlipBitsAt(t, lastSegment(t, victim), "a-key-to-find")
	log := victim.Refused(t)
	require.Contains(t, log, fmt.Sprintf("ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member remove %x, "+
		"ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member add m0 --peer-urls %s",
		originalID, victim.PeerURL()))
	require.Contains(t, log, "AutoJoin=true")
	require.Contains(t, victim.Refused(t, autoJoin), "No other member can repair this one")
	require.Empty(t, setAside(t, victim))
}

func TestCorruptMemberAmongEtcdPeersExitsWithAdvice(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	victim := StartCluster(t, []Kind{Etched, Etcd, Etcd}, StableLeader).Members[0]
	victim.Stop(t)
	require.NoError(t, os.Truncate(storeOf(victim), 5000))
	log := victim.Refused(t)
	require.Contains(t, log, "they run etcd")
	require.Contains(t, log, "etcdctl member remove")
}

func TestCorruptSingleServerReportsFileAndRestoreCommands(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s := Start(t, Etched)
	put(t, client(t, s), "key", "v")
	s.Stop(t)
	require.NoError(t, os.Truncate(storeOf(s), 5000))
	log := s.Refused(t)
	for _, text := range []string{storeOf(s), "etchedutl snapshot restore", "etchedutl backup restore"} {
		require.Contains(t, log, text)
	}
}

func TestCorruptStoreAndLostWALAreRepairedOnceHealthyMemberStarts(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := setup{joins: true}.start(t, 3).Members
	killAll(members...)
	truncateStore(t, members[0])
	loseData(t, members[1])
	launchAll(t, members[:2]...)
	for _, s := range members[:2] {
		requireStandby(t, s, "etchedutl recover")
	}
	require.Contains(t, members[0].Log(), "an intact WAL of term")
	require.NoDirExists(t, logOf(members[1]))

	members[2].Launch(t)
	awaitVoter(t, members[0], "store", 1)
	awaitVoter(t, members[1], "member", 1)
	requireAllServe(t, "first", members...)
}

func TestDuplicateProcessAndForeignMemberReplaceNoMember(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := StartCluster(t, threeEtched, autoJoin)
	members := cluster.Members
	before := id(t, members[0])
	startImpostor := func(flags ...string) *Server {
		s := cluster.Prepare(t, Etched)
		s.Launch(t, append(flags, "--initial-cluster="+cluster.Initial()+",m3="+s.PeerURL())...)
		return s
	}
	twin := cluster.Prepare(t, Etched)
	twin.Launch(t, "--name=m0", "--initial-advertise-peer-urls="+members[0].PeerURL(), "--initial-cluster="+cluster.Initial())
	foreign := startImpostor("--initial-cluster-token=other")
	awaitLine(t, foreign, "--initial-cluster-token differs")
	foreign.Kill()
	awaitLine(t, twin, "another process answers at")
	list, err := client(t, members[1]).MemberList(soon(t))
	require.NoError(t, err)
	require.Len(t, list.Members, 3)
	require.Equal(t, before, id(t, members[0]))
}

func TestAutoJoinGrowsClusterFromThreeToFive(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := StartCluster(t, threeEtched, autoJoin)
	w := startWriters(t, cluster.Members, "during")
	for range 2 {
		cluster.Members = append(cluster.Members, cluster.Prepare(t, Etched))
	}
	for _, s := range cluster.Members[3:] {
		s.Launch(t, "--initial-cluster="+cluster.Initial())
	}
	for _, s := range cluster.Members[3:] {
		awaitVoter(t, s, "member", 0)
	}
	w.expectOnce(t, cluster.Members[4], "during")
	require.Empty(t, w.errors)
	sameHash(t, cluster.Members)
}

func TestRemovedFirstMemberRejoinsWithAlwaysJoinAndIsAudited(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, autoJoin, "--audit-log-outputs=stderr").Members
	victim := members[0]
	before := id(t, victim)
	victim.Stop(t)
	Within(t, time.Minute, "the removal", func() bool {
		_, err := client(t, members[1]).MemberRemove(soon(t), before)
		return err == nil
	})
	require.NoError(t, os.RemoveAll(victim.DataDir))
	victim.Launch(t, autoJoin+",AlwaysJoin=true")
	awaitVoter(t, victim, "member", 0)
	require.NotEqual(t, before, id(t, victim))
	for _, call := range []string{`"call":"MemberAdd"`, `"call":"MemberPromote"`} {
		Eventually(t, call, func() bool { return strings.Contains(members[1].Log()+members[2].Log(), call) })
	}
}

// restoredFrom makes a cluster whose members are restored from snapshots of stores with these keys.
func restoredFrom(t *testing.T, keys ...[]string) *Cluster {
	t.Helper()
	cluster := PrepareCluster(t, threeEtched)
	for number, s := range cluster.Members {
		source, file := Start(t, Etched), filepath.Join(t.TempDir(), "snapshot.db")
		c := client(t, source)
		for _, key := range keys[number] {
			put(t, c, key, "v")
		}
		require.NoError(t, os.WriteFile(file, Database(t, source), 0o600))
		source.Kill()
		RunTool(t, "etchedutl", "snapshot", "restore", file, "--skip-hash-check", "--name", s.Name(), "--data-dir", s.DataDir,
			"--initial-cluster", cluster.Initial(), "--initial-advertise-peer-urls", s.PeerURL())
	}
	return cluster
}

func TestMemberDivergingFromQuorumWaitsUntilStoreIsDeleted(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	// The revision is the same, so only the hash of the whole store shows the difference.
	cluster := restoredFrom(t, []string{"a", "b"}, []string{"a", "b"}, []string{"a", "c"})
	divergent := cluster.Members[2]
	cluster.BeginWithout(t, divergent)
	divergent.Launch(t, "--initial-cluster="+cluster.Initial())
	awaitLine(t, divergent, standbyLine)
	requireStandby(t, divergent, "differ from those of a quorum", storeOf(divergent), "etchedutl recover")
	divergent.Kill()
	divergent.Launch(t)
	requireStandby(t, divergent, "differ from those of a quorum")

	divergent.Kill()
	require.NoError(t, os.Remove(storeOf(divergent)))
	divergent.Launch(t)
	awaitVoter(t, divergent, "store", 1)
	get(t, client(t, divergent), "b", "v")
	sameHash(t, cluster.Members)
	require.Empty(t, alarms(t, divergent))
}

func TestMemberRestoredAtOtherRevisionKeepsItsData(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	for name, others := range map[string][]string{"empty": nil, "newer": {"a", "b"}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster := restoredFrom(t, []string{"key"}, others, others)
			divergent := cluster.Members[0]
			cluster.BeginWithout(t, divergent)
			divergent.Launch(t, "--initial-cluster="+cluster.Initial())
			requireStandby(t, divergent, "another history")
			setKey(t, cluster.Members[1], "of the others")
			requireRecoverableValue(t, divergent, "v")
		})
	}
}

func TestDivergenceWithoutMajorityRaisesCorruptAlarm(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := restoredFrom(t, []string{"a"}, []string{"b"}, []string{"c"})
	cluster.Begin(t)
	accused(t, cluster.Members, 0)
	for _, s := range cluster.Members {
		require.NotContains(t, s.Log(), "repairs itself")
	}

	// A copy of either side would be one more vote for it.
	victim := cluster.Members[2]
	victim.Stop(t)
	require.NoError(t, os.Truncate(storeOf(victim), 5000))
	victim.Launch(t)
	awaitLine(t, victim, "the alarm CORRUPT is raised")
	require.Empty(t, setAside(t, victim))
	Eventually(t, "the member under repair in the metrics of another", func() bool {
		return strings.Contains(httpBody(cluster.Members[0], "/metrics"), "etched_peer_repair_in_progress{")
	})
}

func TestStartWithoutQuorumServesLocalReadsAndLogsIgnoredPeerURLs(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched).Members
	survivor := members[0]
	put(t, client(t, survivor), "key", "v")
	for _, s := range members {
		s.Stop(t)
	}
	moved := "http://" + FreePort(t)
	survivor.Launch(t, "--initial-advertise-peer-urls="+moved)
	Eventually(t, "/livez", func() bool { return httpBody(survivor, "/livez") == "ok\n" })
	response, err := client(t, survivor).Get(soon(t), "key", clientv3.WithSerializable())
	require.NoError(t, err)
	require.Len(t, response.Kvs, 1)
	require.NotEmpty(t, Database(t, survivor))
	require.Contains(t, httpBody(survivor, "/metrics"), "etcd_server_has_leader 0")
	awaitLine(t, survivor, fmt.Sprintf("etcdctl member update %x --peer-urls %s", id(t, survivor), moved))
	require.NotContains(t, survivor.Log(), "ready to serve client requests")
}
