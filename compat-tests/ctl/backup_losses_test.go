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
		from := sourceOf(t, harness.Etcd)
		for part := range 101 {
			var puts []*pb.RequestOp
			for key := range 100 {
				put := &pb.PutRequest{Key: fmt.Appendf(nil, "a/%d/%d", part, key)}
				puts = append(puts, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
			}
			_, err := from.KV.Txn(t.Context(), &pb.TxnRequest{Success: puts})
			require.NoError(t, err)
		}
		from.Put("z", value)
		from.Put("done", "1")
		for range 2 {
			stop(t, b.started(t, from.Server.URL()))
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
	all := b.timelines(t)
	require.NoError(t, os.RemoveAll(filepath.Join(b.place, all[1].Timeline)))
	for _, words := range [][]string{{"status"}, {"verify"}, {"restore", "--data-dir", filepath.Join(t.TempDir(), "data")}} {
		b.refuses(t, all[1].Timeline+" is missing", words[0], words[1:]...)
	}
	b.must(t, "verify", "--timeline", all[0].Timeline)
	// The old timeline is the newest one again when it grows.
	stop(t, b.started(t, first.Server.URL()))
	b.must(t, "verify")
}

func TestVerifyAllFailsForLostButNotPrunedOrSkippedRevisions(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, b := sourceOf(t, harness.Etched), inFolder(t)
	running := b.started(t, from.Server.URL())
	from.Put("a", "1")
	compactPhysically(from, b.reaches(t, from))
	running.signal(syscall.SIGUSR1)
	running.saysInTheEnd("stored a base", 2)
	stop(t, running)
	require.NotContains(t, b.must(t, "verify", "--all"), "missing")
	for pattern, lost := range map[string]string{"changes": "2 to 2", "bases/0000000000000000001-*": "1 to 2"} {
		harmed := b.copied(t)
		harmed.remove(t, pattern)
		harmed.failsVerifyAll(t, "revisions "+lost+" are missing")
	}
	b.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "0")
	from.Put("unseen", "1")
	compactPhysically(from, from.Put("unseen", "2").Header.Revision)
	running = b.started(t, from.Server.URL())
	b.reaches(t, from)
	stop(t, running)
	said := b.must(t, "verify", "--all")
	require.Contains(t, said, "revisions 1 to 2 were pruned")
	require.Contains(t, said, "revisions 4 to 4 are missing: the cluster compacted them")
}

func (b backups) failsVerifyAll(t *testing.T, words string) {
	t.Helper()
	said, err := b.command("verify", "--all", "--from", b.place).CombinedOutput()
	require.Error(t, err, "%s", said)
	require.Contains(t, string(said), words)
}

func TestVerifyAllFailsForLossNextToSkippedRevisionsUntilPruned(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, b := sourceOf(t, harness.Etched), inFolder(t)
	stop(t, b.started(t, from.Server.URL()))
	from.Put("unseen", "1")
	compactPhysically(from, from.Put("unseen", "2").Header.Revision)
	running := b.started(t, from.Server.URL())
	b.reaches(t, from)
	b.reaches(t, from)
	compactPhysically(from, b.reaches(t, from))
	stop(t, running)
	stop(t, b.started(t, from.Server.URL()))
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
		from := sourceOf(t, harness.Etched)
		from.Put("a", fmt.Sprint(number))
		stop(t, b.started(t, from.Server.URL()))
	}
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
		from := sourceOf(t, harness.Etched)
		from.Put("a", fmt.Sprint(number))
		urls = append(urls, from.Server.URL())
		stop(t, b.started(t, from.Server.URL()))
	}
	require.NoError(t, os.RemoveAll(filepath.Join(b.place, b.timelines(t)[1].Timeline)))
	// The first cluster continues its timeline, and the second one begins a third.
	for _, url := range urls {
		again := b.copied(t)
		stop(t, again.started(t, url))
		again.must(t, "verify")
		again.failsVerifyAll(t, "-0002 is missing")
		accepted := again.copied(t)
		accepted.remove(t, "notes/previous-*-0002.zst")
		stop(t, accepted.started(t, url))
		accepted.must(t, "verify", "--all")
		again.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "0")
		again.must(t, "verify", "--all")
	}
}

func (b backups) copied(t *testing.T) backups {
	t.Helper()
	other := inFolder(t)
	require.NoError(t, os.CopyFS(other.place, os.DirFS(b.place)))
	return other
}

