package ctl

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// A backup must say what it lacks, and must not call it a loss if data is absent for a known reason.

//test:long
func TestBackupDistinguishesLargeClustersDifferingInLastKey(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b := inFolder(t)
	for number, value := range []string{"old", "new"} {
		src := sourceOf(t, harness.Etcd)
		for part := range 101 {
			var puts []*pb.RequestOp
			for key := range 100 {
				put := &pb.PutRequest{Key: fmt.Appendf(nil, "a/%d/%d", part, key)}
				puts = append(puts, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
			}
			_, err := src.KV.Txn(t.Context(), &pb.TxnRequest{Success: puts})
			require.NoError(t, err)
		}
		src.Put("z", value)
		src.Put("done", "1")
		for range 2 {
			stop(t, b.started(t, src.Server.URL()))
			require.Len(t, b.timelines(t), number+1)
		}
	}
}

func TestBackupDoesNotSilentlyFallBackToOlderTimeline(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	first, b := sourceOf(t, harness.Etched), inFolder(t)
	first.Put("a", "1")
	stop(t, b.started(t, first.Server.URL()))
	stop(t, b.started(t, sourceOf(t, harness.Etched).Server.URL()))
	timelines := b.timelines(t)
	require.NoError(t, os.RemoveAll(filepath.Join(b.place, timelines[1].Timeline)))
	for _, args := range [][]string{{"status"}, {"verify"}, {"restore", "--data-dir", filepath.Join(t.TempDir(), "data")}} {
		b.refuses(t, timelines[1].Timeline+" is missing", args[0], args[1:]...)
	}
	b.must(t, "verify", "--timeline", timelines[0].Timeline)
	// The old timeline is the newest one again when it grows.
	stop(t, b.started(t, first.Server.URL()))
	b.must(t, "verify")
}

func TestVerifyAllFailsOnlyForLostRevisions(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	src, b := sourceOf(t, harness.Etched), inFolder(t)
	running := b.started(t, src.Server.URL())
	src.Put("a", "1")
	compactPhysically(src, b.reaches(t, src))
	running.signal(syscall.SIGUSR1)
	running.saysInTheEnd("stored a base", 2)
	stop(t, running)
	require.NotContains(t, b.must(t, "verify", "--all"), "missing")
	for pattern, lost := range map[string]string{"changes": "2 to 2", "bases/0000000000000000001-*": "1 to 2"} {
		damaged := b.copied(t)
		damaged.remove(t, pattern)
		damaged.failsVerifyAll(t, "revisions "+lost+" are missing")
	}
	b.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "0")
	src.Put("unseen", "1")
	compactPhysically(src, src.Put("unseen", "2").Header.Revision)
	running = b.started(t, src.Server.URL())
	b.reaches(t, src)
	stop(t, running)
	output := b.must(t, "verify", "--all")
	require.Contains(t, output, "revisions 1 to 2 were pruned")
	require.Contains(t, output, "revisions 4 to 4 are missing: the cluster compacted them")
}

func (b backups) failsVerifyAll(t *testing.T, message string) {
	t.Helper()
	output, err := b.command("verify", "--all", "--from", b.place).CombinedOutput()
	require.Error(t, err, "%s", output)
	require.Contains(t, string(output), message)
}

func TestVerifyAllDetectsLossNextToSkippedRevisions(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	src, b := sourceOf(t, harness.Etched), inFolder(t)
	stop(t, b.started(t, src.Server.URL()))
	src.Put("unseen", "1")
	compactPhysically(src, src.Put("unseen", "2").Header.Revision)
	running := b.started(t, src.Server.URL())
	b.reaches(t, src)
	b.reaches(t, src)
	compactPhysically(src, b.reaches(t, src))
	stop(t, running)
	stop(t, b.started(t, src.Server.URL()))
	b.must(t, "verify", "--all")
	b.remove(t, "bases/000000000000000000[3-6]-0000000000000000003-*")
	b.failsVerifyAll(t, "to 5 are missing, and cannot be restored")
	b.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "0")
	b.must(t, "verify", "--all")
}

