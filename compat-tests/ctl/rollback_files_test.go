package ctl

// Owners, links and mount points on the way back to etcd.

import (
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

// stoppedEtched returns a data directory with the key a.
func stoppedEtched(t *testing.T) string {
	t.Helper()
	harness.NeedsEtched(t)
	etchedMember := etched(t)
	etchedMember.Put("a", "1")
	etchedMember.Server.Stop(t)
	return etchedMember.Server.DataDir
}

// scriptIn runs shell commands in a directory. $0 is etchedutl.
func scriptIn(t *testing.T, dir, script string, wrapper ...string) {
	t.Helper()
	args := append(wrapper, "sh", "-ec", script, harness.Binary("etchedutl"))
	command := exec.Command(args[0], args[1:]...)
	command.Dir = dir
	harness.MustRun(t, command)
}

func requireKeyA(t *testing.T, kind harness.Kind, data string) {
	t.Helper()
	c := sourceOf(t, kind, "--data-dir", data)
	require.Equal(t, "a\n1\n", c.Must("get", "a"))
	c.Server.Stop(t)
}

func TestRollbackAsRootKeepsOwnerAndMountPoints(t *testing.T) {
	t.Parallel()
	harness.Needs(t, "root")
	data := stoppedEtched(t)
	top := filepath.Dir(data)
	scriptIn(t, top, `cp -a data mounted; mv mounted/member/wal volume; mkdir mounted/member/wal; chown -R 1234:5678 .
		"$0" migrate --to etcd --data-dir data --out-dir new/data
		"$0" migrate --to etcd --data-dir data --in-place
		mount --bind volume mounted/member/wal
		"$0" migrate --to etcd --data-dir mounted --in-place
		umount mounted/member/wal; mv -T volume mounted/member/wal`, "unshare", "--mount")
	require.NoError(t, filepath.Walk(top, func(path string, info fs.FileInfo, err error) error {
		require.NoError(t, err)
		stat := info.Sys().(*syscall.Stat_t)
		require.Equal(t, [2]uint32{1234, 5678}, [2]uint32{stat.Uid, stat.Gid}, path)
		return nil
	}))
	requireKeyA(t, harness.Etcd, top+"/mounted")
}

func TestRollbackAcceptsVolumeRootAsOutDir(t *testing.T) {
	t.Parallel()
	out := t.TempDir()
	require.NoError(t, os.Mkdir(out+"/lost+found", 0o700))
	etchedutlOutput(t, "migrate", "--to", "etcd", "--data-dir", stoppedEtched(t), "--out-dir", out)
	require.DirExists(t, out+"/lost+found")
	requireKeyA(t, harness.Etcd, out)
}

func TestInPlaceRollbackKeepsSymlinksAndIsRepeatable(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		data := stoppedEtched(t)
		// These scripts undo the last steps, and so make the states that a killed command leaves.
		const storeIsOld = `mkdir member.moving-in; (cd member/snap; mkdir -p snap.restore/snap; mv db snap.restore/snap; ln snap.etched/db .)`
		const logIsOld = storeIsOld + `; mv member.moving-in member.moving-out; mv member/snap/*.snap member/snap/snap.restore/snap
			cd member/wal; mkdir wal.restore; mv *.wal wal.restore; mv wal.etched/* .`
		for _, row := range [][2]string{{"member", "mkdir member.moving-in"}, {"member/wal", logIsOld}, {"member/snap", storeIsOld}} {
			link, target := filepath.Join(data, row[0]), filepath.Join(t.TempDir(), "target")
			require.NoError(t, os.Rename(link, target))
			require.NoError(t, os.Symlink(target, link))
			scriptIn(t, data, "touch member/wal/foreign")
			command := []string{"migrate", "--to", string(kind), "--in-place", "--data-dir", data}
			etchedutlOutput(t, command...)
			linkTarget, err := os.Readlink(link)
			require.NoError(t, err)
			require.Equal(t, target, linkTarget)

			scriptIn(t, data, row[1])
			require.Contains(t, refusal(t, data), "was interrupted")
			require.Contains(t, etchedutlOutput(t, command...), "wal/wal.etched")
			require.FileExists(t, data+"/member/wal/foreign")
			requireKeyA(t, kind, data)
			requireKeyA(t, harness.Etched, data)
			require.NoError(t, os.Remove(link))
			require.NoError(t, os.Rename(target, link))
		}
	})
}
