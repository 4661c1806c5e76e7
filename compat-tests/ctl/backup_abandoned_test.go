package ctl

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

// A cluster that loses its data must not look healthy in its backup. A deliberate restore is no loss.

const lostData = "the cluster lost the data of timeline "

// singleMember has the flags that restore a directory for the harness.
var singleMember = []string{"--initial-cluster", "default=" + harness.AdvertisedPeer, "--initial-advertise-peer-urls", harness.AdvertisedPeer}

func (b backups) abandoned(t *testing.T) (names []string) {
	t.Helper()
	for _, timeline := range b.timelines(t) {
		if timeline.IsAbandoned {
			names = append(names, timeline.Timeline)
		}
	}
	return names
}

// acceptLosses requires that there is a loss.
func (b backups) acceptLosses(t *testing.T) {
	t.Helper()
	b.must(t, "prune", "--accept-loss", strings.Join(b.abandoned(t), ","))
}

// restored starts a server on a directory that `backup restore` wrote with these flags.
func (b backups) restored(t *testing.T, flags ...string) *Case {
	t.Helper()
	data := filepath.Join(t.TempDir(), "data")
	b.must(t, "restore", append(append(flags, "--data-dir", data), singleMember...)...)
	return caseOn(t, harness.Start(t, harness.Etched, "--data-dir", data))
}

// visit backs up the present state of a server.
func (b backups) visit(t *testing.T, c *Case, flags ...string) {
	t.Helper()
	stop(t, b.started(t, c.Server.URL(), flags...))
}

func putNumbered(c *Case, prefix string, count int) (revision int64) {
	for number := range count {
		revision = c.Put(fmt.Sprint(prefix, number), "1").Header.Revision
	}
	return revision
}

func TestBackupFailsAfterAnEmptyRestartUntilTheDataIsRestored(t *testing.T) {
	onEach(t, func(t *testing.T, first *Case) {
		b, metrics, balancer := inFolder(t), harness.FreePort(t), laggingBalancerTo(t, first)
		putNumbered(first, "old", 5)
		running := b.started(t, balancer.url, "--metrics-addr", metrics)
		require.Zero(t, backupMetric(t, metrics, "abandoned_timelines"))
		empty := sourceOf(t, first.Server.Kind)
		balancer.switchTo(empty)
		first.Server.Kill()
		running.saysInTheEnd("stored a base", 2)
		require.Equal(t, 1.0, backupMetric(t, metrics, "abandoned_timelines"))
		timelines := b.timelines(t)
		backups{place: b.place, only: timelines[1].Timeline}.stores(t, putNumbered(empty, "new", 10))
		b.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "0")
		file := filepath.Join(t.TempDir(), "snapshot")
		for _, args := range [][]string{
			{"status"}, {"status", "--quick"}, {"verify"}, {"verify", "--revision", "6"}, {"verify", "--endpoints", balancer.url},
			{"restore", "--snapshot-file", file}, {"restore", "--snapshot-file", file, "--revision", "6"},
			{"restore", "--data-dir", file}, {"restore", "--prefix", "old", "--endpoints", balancer.url}, {"diff", "6"},
		} {
			b.refuses(t, "add --timeline "+timelines[0].Timeline, args[0], args[1:]...)
		}

		restored := b.restored(t, "--timeline", timelines[0].Timeline)
		require.Equal(t, "1", storedValue(restored, "old4"))
		balancer.switchTo(restored)
		empty.Server.Kill()
		running.saysInTheEnd("stored a base", 3)
		require.Zero(t, backupMetric(t, metrics, "abandoned_timelines"))
		b.must(t, "status")
		b.must(t, "verify", "--endpoints", balancer.url)
	})
}

