package ctl

// What etchedutl leaves on disk when a signal ends it.

import (
	"bytes"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

const plantedSecret = "planted-secret"

// holdSource holds the first thread that has written the secret to a named file. It creates the file $HELD, and waits
// until that is removed.
const holdSource = `
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static int was_held;

static ssize_t hold(int fd, const void *bytes, ssize_t written) {
	static const char secret[] = "` + plantedSecret + `";
	struct stat file;
	if (written > 0 && memmem(bytes, written, secret, sizeof secret - 1) && !fstat(fd, &file) && S_ISREG(file.st_mode)
		&& file.st_nlink && !__sync_lock_test_and_set(&was_held, 1)) {
		close(creat(getenv("HELD"), 0600));
		while (!access(getenv("HELD"), F_OK)) usleep(5000);
	}
	return written;
}

ssize_t write(int fd, const void *bytes, size_t length) {
	ssize_t (*real)(int, const void *, size_t) = dlsym(RTLD_NEXT, "write");
	return hold(fd, bytes, real(fd, bytes, length));
}

ssize_t pwrite64(int fd, const void *bytes, size_t length, off64_t at) {
	ssize_t (*real)(int, const void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pwrite64");
	return hold(fd, bytes, real(fd, bytes, length, at));
}
`

// heldTool is a run of etchedutl that has written the secret, and is held there.
type heldTool struct {
	*copying
	held string
}

// toolIn builds a command that has dir as its working directory and as TMPDIR. env sets the actions of its signals.
func toolIn(dir, signals string, args ...string) *exec.Cmd {
	command := exec.Command("env", append([]string{signals, harness.Binary("etchedutl")}, args...)...)
	command.Dir, command.Env = dir, append(os.Environ(), "TMPDIR="+dir)
	return command
}

func holdTool(t *testing.T, preload string, command *exec.Cmd) heldTool {
	t.Helper()
	held := filepath.Join(t.TempDir(), "held")
	command.Env = append(command.Env, preload, "HELD="+held)
	tool := heldTool{follow(t, command), held}
	harness.Within(t, patience, "the secret is written", func() bool {
		select {
		case <-tool.done:
			t.Fatalf("it has ended: %s", tool.stderr.String())
		default:
		}
		_, err := os.Stat(held)
		return err == nil
	})
	return tool
}

func (tool heldTool) succeeds() {
	tool.t.Helper()
	require.NoError(tool.t, os.Remove(tool.held))
	tool.wait()
	require.True(tool.t, tool.command.ProcessState.Success(), tool.stderr.String())
}

func filesWithSecret(t *testing.T, dir string) (found []string) {
	t.Helper()
	require.NoError(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		content, err := os.ReadFile(path)
		if bytes.Contains(content, []byte(plantedSecret)) {
			found = append(found, path)
		}
		return err
	}))
	return found
}

// secretBackup returns the flags that read an encrypted backup of src.
func secretBackup(t *testing.T, src *Case) string {
	t.Helper()
	b := inFolder(t)
	stop(t, b.started(t, src.Server.URL(), "--recipient", publicAgeKey))
	return " --from " + b.place + " --identity " + ageKeyFile(t, secretAgeKey)
}

func TestSignalsLeaveNoCopyOfTheData(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	preload := harness.Preload(t, holdSource)
	src, snapshot := sourceOf(t, harness.Etcd), filepath.Join(t.TempDir(), "snapshot")
	src.Put("secret", plantedSecret)
	src.Must("snapshot", "save", snapshot)
	src.Put("later", "1")
	from := secretBackup(t, src)
	src.Server.Stop(t)
	etcdData, etchedData := copied(t, src.Server.DataDir), filepath.Join(t.TempDir(), "data")
	src.Server.Restart(t)
	etchedutlOutput(t, "snapshot", "restore", snapshot, "--data-dir", etchedData)
	inPlace, linked := copied(t, etchedData), copied(t, etchedData)
	require.NoError(t, os.Rename(linked+"/member/wal", linked+"/log"))
	require.NoError(t, os.Symlink("../log", linked+"/member/wal"))

	signals := []syscall.Signal{syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGQUIT}
	for i, run := range []struct{ name, line, dir string }{
		{"verify", "backup verify" + from, ""},
		{"backup to a snapshot", "backup restore --snapshot-file out.db" + from, ""},
		{"backup to etched", "backup restore --data-dir out" + from, ""},
		{"backup to etcd", "backup restore --data-dir out --to etcd" + from, ""},
		{"snapshot to etched", "snapshot restore --data-dir out " + snapshot, ""},
		{"snapshot to etcd", "snapshot restore --data-dir out --to etcd " + snapshot, ""},
		{"recover", "recover --apply --data-dir out " + etcdData, ""},
		{"copy", "migrate --data-dir out --from " + src.Server.URL(), ""},
		{"copy to a snapshot", "migrate --snapshot-file out.db --from " + src.Server.URL(), ""},
		{"export", "migrate --to etcd --out-dir out --data-dir " + etchedData, ""},
		{"rehearsal", "migrate --rehearse " + snapshot + " --data-dir " + etcdData, ""},
		{"in place", "migrate --to etcd --in-place --data-dir .", inPlace},
		{"in place with a link", "migrate --to etcd --in-place --data-dir .", linked},
		{"defrag", "defrag --data-dir .", copied(t, etcdData)},
	} {
		t.Run(run.name, func(t *testing.T) {
			dir, signal := run.dir, signals[i%len(signals)]
			if dir == "" {
				dir = t.TempDir()
			}
			command := func() *exec.Cmd { return toolIn(dir, "--default-signal", strings.Fields(run.line)...) }
			before := filesWithSecret(t, dir)
			tool := holdTool(t, preload, command())
			require.Greater(t, len(filesWithSecret(t, dir)), len(before))
			tool.signal(signal)
			tool.wait()
			status := tool.command.ProcessState.Sys().(syscall.WaitStatus)
			require.True(t, status.Signal() == signal || status.ExitStatus() == 128+int(signal), "%v", tool.command.ProcessState)
			require.False(t, status.CoreDump())
			require.Equal(t, before, filesWithSecret(t, dir))
			if strings.Contains(run.line, "-dir out") {
				require.DirExists(t, filepath.Join(dir, "out/member.restore"), "a server would start without the data")
			}
			output, err := command().CombinedOutput()
			require.NoError(t, err, "%s", output)
		})
	}
}

func TestNextRunRemovesOnlyWhatKilledRunsLeft(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	preload, dir := harness.Preload(t, holdSource), t.TempDir()
	src := sourceOf(t, harness.Etched)
	src.Put("secret", plantedSecret)
	verify := strings.Fields("backup verify" + secretBackup(t, src))
	// This run ignores SIGHUP, as under nohup.
	alive := holdTool(t, preload, toolIn(dir, "--ignore-signal=HUP", verify...))
	inUse := filesWithSecret(t, dir)
	alive.signal(syscall.SIGHUP)

	killed := holdTool(t, preload, toolIn(dir, "--default-signal", verify...))
	killed.signal(syscall.SIGKILL)
	killed.wait()
	require.Greater(t, len(filesWithSecret(t, dir)), len(inUse))
	require.NoError(t, toolIn(dir, "--default-signal", verify...).Run())
	require.Equal(t, inUse, filesWithSecret(t, dir))
	alive.succeeds()
	require.NoError(t, os.Remove(dir), "the directory is not empty")
}
