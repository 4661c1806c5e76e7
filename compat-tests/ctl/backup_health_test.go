package ctl

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// A backup may fail, but it must never report health while a restore would give less, older or other data.

// objects are the paths of the objects of all timelines that fit a pattern.
func (b backups) objects(t *testing.T, pattern string) []string {
	t.Helper()
	paths, err := filepath.Glob(filepath.Join(b.place, "*", pattern))
	require.NoError(t, err)
	return paths
}

func (b backups) remove(t *testing.T, pattern string) {
	t.Helper()
	paths := b.objects(t, pattern)
	require.NotEmpty(t, paths, pattern)
	for _, path := range paths {
		require.NoError(t, os.RemoveAll(path))
	}
}

// started is a backup that has stored a base.
func (b backups) started(t *testing.T, endpoint string, extra ...string) *copying {
	t.Helper()
	running := b.run(t, endpoint, extra...)
	running.saysInTheEnd("stored a base", 1)
	return running
}

func (c *copying) saysInTheEnd(message string, times int) {
	c.t.Helper()
	defer func() {
		if c.t.Failed() {
			c.t.Log(c.stderr.String())
		}
	}()
	harness.Within(c.t, 2*patience, message, func() bool { return strings.Count(c.stderr.String(), message) >= times })
}

func storedValue(c *Case, key string) string {
	c.Helper()
	response, err := c.KV.Range(c.T.Context(), &pb.RangeRequest{Key: []byte(key)})
	require.NoError(c, err)
	if len(response.Kvs) == 0 {
		return ""
	}
	return string(response.Kvs[0].Value)
}

func compactPhysically(c *Case, revision int64) {
	c.Helper()
	_, err := c.KV.Compact(c.T.Context(), &pb.CompactionRequest{Revision: revision, Physical: true})
	require.NoError(c, err)
}

func TestBackupRejectsDataFromLaggingMember(t *testing.T) {
	onEach(t, func(t *testing.T, src *Case) {
		b, balancer := inFolder(t), laggingBalancerTo(t, src)
		src.Put("first", "1")
		balancer.lagSnapshot(src)
		src.Put("during the lag", "1")
		running := b.started(t, balancer.url)
		require.Contains(t, running.stderr.String(), "snapshot at revision 2, but the cluster is at revision 3")
		require.Len(t, b.objects(t, "snapshots/*"), 1)
		balancer.lagWatches()
		b.matches(t, src, 1)
		require.Contains(t, running.stderr.String(), "the member that serves the watch is lagging")
	})
}

// releasedBackup is a copy of a backup in the first released format. Its base has revision 3, and its pieces end with 7.
func releasedBackup(t *testing.T) backups {
	t.Helper()
	b := inFolder(t)
	require.NoError(t, os.CopyFS(b.place, os.DirFS(filepath.Join("testdata", "backup-ebk1"))))
	return b
}

func TestFirstReleaseBackupIsRestoredAndContinued(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b := releasedBackup(t)
	require.Contains(t, b.must(t, "verify", "--all"), "revision 7 can be restored; its hash is 3009385403")
	restored := b.served(t, harness.Etched, 7)
	require.Equal(t, "green", storedValue(restored, "/shop/color"))
	users, err := pb.NewAuthClient(restored.Conn).UserList(t.Context(), &pb.AuthUserListRequest{})
	require.NoError(t, err)
	require.Equal(t, []string{"ann"}, users.Users)
	b.started(t, restored.Server.URL())
	b.matches(t, restored, 4)
}

func TestBackupWithOutdatedSnapshotNeedsItsChangeFiles(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b := releasedBackup(t)
	base := b.objects(t, "bases/*")[0]
	require.NoError(t, os.Rename(base, strings.Replace(base, "0003-0000", "0005-0000", 1)))
	anyAge := []string{"--max-behind", "1000000h"}
	b.must(t, "status", anyAge...)
	require.Contains(t, b.must(t, "verify"), "its hash is 3009385403")
	require.Contains(t, b.must(t, "diff", "3", "5"), "created /lock")
	b.refuses(t, "its snapshot ends at revision 3", "prune", "--keep-hourly", "0")
	b.remove(t, "changes/*04.0-*06.0-*")
	b.refuses(t, "its snapshot ends at revision 3", "status", anyAge...)
	b.refuses(t, "contains only revisions 1 to 3", "verify")
	b.refuses(t, "contains only revisions 1 to 3", "restore", "--data-dir", filepath.Join(t.TempDir(), "data"))
}