func TestBackupFindsEachLossThatHappenedWhileItWasStopped(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b, encrypt := backups{place: filepath.Join(t.TempDir(), "it's here")}, []string{"--recipient", publicAgeKey}
	var last *Case
	// Each server has overtaken the previous one. The third has another cluster ID.
	for number, token := range []string{"same", "same", "other"} {
		last = sourceOf(t, harness.Etched, "--initial-cluster-token", token)
		putNumbered(last, fmt.Sprint("server", number), 2+2*number)
		b.visit(t, last, encrypt...)
		require.Len(t, b.abandoned(t), number)
	}
	metrics := harness.FreePort(t)
	running := b.started(t, last.Server.URL(), append(encrypt, "--metrics-addr", metrics, "--keep-hourly", "1")...)
	require.Equal(t, 2.0, backupMetric(t, metrics, "abandoned_timelines"))
	stop(t, running)
	said, err := b.command("status", "--from", b.place).CombinedOutput()
	require.Error(t, err)
	_, advice, found := strings.Cut(string(said), "accept the loss: etchedutl")
	require.True(t, found, "%s", said)
	before := len(b.objects(t, "bases/*"))
	harness.RunProgram(t, "sh", "-c", `exec "$0"`+advice, harness.Binary("etchedutl"))
	require.Len(t, b.objects(t, "bases/*"), before)
	b.visit(t, last, encrypt...)
	b.must(t, "status")
}

func TestBackupTellsAnEmptyRestartFromAGapAfterACompaction(t *testing.T) {
	onEach(t, func(t *testing.T, first *Case) {
		b := inFolder(t)
		putNumbered(first, "old", 3)
		b.visit(t, first)
		compactPhysically(first, putNumbered(first, "unseen", 3))
		b.visit(t, first)
		require.Len(t, b.timelines(t), 1)
		b.must(t, "status")
		second := sourceOf(t, first.Server.Kind)
		compactPhysically(second, putNumbered(second, "new", 10))
		b.visit(t, second)
		b.refuses(t, lostData, "status")
	})
}

func TestEncryptedBackupTellsAnEmptyRestartFromAGapByTheTerm(t *testing.T) {
	onEach(t, func(t *testing.T, first *Case) {
		b, encrypt := inFolder(t), []string{"--recipient", publicAgeKey}
		first.Server.Stop(t)
		first.Server.Restart(t)
		first = caseOn(t, first.Server)
		putNumbered(first, "old", 3)
		b.visit(t, first, encrypt...)
		compactPhysically(first, putNumbered(first, "unseen", 3))
		b.visit(t, first, encrypt...)
		require.Len(t, b.timelines(t), 1)
		second := sourceOf(t, first.Server.Kind)
		compactPhysically(second, putNumbered(second, "new", 10))
		b.visit(t, second, encrypt...)
		b.refuses(t, lostData, "status")
	})
}

func TestBackupReportsNoLossAfterADeliberateRestore(t *testing.T) {
	onEach(t, func(t *testing.T, src *Case) {
		original, snapshot := inFolder(t), filepath.Join(t.TempDir(), "snapshot.db")
		putNumbered(src, "kept", 10)
		_, output, code := execute(t, "etcdctl", "snapshot", "save", snapshot, "--endpoints", src.Server.URL())
		require.Zero(t, code, output)
		putNumbered(src, "discarded", 3)
		original.visit(t, src)
		src.Server.Stop(t)
		for _, command := range [][]string{
			{"etchedutl", "backup", "restore", "--from", original.place, "--revision", "5"},
			{"etchedutl", "backup", "restore", "--from", original.place, "--revision", "2", "--bump-revision", "0"},
			{"etcdutl", "snapshot", "restore", snapshot},
			{"etchedutl", "recover", src.Server.DataDir, "--apply", "--initial-cluster-token", "other"},
		} {
			b, data := original.copied(t), filepath.Join(t.TempDir(), "data")
			_, output, code := execute(t, command[0], append(append(command[1:], "--data-dir", data), singleMember...)...)
			require.Zero(t, code, output)
			restored := caseOn(t, harness.Start(t, harness.Etched, "--data-dir", data))
			b.visit(t, restored)
			restored.Server.Kill()
			require.Len(t, b.timelines(t), 2, command)
			require.Empty(t, b.abandoned(t), command)
			b.must(t, "status")
		}
	})
}