func TestBackupDetectsLostPiecesTimestampsAndOldestTimeline(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, b := sourceOf(t, harness.Etched), inFolder(t)
	running := b.started(t, from.Server.URL())
	b.reaches(t, from)
	require.Contains(t, b.must(t, "verify", "--all"), "has revisions 1 to 2, and times from ")
	stop(t, running)
	harmed := b.copied(t)
	harmed.remove(t, "changes")
	for _, words := range [][]string{{"status"}, {"verify"}, {"restore", "--data-dir", filepath.Join(t.TempDir(), "data")}} {
		harmed.refuses(t, "revisions 2 to 2 are missing", words[0], words[1:]...)
	}

	// The next writer notes the pieces of one that was killed.
	running = b.started(t, from.Server.URL())
	b.reaches(t, from)
	running.signal(syscall.SIGKILL)
	running.wait()
	require.Contains(t, b.must(t, "verify", "--all"), "it cannot show whether the cluster changed later")
	running = b.started(t, from.Server.URL())
	harness.Within(t, 2*patience, "a note", func() bool { return len(b.objects(t, "notes/stored-3-3.zst")) > 0 })
	// It also notes the last pieces of a cluster that is lost.
	b.reaches(t, from)
	from.Server.Kill()
	harness.Within(t, patience, "a note", func() bool { return len(b.objects(t, "notes/stored-3-4.zst")) > 0 })
	stop(t, running)
	harmed = b.copied(t)
	harmed.remove(t, "changes/*02.0-*")
	harmed.failsVerifyAll(t, "are missing from the pieces, which were lost")

	stop(t, b.started(t, sourceOf(t, harness.Etched).Server.URL()))
	b.must(t, "verify", "--all")
	harmed = b.copied(t)
	require.NoError(t, os.RemoveAll(filepath.Join(harmed.place, b.timelines(t)[0].Timeline)))
	harmed.failsVerifyAll(t, "-0001 is missing")
	for _, place := range []backups{b, harmed} {
		place.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "0")
		require.Contains(t, place.must(t, "verify", "--all"), "-0002 were not checked")
	}
}

func TestBackupStoresAuthChangesOnExitAndWarnsIfMissing(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, b := sourceOf(t, harness.Etched), inFolder(t)
	addRole := func(name string) {
		_, err := pb.NewAuthClient(from.Conn).RoleAdd(t.Context(), &pb.AuthRoleAddRequest{Name: name})
		require.NoError(t, err)
	}
	running := b.started(t, from.Server.URL())
	b.storesStates(t, 1)
	addRole("early")
	moment := time.Now().Format(time.RFC3339Nano)
	b.reaches(t, from)
	stop(t, running)
	require.Len(t, b.objects(t, "bases/*"), 2)
	require.NotContains(t, b.must(t, "verify", "--endpoints", from.Server.URL())+b.must(t, "status"), "warning")
	require.Contains(t, b.must(t, "diff", moment), "users or roles were changed in the 30 seconds before")
	require.NotContains(t, b.must(t, "verify", "--all"), "warning")
	for _, pattern := range []string{"states", "bases/" + filepath.Base(b.objects(t, "bases/*")[0])} {
		harmed := b.copied(t)
		harmed.remove(t, pattern)
		require.Contains(t, harmed.must(t, "verify", "--all"), "a restore to that time may have the wrong users or roles", pattern)
	}
	addRole("late")
	from.Put("late", "1")
	said := b.must(t, "verify", "--endpoints", from.Server.URL())
	require.Contains(t, said, "passwords is missing")
	require.Contains(t, said, "the backup is behind the cluster")
	require.NoError(t, os.Remove(b.objects(t, "bases/*")[1]))
	for _, command := range []string{"status", "verify"} {
		require.Contains(t, b.must(t, command), "passwords is missing")
	}
}

func TestBackupRestoresPasswordsFromBeforeClusterRebuild(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b := inFolder(t)
	restoredHash := func(at string) string {
		file := filepath.Join(t.TempDir(), "snapshot.db")
		b.must(t, "restore", "--at", at, "--snapshot-file", file)
		snapshot, err := os.ReadFile(file)
		require.NoError(t, err)
		return string(regexp.MustCompile(`\$2.\$04\$.{53}`).Find(snapshot))
	}
	var moments, hashes []string
	for _, password := range []string{"old", "new"} {
		from := sourceOf(t, harness.Etched, "--bcrypt-cost=4")
		_, err := pb.NewAuthClient(from.Conn).UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "ann", Password: password})
		require.NoError(t, err)
		stop(t, b.started(t, from.Server.URL()))
		moments, hashes = append(moments, time.Now().Format(time.RFC3339Nano)), append(hashes, restoredHash("now"))
	}
	require.NotEqual(t, hashes[0], hashes[1])
	require.Equal(t, hashes[0], restoredHash(moments[0]))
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
func TestFirstBackupFormatWithNotesReportsGaps(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b := backups{place: filepath.Join("testdata", "backup-notes")}
	b.refuses(t, "-0002 is missing", "verify")
	said := b.must(t, "verify", "--all", "--timeline", b.timelines(t)[0].Timeline)
	require.Contains(t, said, "revisions 1 to 2 were pruned")
	require.Contains(t, said, "revisions 4 to 4 are missing: the cluster compacted them")
}