func TestVerifyAllFailsForMissingMiddleTimeline(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b := inFolder(t)
	for number := range 3 {
		src := sourceOf(t, harness.Etched)
		src.Put("a", fmt.Sprint(number))
		stop(t, b.started(t, src.Server.URL()))
	}
	b.acceptLosses(t)
	b.must(t, "verify", "--all")
	require.NoError(t, os.RemoveAll(filepath.Join(b.place, b.timelines(t)[1].Timeline)))
	b.failsVerifyAll(t, "-0003 is missing")
	b.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "0")
	b.must(t, "verify", "--all")
}

func TestVerifyAllFailsForLostNewestTimelineAfterRestart(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b := inFolder(t)
	var urls []string
	for number := range 2 {
		src := sourceOf(t, harness.Etched)
		src.Put("a", fmt.Sprint(number))
		urls = append(urls, src.Server.URL())
		stop(t, b.started(t, src.Server.URL()))
	}
	require.NoError(t, os.RemoveAll(filepath.Join(b.place, b.timelines(t)[1].Timeline)))
	// The first cluster continues its timeline, and the second one begins a third.
	for _, url := range urls {
		duplicate := b.copied(t)
		stop(t, duplicate.started(t, url))
		if url == urls[1] {
			duplicate.acceptLosses(t)
		}
		duplicate.must(t, "verify")
		duplicate.failsVerifyAll(t, "-0002 is missing")
		accepted := duplicate.copied(t)
		accepted.remove(t, "notes/previous-*-0002.zst")
		stop(t, accepted.started(t, url))
		accepted.must(t, "verify", "--all")
		duplicate.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "0")
		duplicate.must(t, "verify", "--all")
	}
}

func (b backups) copied(t *testing.T) backups {
	t.Helper()
	other := inFolder(t)
	require.NoError(t, os.CopyFS(other.place, os.DirFS(b.place)))
	return other
}

func TestBackupDetectsLossOfChangesTimestampsOrTimeline(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	src, b := sourceOf(t, harness.Etched), inFolder(t)
	running := b.started(t, src.Server.URL())
	b.reaches(t, src)
	require.Contains(t, b.must(t, "verify", "--all"), "has revisions 1 to 2, and times from ")
	stop(t, running)
	damaged := b.copied(t)
	damaged.remove(t, "changes")
	for _, args := range [][]string{{"status"}, {"verify"}, {"restore", "--data-dir", filepath.Join(t.TempDir(), "data")}} {
		damaged.refuses(t, "revisions 2 to 2 are missing", args[0], args[1:]...)
	}

	// The next writer notes the pieces of one that was killed.
	running = b.started(t, src.Server.URL())
	b.reaches(t, src)
	running.signal(syscall.SIGKILL)
	running.wait()
	require.Contains(t, b.must(t, "verify", "--all"), "it cannot show whether the cluster changed later")
	running = b.started(t, src.Server.URL())
	harness.Within(t, 2*patience, "a note", func() bool { return len(b.objects(t, "notes/stored-3-3.zst")) > 0 })
	// It also notes the last pieces of a cluster that is lost.
	b.reaches(t, src)
	src.Server.Kill()
	harness.Within(t, patience, "a note", func() bool { return len(b.objects(t, "notes/stored-3-4.zst")) > 0 })
	stop(t, running)
	damaged = b.copied(t)
	damaged.remove(t, "changes/*02.0-*")
	damaged.failsVerifyAll(t, "are missing from the pieces, which were lost")

	stop(t, b.started(t, sourceOf(t, harness.Etched).Server.URL()))
	b.acceptLosses(t)
	b.must(t, "verify", "--all")
	damaged = b.copied(t)
	require.NoError(t, os.RemoveAll(filepath.Join(damaged.place, b.timelines(t)[0].Timeline)))
	damaged.failsVerifyAll(t, "-0001 is missing")
	for _, backup := range []backups{b, damaged} {
		backup.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "0")
		require.Contains(t, backup.must(t, "verify", "--all"), "-0002 were not checked")
	}
}

