package ctl

import (
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

// One damaged object must end neither later backups nor a restore that can do without it.

// flipABit damages the objects of a timeline whose names fit a pattern.
func (b backups) flipABit(t *testing.T, pattern string) {
	t.Helper()
	objects, err := filepath.Glob(filepath.Join(b.place, "*", pattern))
	require.NoError(t, err)
	require.NotEmpty(t, objects)
	for _, object := range objects {
		content, err := os.ReadFile(object)
		require.NoError(t, err)
		content[len(content)-1] ^= 1
		require.NoError(t, os.WriteFile(object, content, 0o600))
	}
}

// storesStates waits until the backup has so many records of members and users.
func (b backups) storesStates(t *testing.T, count int) {
	t.Helper()
	harness.Within(t, patience, "a state", func() bool {
		states, _ := filepath.Glob(filepath.Join(b.place, "*", "states", "*.zst"))
		return len(states) >= count
	})
}

func TestABackupReportsADamagedObjectAndContinues(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	for kind, newBases := range map[string]int{"states": 0, "bases": 1, "changes": 1} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			from, b := sourceOf(t, harness.Etched), inFolder(t)
			running := b.run(t, from.Server.URL())
			running.says("stored a base", 1)
			b.storesStates(t, 1)
			stored := strconv.FormatInt(b.reaches(t, from), 10)
			stop(t, running)
			b.flipABit(t, kind+"/*")
			b.refuses(t, "is damaged", "verify")
			if kind == "states" {
				said := b.must(t, "restore", "--revision", stored, "--data-dir", filepath.Join(t.TempDir(), "data"))
				require.Contains(t, said, "users, roles and passwords are restored as of ")
			}
			from.Put("later", "1")
			running = b.run(t, from.Server.URL())
			running.says("is damaged: its checksum is wrong; the backup continues without it", 1)
			running.says("stored a base", newBases)
			b.reaches(t, from)
			if kind == "states" {
				b.storesStates(t, 2)
			}
			stop(t, running)
			require.Contains(t, b.must(t, "verify", "--endpoints", from.Server.URL()), "the cluster has the same hash")
		})
	}
}