func TestLossEndsWithTheOriginalVolumeButNotWithARestoreOfTheEmptyStore(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b, first := inFolder(t), sourceOf(t, harness.Etched)
	putNumbered(first, "old", 3)
	b.visit(t, first)
	b.visit(t, sourceOf(t, harness.Etched))
	lost := b.abandoned(t)
	require.Len(t, lost, 1)

	// The first server continues the empty timeline.
	returned := b.copied(t)
	returned.visit(t, first)
	returned.must(t, "status")

	b.visit(t, b.restored(t, "--timeline", b.timelines(t)[1].Timeline))
	require.Equal(t, lost, b.abandoned(t))
	b.visit(t, first)
	b.must(t, "status")
}

func TestLossOutlastsARestoreOfWhatTheEmptyServerWrote(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b, first, second := inFolder(t), sourceOf(t, harness.Etched), sourceOf(t, harness.Etched)
	putNumbered(first, "old", 20)
	b.visit(t, first)
	putNumbered(second, "new", 3)
	b.visit(t, second)
	lost := b.abandoned(t)
	require.Len(t, lost, 1)

	right := b.copied(t)
	right.visit(t, right.restored(t, "--timeline", lost[0], "--revision", "15"))
	right.must(t, "status")

	b.visit(t, b.restored(t, "--timeline", b.timelines(t)[1].Timeline, "--revision", "3"))
	require.Equal(t, lost, b.abandoned(t))
}

func TestBackupFindsAnOutdatedVolumeOfARestoredCluster(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b, first := inFolder(t), sourceOf(t, harness.Etched)
	putNumbered(first, "old", 3)
	b.visit(t, first)
	data := filepath.Join(t.TempDir(), "data")
	b.must(t, "restore", append([]string{"--data-dir", data}, singleMember...)...)
	restored := caseOn(t, harness.Start(t, harness.Etched, "--data-dir", data))
	b.visit(t, restored)
	putNumbered(restored, "copied", 3)
	restored.Server.Stop(t)
	outdated := filepath.Join(t.TempDir(), "data")
	require.NoError(t, exec.Command("cp", "-a", data, outdated).Run())
	restored.Server.Restart(t)
	putNumbered(caseOn(t, restored.Server), "lost", 3)
	b.visit(t, restored)
	b.must(t, "status")

	// A restore of the same state is deliberate.
	again := b.copied(t)
	again.visit(t, again.restored(t, "--revision", fmt.Sprint(bumpMargin+7), "--bump-revision", "0"))
	again.must(t, "status")

	b.visit(t, caseOn(t, harness.Start(t, harness.Etched, "--data-dir", outdated)))
	b.refuses(t, lostData, "status")
}

func TestBackupFindsAVolumeFromBeforeARestoredClustersFirstBase(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b, first := inFolder(t), sourceOf(t, harness.Etched)
	putNumbered(first, "old", 3)
	b.visit(t, first)
	source := b.timelines(t)[0].Timeline
	data, outdated := filepath.Join(t.TempDir(), "data"), filepath.Join(t.TempDir(), "data")
	b.must(t, "restore", append([]string{"--data-dir", data}, singleMember...)...)
	require.NoError(t, exec.Command("cp", "-a", data, outdated).Run())
	restored := caseOn(t, harness.Start(t, harness.Etched, "--data-dir", data))
	putNumbered(restored, "lost", 3)
	b.visit(t, restored)

	// A second restore of the same data has the same ID and term, but a higher bump.
	later := b.copied(t)
	later.visit(t, later.restored(t, "--timeline", source))
	later.must(t, "status")
	afterAnotherRestore := b.copied(t)
	afterAnotherRestore.visit(t, afterAnotherRestore.restored(t))
	afterAnotherRestore.must(t, "status")
	afterAnotherRestore.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "0")
	require.Len(t, afterAnotherRestore.timelines(t), 1)

	overtaken := b.copied(t)
	returned := caseOn(t, harness.Start(t, harness.Etched, "--data-dir", outdated))
	for _, b := range []backups{b, afterAnotherRestore} {
		b.visit(t, returned)
		b.refuses(t, lostData, "status")
	}
	putNumbered(returned, "new", 10)
	overtaken.visit(t, returned)
	overtaken.refuses(t, lostData, "status")
}

