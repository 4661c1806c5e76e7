package ctl

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// withFreePages fills a server so that it has history, a compaction, a lease and free pages.
func withFreePages(t *testing.T, kind harness.Kind) *Case {
	t.Helper()
	src := sourceOf(t, kind)
	Seed(src)
	src.Put("large", strings.Repeat("x", 1<<20))
	src.Delete("large")
	revision := src.Put("fig", "again").Header.Revision
	harness.Call(src.Case, src.KV.Compact, &pb.CompactionRequest{Revision: revision, Physical: true})
	src.Delete("date")
	src.Put("last", "1")
	return src
}

// sameAsEtcdutl runs both tools, each on a copy of its own, because etcdutl writes to the file that it hashes.
func sameAsEtcdutl(t *testing.T, file string, command ...string) {
	t.Helper()
	want, wantError, wantCode := execute(t, "etcdutl", append(command, copied(t, file))...)
	got, gotError, gotCode := execute(t, "etchedutl", append(command, copied(t, file))...)
	require.Equal(t, want, got, "%v: %s", command, gotError)
	require.Equal(t, wantCode, gotCode, command)
	require.True(t, strings.HasSuffix(wantError, gotError), "%v: etcdutl says %s, and etchedutl %s", command, wantError, gotError)
}

func TestEtcdSnapshotsAndDatabasesAreReadLikeEtcdutl(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd34, etcd35, harness.Etcd, harness.Etched}, func(t *testing.T, kind harness.Kind) {
		src, snapshot := withFreePages(t, kind), filepath.Join(t.TempDir(), "snapshot")
		src.Must("snapshot", "save", snapshot)
		src.Server.Stop(t)
		files := []string{snapshot}
		if kind != harness.Etched {
			files = append(files, filepath.Join(src.Server.DataDir, "member/snap/db"))
		}
		for _, file := range files {
			// The compaction is at revision 12, and the last write at 14.
			for _, revision := range []string{"0", "2", "12", "13", "99"} {
				sameAsEtcdutl(t, file, "hashkv", "--rev", revision)
			}
			sameAsEtcdutl(t, file, "snapshot", "status")
			before, err := os.ReadFile(file)
			require.NoError(t, err)
			hash := etchedutlOutput(t, "hashkv", file)
			restored := filepath.Join(t.TempDir(), "data")
			etchedutlOutput(t, "snapshot", "restore", file, "--skip-hash-check", "--data-dir", restored)
			require.Equal(t, hash, etchedutlOutput(t, "hashkv", filepath.Join(restored, "member/snap/db")))
			after, err := os.ReadFile(file)
			require.NoError(t, err)
			require.True(t, string(before) == string(after), "the file has changed")
		}
	})
}

func TestDefragOfEtcdDataDirRequiresStoppedEtcd(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd34, etcd35, harness.Etcd}, func(t *testing.T, kind harness.Kind) {
		src := withFreePages(t, kind)
		data := src.Server.DataDir
		store := filepath.Join(data, "member/snap/db")
		for _, command := range [][]string{{"defrag", "--data-dir", data}, {"hashkv", store}} {
			_, stderr, code := execute(t, "etchedutl", append(command, "--timeout=1ms")...)
			require.Equal(t, 1, code)
			require.Contains(t, stderr, "in use by another process")
		}
		src.Server.Stop(t)
		require.NoError(t, os.Chmod(store, 0o660))
		// The hash of the status covers all buckets.
		hash := func() string { return strings.Split(etchedutlOutput(t, "snapshot", "status", store), ",")[0] }
		before := hash()
		etchedutlOutput(t, "defrag", "--data-dir", data)
		require.Equal(t, before, hash())
		info, err := os.Stat(store)
		require.NoError(t, err)
		require.Less(t, info.Size(), int64(1<<19))
		require.Equal(t, os.FileMode(0o660), info.Mode())
		src.Server.Restart(t)
		require.EqualValues(t, 15, caseOn(t, src.Server).Put("after", "1").Header.Revision)
	})
}
