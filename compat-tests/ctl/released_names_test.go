package ctl

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

// Scripts and dashboards depend on the names of commands, flags, feature gates, metrics and JSON fields. Each file in
// testdata/released lists those of one release, and the programs under test must still have all of them.
//
// To record a release, run this in compat-tests, with its etchedutl beside its server:
//
//	ETCHED_RECORD_NAMES=VERSION ./run --server PROGRAM --only ReleasedName ctl
//
// This adds to an existing file, and removes nothing. So record the releases again when a collector learns a new output.
const releasedNames = "testdata/released"

// nameSet has lines such as "flag etched --name", "metric etcd_server_has_leader" and "json status .members[].id".
type nameSet map[string]bool

func (s nameSet) add(words ...string) { s[strings.Join(words, " ")] = true }

// readNames returns the names and the comments of a file.
func readNames(t *testing.T, path string) (names nameSet, comments []string) {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	names = nameSet{}
	for _, line := range strings.Split(strings.TrimSpace(string(text)), "\n") {
		if strings.HasPrefix(line, "#") {
			comments = append(comments, line)
		} else {
			names.add(line)
		}
	}
	return names, comments
}

func recordNames(t *testing.T, path string, found nameSet) {
	t.Helper()
	comments := []string{"# Recorded from the programs of this release. See released_names_test.go."}
	if _, err := os.Stat(path); err == nil {
		var earlier nameSet
		earlier, comments = readNames(t, path)
		maps.Copy(found, earlier)
	}
	lines := append(comments, slices.Sorted(maps.Keys(found))...)
	require.NoError(t, os.WriteFile(path, []byte(strings.Join(lines, "\n")+"\n"), 0o644))
}

func TestNoReleasedNameHasBeenRemoved(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	found := collectNames(t)
	if version := os.Getenv("ETCHED_RECORD_NAMES"); version != "" {
		recordNames(t, filepath.Join(releasedNames, version+".txt"), found)
		return
	}
	releases, err := filepath.Glob(filepath.Join(releasedNames, "*.txt"))
	require.NoError(t, err)
	require.NotEmpty(t, releases)
	for _, release := range releases {
		released, _ := readNames(t, release)
		maps.DeleteFunc(released, func(name string, _ bool) bool { return found[name] })
		if len(released) > 0 {
			t.Errorf("these names of %s are missing:\n%s", release, strings.Join(slices.Sorted(maps.Keys(released)), "\n"))
		}
	}
}
