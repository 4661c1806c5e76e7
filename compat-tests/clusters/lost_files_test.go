package clusters

// Members whose files are deleted, moved or replaced while they run.

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

const (
	filesGone      = "were deleted or replaced"
	refusingWrites = "refusing writes"
)

// moveAway renames a path, and waits until the member has noticed. The result puts the path back.
func moveAway(t *testing.T, s *Server, path string, replace func()) (putBack func()) {
	t.Helper()
	require.NoError(t, os.Rename(path, path+".moved"))
	if replace != nil {
		replace()
	}
	Eventually(t, "a failed probe", func() bool { return strings.Contains(httpBody(s, "/readyz"), filesGone) })
	return func() {
		require.NoError(t, os.RemoveAll(path))
		require.NoError(t, os.Rename(path+".moved", path))
		Eventually(t, "a passed probe", func() bool { return httpBody(s, "/readyz") == "ok\n" })
	}
}

func requireNoChanges(t *testing.T, c *clientv3.Client) {
	t.Helper()
	failure := func(_ any, err error) error { return err }
	for name, err := range map[string]error{
		"put":    failure(c.Put(soon(t), "refused", "v")),
		"delete": failure(c.Delete(soon(t), "k")),
		"txn":    failure(c.Txn(soon(t)).Then(clientv3.OpPut("refused", "v")).Commit()),
		"grant":  failure(c.Grant(soon(t), 60)),
		"role":   failure(c.RoleAdd(soon(t), "refused")),
	} {
		require.ErrorContains(t, err, filesGone, name)
	}
}

func TestServerRefusesWritesUntilItsFilesReturn(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	wal := filepath.Join(t.TempDir(), "wal")
	s := Start(t, Etched, "--wal-dir="+wal)
	c, segment := client(t, s), filepath.Join(wal, "0000000000000000-0000000000000000.wal")
	put(t, c, "k", "v")
	learner := "http://" + FreePort(t)
	paths := []string{s.DataDir, filepath.Join(s.DataDir, "member"), wal, segment, storeOf(s)}
	for _, path := range paths {
		for _, replace := range []func(){nil, func() { require.NoError(t, os.WriteFile(path, nil, 0o600)) }} {
			putBack := moveAway(t, s, path, replace)
			requireNoChanges(t, c)
			_, err := c.MemberAddAsLearner(soon(t), []string{learner})
			require.ErrorContains(t, err, filesGone)
			get(t, c, "k", "v")
			require.Equal(t, "ok\n", httpBody(s, "/livez"))
			putBack()
			put(t, c, path, "v")
		}
	}
	s.Kill()
	s.Restart(t)
	keys, err := client(t, s).Get(soon(t), "", clientv3.WithPrefix())
	require.NoError(t, err)
	require.EqualValues(t, 1+len(paths), keys.Count)
}

//test:timed
func TestServerAcknowledgesNothingOneSecondAfterItsWALIsDeleted(t *testing.T) {
	NeedsEtched(t)
	s := Start(t, Etched)
	c := client(t, s)
	require.NoError(t, os.Remove(lastSegment(t, s)))
	deleted := time.Now()
	Eventually(t, "a refusal", func() bool {
		_, err := c.Put(soon(t), "k", "v")
		require.True(t, err != nil || time.Since(deleted) < time.Second)
		return err != nil
	})
}

func TestServerWithoutWALAllowsLoginAndSnapshotAndEndsNoLease(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s := Start(t, Etched, "--bcrypt-cost=4")
	RunTool(t, "etcdctl", "user", "add", "root:root", "--command-timeout=1m", "--endpoints="+s.Client)
	RunTool(t, "etcdctl", "auth", "enable", "--command-timeout=1m", "--endpoints="+s.Client)
	c := ClientAs(t, "root", "root", s.Client)
	renewed, err := c.Grant(soon(t), 600)
	require.NoError(t, err)
	short, err := c.Grant(soon(t), 3)
	require.NoError(t, err)
	_, err = c.Put(soon(t), "k", "v", clientv3.WithLease(short.ID))
	require.NoError(t, err)

	putBack := moveAway(t, s, lastSegment(t, s), nil)
	saveSnapshot(t, s)
	Eventually(t, "the time for an expiry", func() bool {
		left, err := c.TimeToLive(soon(t), renewed.ID)
		return err == nil && left.TTL < 595
	})
	get(t, c, "k", "v")
	_, err = c.KeepAliveOnce(soon(t), renewed.ID)
	require.NoError(t, err)
	putBack()
	Eventually(t, "the expiry", func() bool {
		found, err := c.Get(soon(t), "k")
		return err == nil && found.Count == 0
	})
}

func TestMemberWithoutWALHandsOverServesReadsAndCommitsNothing(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	for _, kind := range []Kind{Etched, Etcd} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			members := StartCluster(t, []Kind{Etched, kind, kind}, StableLeader).Members
			victim, c := members[0], client(t, members[0])
			lead(t, members, victim)
			w := startWriters(t, members[1:], "during")
			putBack := moveAway(t, victim, lastSegment(t, victim), nil)
			requireNoChanges(t, c)
			Within(t, time.Minute, "another leader", func() bool { return leader(t, members) != victim })
			next := leader(t, members)
			writer := client(t, next)
			for round := range 20 {
				put(t, writer, "k", fmt.Sprint(round))
				get(t, c, "k", fmt.Sprint(round))
			}
			w.expectOnce(t, victim, "during")
			requireNoChanges(t, c)

			without(members[1:], next)[0].Kill()
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			_, err := writer.Put(ctx, "alone", "v")
			require.Error(t, err)
			get(t, c, "k", "19")
			putBack()
			put(t, c, "k", "resumed")
		})
	}
}