func TestBackupFindsAnOutdatedVolumeAfterARestoreThatContinuedTheTimeline(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b, first := inFolder(t), sourceOf(t, harness.Etched)
	balancer := laggingBalancerTo(t, first)
	running := b.started(t, balancer.url)
	b.stores(t, putNumbered(first, "old", 20))
	data, outdated := filepath.Join(t.TempDir(), "data"), filepath.Join(t.TempDir(), "data")
	b.must(t, "restore", append([]string{"--data-dir", data, "--bump-revision", "0"}, singleMember...)...)
	restored := caseOn(t, harness.Start(t, harness.Etched, "--data-dir", data))
	balancer.switchTo(restored)
	first.Server.Kill()
	b.stores(t, putNumbered(restored, "copied", 3))
	stop(t, running)
	restored.Server.Stop(t)
	require.NoError(t, exec.Command("cp", "-a", data, outdated).Run())
	restored.Server.Restart(t)
	putNumbered(caseOn(t, restored.Server), "lost", 3)
	b.visit(t, restored)
	require.Len(t, b.timelines(t), 1)
	require.Len(t, b.objects(t, "notes/restored-*"), 1)
	b.visit(t, caseOn(t, harness.Start(t, harness.Etched, "--data-dir", outdated)))
	b.refuses(t, lostData, "status")
}

func TestBackupReportsNoLossAfterEtcdutlRestoresALaterSnapshotOfARestoredCluster(t *testing.T) {
	onEach(t, func(t *testing.T, src *Case) {
		b := inFolder(t)
		for round := range 2 {
			b.visit(t, src)
			putNumbered(src, fmt.Sprint("kept", round), 20)
			snapshot, data := filepath.Join(t.TempDir(), "snapshot.db"), filepath.Join(t.TempDir(), "data")
			harness.RunTool(t, "etcdctl", "snapshot", "save", snapshot, "--endpoints", src.Server.URL())
			putNumbered(src, "discarded", 3)
			b.visit(t, src)
			harness.RunTool(t, "etcdutl", append([]string{"snapshot", "restore", snapshot, "--data-dir", data}, singleMember...)...)
			src.Server.Kill()
			src = caseOn(t, harness.Start(t, src.Server.Kind, "--data-dir", data))
		}
		b.visit(t, src)
		require.Len(t, b.timelines(t), 3)
		b.must(t, "status")
	})
}

func TestBackupReportsNoLossIfTheClusterHadNoKeys(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b, first := inFolder(t), sourceOf(t, harness.Etched)
	first.Put("a", "1")
	first.Delete("a")
	b.visit(t, first)
	b.visit(t, sourceOf(t, harness.Etched))
	require.Len(t, b.timelines(t), 2)
	b.must(t, "status")
}

func TestBackupStartsNoTimelineUntilItHasRecordedTheLoss(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b, first := inFolder(t), sourceOf(t, harness.Etched)
	first.Put("a", "1")
	b.visit(t, first)
	// A directory in its place keeps the note from being stored.
	require.NoError(t, os.MkdirAll(filepath.Join(b.objects(t, "notes")[0], "abandoned.zst", "full"), 0o700))
	running := b.run(t, sourceOf(t, harness.Etched).Server.URL())
	running.wait()
	require.False(t, running.command.ProcessState.Success())
	require.Len(t, b.timelines(t), 1)
}