// All cases wait for the same half minute.
func TestRunningBackupDetectsLostObjectsAndStoresNewBase(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	var checks []func()
	for number, damage := range []func(b backups){
		func(b backups) { b.remove(t, "snapshots/*/*") },
		func(b backups) { b.remove(t, "bases") },
		func(b backups) { b.remove(t, "changes/*") },
		func(b backups) { b.flipABit(t, "snapshots/*/*") },
		func(b backups) { b.flipABit(t, "changes/*.zst") },
		func(b backups) { require.NoError(t, os.Rename(b.place, b.place+".gone")) },
	} {
		src, b := sourceOf(t, []harness.Kind{harness.Etcd, harness.Etched}[number%2]), inFolder(t)
		metrics := harness.FreePort(t)
		running := b.started(t, src.Server.URL(), "--metrics-addr", metrics)
		last := b.reaches(t, src)
		damage(b)
		output, err := b.command("status", "--from", b.place).CombinedOutput()
		// Without its pieces, the backup is a whole one of an earlier time.
		require.True(t, err != nil || strings.HasPrefix(string(output), "revision 1,") || strings.Contains(running.stderr.String(), "Taking a new base"),
			"case %d: %s", number, output)
		checks = append(checks, func() {
			running.saysInTheEnd("Taking a new base", 1)
			running.saysInTheEnd("stored a base", 2)
			require.GreaterOrEqual(t, backupMetric(t, metrics, "losses_total"), 1.0)
			b.stores(t, last)
			require.Contains(t, b.must(t, "verify", "--endpoints", src.Server.URL()), "the same hash")
		})
	}
	for _, check := range checks {
		check()
	}
}

func TestBackupStartsNewTimelineForRecreatedCluster(t *testing.T) {
	onEach(t, func(t *testing.T, first *Case) {
		provision := func(c *Case, secret string) *Case {
			c.Put("/secret", secret)
			compactPhysically(c, c.Put("/ready", "yes").Header.Revision)
			return c
		}
		plain, encrypted, balancer := inFolder(t), inFolder(t), laggingBalancerTo(t, provision(first, "old"))
		// One writer lives through the change, and the other one, which cannot read its backup, is started again.
		plainRun := plain.started(t, balancer.url)
		stop(t, encrypted.started(t, balancer.url, "--recipient", publicAgeKey))
		second := provision(sourceOf(t, first.Server.Kind), "new")
		balancer.switchTo(second)
		first.Server.Kill()
		encryptedRun := encrypted.started(t, balancer.url, "--recipient", publicAgeKey)
		require.Contains(t, encryptedRun.stderr.String(), "starting a new timeline")
		plainRun.saysInTheEnd("starting a new timeline", 1)
		plainRun.saysInTheEnd("the cluster lost the data", 1)
		plain.acceptLosses(t)
		encrypted.acceptLosses(t)
		last := plain.reaches(t, second)
		encrypted.stores(t, last)
		require.Contains(t, plain.must(t, "verify", "--endpoints", balancer.url), "the same hash")
		require.Contains(t, encrypted.must(t, "verify", "--endpoints", balancer.url, "--identity", ageKeyFile(t, secretAgeKey)), "the same hash")
		stop(t, encryptedRun)
		// The same cluster is recognised.
		encryptedRun = encrypted.started(t, balancer.url, "--recipient", publicAgeKey)
		require.NotContains(t, encryptedRun.stderr.String(), "starting a new timeline")
		// The old data is never taken for the present one.
		stop(t, plainRun)
		require.NoError(t, os.RemoveAll(plain.objects(t, "bases")[1]))
		plain.refuses(t, "has no base", "status")
		plain.refuses(t, "has no base", "restore", "--data-dir", filepath.Join(t.TempDir(), "data"))
	})
}