func TestClusterWithoutAnyWALAllowsLoginAndSnapshot(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader, "--bcrypt-cost=4").Members
	RunTool(t, "etcdctl", "user", "add", "root:root", "--command-timeout=1m", "--endpoints="+members[0].Client)
	RunTool(t, "etcdctl", "auth", "enable", "--command-timeout=1m", "--endpoints="+members[0].Client)
	for _, s := range members {
		require.NoError(t, os.Remove(lastSegment(t, s)))
	}
	for _, s := range members {
		awaitLine(t, s, refusingWrites)
	}
	for _, s := range members {
		saveSnapshot(t, s)
	}
}

// The followers confirm no write, so every later login waits behind the one that the leader has appended.
func TestLoginAndSnapshotWorkBehindAWriteThatCannotCommit(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, "--bcrypt-cost=4").Members
	lead(t, members, members[0])
	leader := dialServices(t, members[0])
	leader.addUsers(t)
	root := leader.enableAuth(t)
	for _, s := range members[1:] {
		require.NoError(t, os.Remove(lastSegment(t, s)))
		awaitLine(t, s, refusingWrites)
	}
	briefly, cancel := context.WithTimeout(root, time.Second)
	defer cancel()
	_, err := leader.Put(briefly, &pb.PutRequest{Key: []byte("never")})
	require.Error(t, err)
	RunTool(t, "etcdctl", "snapshot", "save", filepath.Join(t.TempDir(), "snapshot.db"), "--user=root:secret",
		"--dial-timeout=1m", "--endpoints="+members[1].Client)
}

// Its WAL is intact, and its next start copies the database from a peer.
func TestClusterMemberWithoutDatabaseStillAcceptsWrites(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s := StartCluster(t, threeEtched, StableLeader).Members[0]
	require.NoError(t, os.Remove(storeOf(s)))
	awaitLine(t, s, "a data file is gone")
	put(t, client(t, s), "k", "v")
	require.NotContains(t, s.Log(), refusingWrites)
}

// Like mergerfs with inodecalc=path-hash, this file system derives the inode number from the path. It is also slow. While
// the file $FAILS_IF exists, it fails to describe an open directory. While $HANGS_IF exists, the server's checks hang.
const oddFileSystemSource = `#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
int statx(int at, const char *restrict name, int flags, unsigned mask, struct statx *restrict out) {
	if (syscall(SYS_statx, at, name, flags, mask, out) != 0) return -1;
	char link[64], path[4096], thread[16];
	prctl(PR_GET_NAME, thread);
	while (strcmp(thread, "upkeep") == 0 && truncate(getenv("HANGS_IF"), 1) == 0) usleep(10000);
	int is_open = name[0] == 0;
	if (is_open && S_ISDIR(out->stx_mode) && access(getenv("FAILS_IF"), F_OK) == 0) {
		errno = EIO;
		return -1;
	}
	snprintf(link, sizeof link, "/proc/self/fd/%d", at);
	if (!realpath(is_open ? link : name, path)) return 0;
	out->stx_ino = 0;
	for (char *c = path; *c; c++) out->stx_ino = out->stx_ino * 31 + *c;
	usleep(1000);
	return 0;
}`

func TestOwnFileChangesOnAnOddFileSystemAreNoLoss(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	failsIf, hangsIf := filepath.Join(t.TempDir(), "fail"), filepath.Join(t.TempDir(), "hang")
	s := StartIn(t, Etched, []string{Preload(t, oddFileSystemSource), "FAILS_IF=" + failsIf, "HANGS_IF=" + hangsIf})
	require.NoError(t, os.WriteFile(failsIf, nil, 0o600))
	c, first, value := client(t, s), lastSegment(t, s), strings.Repeat("v", 1<<20)
	for round := 0; lastSegment(t, s) == first; round++ {
		_, err := c.Put(soon(t), "k", value)
		require.NoError(t, err)
		if round%8 == 0 {
			_, err = c.Defragment(soon(t), s.URL())
			require.NoError(t, err)
		}
	}
	require.NoError(t, os.WriteFile(hangsIf, nil, 0o600))
	Eventually(t, "a hung check", func() bool {
		file, err := os.Stat(hangsIf)
		return err == nil && file.Size() > 0
	})
	lease, err := c.Grant(soon(t), 2)
	require.NoError(t, err)
	Eventually(t, "an expiry", func() bool {
		left, err := c.TimeToLive(soon(t), lease.ID)
		return err == nil && left.TTL < 0
	})
	require.NoError(t, os.Remove(hangsIf))
	require.NotRegexp(t, `etched_condition\{condition="\w+-gone".*\} 1`, httpBody(s, "/metrics"))
	require.NotContains(t, s.Log(), refusingWrites)
}

func TestRestartWithinTheProcessForgetsNoCrash(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	u := setup{}
	cluster := u.start(t, 3)
	old, restored := cluster.Members[0], cluster.Members[1:]
	file, running := saveSnapshot(t, old), filepath.Join(old.DataDir, "member", "running")
	old.Kill()
	old.Restart(t)
	appendEntries(t, old, 40)
	crashes, err := os.ReadFile(running)
	require.NoError(t, err)
	require.NotEmpty(t, crashes)
	signal(t, old, syscall.SIGSTOP)
	killAll(restored...)
	for _, s := range restored {
		u.restore(t, cluster, s, file)
	}
	setKey(t, restored[0], "new")
	signal(t, old, syscall.SIGCONT)
	requireStandby(t, old, "another history")
	remembered, err := os.ReadFile(running)
	require.NoError(t, err)
	require.Equal(t, crashes, remembered)
	old.Stop(t)
	require.NoFileExists(t, running)
}