func TestBackupStoresAuthChangesOnExitAndWarnsIfMissing(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	src, b := sourceOf(t, harness.Etched), inFolder(t)
	addRole := func(name string) {
		_, err := pb.NewAuthClient(src.Conn).RoleAdd(t.Context(), &pb.AuthRoleAddRequest{Name: name})
		require.NoError(t, err)
	}
	running := b.started(t, src.Server.URL())
	b.storesStates(t, 1)
	addRole("early")
	timestamp := time.Now().Format(time.RFC3339Nano)
	b.reaches(t, src)
	stop(t, running)
	require.Len(t, b.objects(t, "bases/*"), 2)
	require.NotContains(t, b.must(t, "verify", "--endpoints", src.Server.URL())+b.must(t, "status"), "warning")
	require.Contains(t, b.must(t, "diff", timestamp), "users or roles were changed in the 30 seconds before")
	require.NotContains(t, b.must(t, "verify", "--all"), "warning")
	for _, pattern := range []string{"states", "bases/" + filepath.Base(b.objects(t, "bases/*")[0])} {
		damaged := b.copied(t)
		damaged.remove(t, pattern)
		require.Contains(t, damaged.must(t, "verify", "--all"), "a restore to that time may have the wrong users or roles", pattern)
	}
	addRole("late")
	src.Put("late", "1")
	output := b.must(t, "verify", "--endpoints", src.Server.URL())
	require.Contains(t, output, "passwords is missing")
	require.Contains(t, output, "the backup is behind the cluster")
	require.NoError(t, os.Remove(b.objects(t, "bases/*")[1]))
	for _, command := range []string{"status", "verify"} {
		require.Contains(t, b.must(t, command), "passwords is missing")
	}
}

func TestBackupRestoresPasswordsFromBeforeClusterRebuild(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b := inFolder(t)
	restoredHash := func(timestamp string) string {
		file := filepath.Join(t.TempDir(), "snapshot.db")
		b.must(t, "restore", "--at", timestamp, "--snapshot-file", file)
		snapshot, err := os.ReadFile(file)
		require.NoError(t, err)
		return string(regexp.MustCompile(`\$2.\$04\$.{53}`).Find(snapshot))
	}
	var timestamps, hashes []string
	for _, password := range []string{"old", "new"} {
		src := sourceOf(t, harness.Etched, "--bcrypt-cost=4")
		_, err := pb.NewAuthClient(src.Conn).UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "ann", Password: password})
		require.NoError(t, err)
		stop(t, b.started(t, src.Server.URL()))
		timestamps, hashes = append(timestamps, time.Now().Format(time.RFC3339Nano)), append(hashes, restoredHash("now"))
	}
	require.NotEqual(t, hashes[0], hashes[1])
	require.Equal(t, hashes[0], restoredHash(timestamps[0]))
}

func TestEncryptedBackupStatusListsSkippedChecksWithoutKey(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b, key := backups{place: filepath.Join("testdata", "backup-age")}, ageKeyFile(t, secretAgeKey)
	require.Contains(t, b.must(t, "status", "--max-behind", "1000000h"), "changes of users were not checked")
	require.NotContains(t, b.must(t, "status", "--max-behind", "1000000h", "--identity", key), "not checked")
	require.NotContains(t, b.must(t, "verify", "--all", "--identity", key), "missing")
}

// The sample was pruned, has skipped a revision, and has lost its second timeline.
func TestGapsAreReportedInBackupOfEarlyFormat(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b := backups{place: filepath.Join("testdata", "backup-notes")}
	b.refuses(t, "-0002 is missing", "verify")
	output := b.must(t, "verify", "--all", "--timeline", b.timelines(t)[0].Timeline)
	require.Contains(t, output, "revisions 1 to 2 were pruned")
	require.Contains(t, output, "revisions 4 to 4 are missing: the cluster compacted them")
}