func TestBackupRecoversFromClockJumpAndWarnsOfAmbiguousTimes(t *testing.T) {
	onEach(t, func(t *testing.T, src *Case) {
		b := inFolder(t)
		writer, set := b.withClock(t)
		running := writer.started(t, src.Server.URL())
		restoreClock := set("forward")
		running.saysInTheEnd("the clock was set forward by 7200 s", 1)
		src.Put("a", "old")
		harness.Within(t, patience, "a piece from the future", func() bool { return len(b.objects(t, "changes/*02.0-*03.0-*.zst")) > 0 })
		b.refuses(t, "in the future: its age is unknown", "status")
		restoreClock()
		running.saysInTheEnd("the clock was set back by 7200 s", 1)
		b.stores(t, src.Put("a", "new").Header.Revision)
		revision := b.reaches(t, src)
		timestamp := time.Now().Format(time.RFC3339Nano)
		require.Contains(t, b.must(t, "list"), "are unreliable")
		harness.Within(t, patience, "a later moment", func() bool {
			b.reaches(t, src)
			return b.command("diff", timestamp, "--from", b.place).Run() == nil
		})
		stop(t, running)
		output := b.must(t, "diff", timestamp)
		require.Contains(t, output, fmt.Sprintf("the cluster had revision %d\n", revision))
		require.Contains(t, output, "warning: the clock of the backup was set back")
		b.refuses(t, "s behind: it ends at ", "status", "--max-behind", "1ms")
	})
}

func TestRestoredClusterOmitsCompactedHistoryAndAcceptsWrites(t *testing.T) {
	onEach(t, func(t *testing.T, src *Case) {
		b := inFolder(t)
		running := b.started(t, src.Server.URL())
		src.Put("kept", "1")
		src.Put("deleted", "1")
		src.Delete("deleted")
		random, value := rand.NewChaCha8([32]byte{}), make([]byte, 256<<10)
		var floor int64
		for range 24 {
			_, _ = random.Read(value)
			floor = src.Put("large", string(value)).Header.Revision
		}
		compactPhysically(src, floor)
		var last int64
		harness.Within(t, patience, "the compaction in the backup", func() bool {
			last = b.reaches(t, src)
			return strings.Contains(b.must(t, "verify", "-w", "json"), fmt.Sprintf(`"compactRevision":%d,`, floor))
		})
		stop(t, running)
		restored := b.served(t, src.Server.Kind, last)
		require.Equal(t, hashAt(t, src, last), hashAt(t, restored, last))
		restored.Server.Stop(t)
		restored.Server.RestartWith(t, "--quota-backend-bytes", strconv.Itoa(4<<20))
		restored = caseOn(t, restored.Server)
		restored.Put("new", "1")
		require.Equal(t, "1", storedValue(restored, "kept"))
	})
}

func TestBackupKeepsLastStateOfLostClusterForDailyRetention(t *testing.T) {
	onEach(t, func(t *testing.T, src *Case) {
		b := inFolder(t)
		running := b.started(t, src.Server.URL())
		src.Put("precious", "1")
		last := strconv.FormatInt(b.reaches(t, src), 10)
		stop(t, running)
		running = b.started(t, sourceOf(t, src.Server.Kind).Server.URL())
		running.signal(syscall.SIGUSR1)
		running.saysInTheEnd("stored a base", 2)
		stop(t, running)
		b.acceptLosses(t)
		b.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "1")
		b.must(t, "restore", "--revision", last, "--data-dir", filepath.Join(t.TempDir(), "data"))
		before := files(b.place)
		planned := b.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "0", "--dry-run")
		require.Equal(t, before, files(b.place))
		b.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "0")
		for path := range before {
			require.Equal(t, !files(b.place)[path], strings.Contains(planned, strings.TrimPrefix(path, b.place+"/")), path)
		}
		b.refuses(t, "cannot be restored", "restore", "--revision", last, "--data-dir", filepath.Join(t.TempDir(), "data"))
	})
}

func TestBackupWithCorruptBaseStaysUsableAndVerifyReportsIt(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	src, b := sourceOf(t, harness.Etched), inFolder(t)
	running := b.started(t, src.Server.URL())
	older := b.objects(t, "snapshots/*")[0]
	b.stores(t, src.Put("a", "1").Header.Revision)
	running.signal(syscall.SIGUSR1)
	running.saysInTheEnd("stored a base", 2)
	stop(t, running)
	require.Equal(t, 3, strings.Count(b.must(t, "verify", "--all"), "can be restored"))
	for _, folder := range b.objects(t, "snapshots/*") {
		if folder != older {
			b.flipABit(t, "snapshots/"+filepath.Base(folder)+"/*")
		}
	}
	src.Delete("a")
	require.Contains(t, b.must(t, "status"), "a restore needs an older base")
	require.Contains(t, b.must(t, "diff", "1"), "created a")
	require.Contains(t, b.must(t, "history", "a"), "created")
	require.Contains(t, b.must(t, "restore", "--prefix", "a", "--endpoints", src.Server.URL(), "--apply"), "restored 1 key")
	output, err := b.command("verify", "--all", "--from", b.place).CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(output), "1 of 2 bases cannot be restored")
}
