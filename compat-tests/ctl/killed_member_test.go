package ctl

// The offline commands on the directory of a member that was killed.

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

func TestDatabaseOfKilledMemberIsRefusedUntilCleanStop(t *testing.T) {
	harness.EachKind(t, []harness.Kind{harness.Etched, etcd35, harness.Etcd}, func(t *testing.T, kind harness.Kind) {
		data := filepath.Join(t.TempDir(), "my data")
		src := sourceOf(t, kind, "--backend-batch-interval=1h")
		require.NoError(t, os.Symlink(src.Server.DataDir, data))
		store := filepath.Join(data, "member/snap/db")
		commands := [][]string{{"hashkv", store}, {"snapshot", "restore", store, "--skip-hash-check", "--data-dir", t.TempDir()}}
		if kind != harness.Etched {
			commands = append(commands, []string{"snapshot", "status", store})
		}
		src.Put("a", "1")
		src.Put("a", "2")
		src.Server.Kill()
		for _, command := range commands {
			stdout, stderr, code := execute(t, "etchedutl", command...)
			require.Equal(t, 1, code, stdout)
			require.Contains(t, stderr, "killed")
		}
		_, stderr, _ := execute(t, "etchedutl", "hashkv", store)
		require.Contains(t, stderr, "etchedutl recover '"+data+"' --apply")

		src.Server.Restart(t)
		// etcd serves before it handles signals. Until it notifies systemd, SIGTERM kills it.
		harness.Within(t, time.Minute, "the end of the start", func() bool {
			return len(src.Server.Lines("notifying init daemon")) > 0
		})
		src.Server.Stop(t)
		for _, command := range commands {
			etchedutlOutput(t, command...)
		}
		require.Equal(t, "3", strings.Split(etchedutlOutput(t, "hashkv", store), ", ")[1])
	})
}

func TestHashAcceptsDatabaseThatLacksNothingAfterKilledDefrag(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	src := sourceOf(t, harness.Etched)
	src.Put("secret", plantedSecret)
	src.Server.Stop(t)
	data := src.Server.DataDir
	store := filepath.Join(data, "member/snap/db")
	before := etchedutlOutput(t, "hashkv", store)
	tool := holdTool(t, harness.Preload(t, holdSource), toolIn(data, "--default-signal", "defrag", "--data-dir", data))
	require.NoError(t, tool.command.Process.Kill())
	tool.wait()
	require.FileExists(t, store+".new")
	require.Equal(t, before, etchedutlOutput(t, "hashkv", store))
	etchedutlOutput(t, "defrag", "--data-dir", data)
	require.NoFileExists(t, store+".new")
}
