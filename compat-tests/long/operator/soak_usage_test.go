//go:build load

// What the processes of the long run use, and whether that grows.

package operator

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// gauges may grow by a tenth and by their slack. The log comes and goes in files of 64 MB.
var gauges = [...]struct {
	name  string
	slack int64
}{
	{"member: memory, KiB", 4 << 10}, {"member: threads", 2}, {"member: descriptors", 4},
	{"member: files", 1}, {"member: disk space, KiB", 64 << 10},
	{"backup: memory, KiB", 4 << 10}, {"backup: descriptors", 4},
}

// usage has a value for each gauge.
type usage [len(gauges)]int64

func measure(member int, dir string, backup int) usage {
	var files, blocks int64
	must(filepath.Walk(dir, func(_ string, file fs.FileInfo, err error) error {
		// The member can remove a file during the walk.
		if err == nil && !file.IsDir() {
			files, blocks = files+1, blocks+file.Sys().(*syscall.Stat_t).Blocks
		}
		return nil
	}))
	return usage{statusOf(member, "RssAnon"), statusOf(member, "Threads"), descriptors(member), files, blocks / 2,
		statusOf(backup, "RssAnon"), descriptors(backup)}
}

func statusOf(pid int, field string) (value int64) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	must(err)
	_, rest, _ := strings.Cut(string(text), "\n"+field+":")
	_, err = fmt.Sscan(rest, &value)
	must(err)
	return value
}

func descriptors(pid int) int64 {
	open, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
	must(err)
	return int64(len(open))
}

// requireFlat compares the medians of the second and the last third of the run. In the first third, the caches fill.
func requireFlat(t *testing.T, usages []usage) {
	require.GreaterOrEqual(t, len(usages), 3, "the run is too short")
	for at, gauge := range gauges {
		var medians [3]int64
		for third := range medians {
			var values []int64
			for _, one := range usages[third*len(usages)/3 : (third+1)*len(usages)/3] {
				values = append(values, one[at])
			}
			slices.Sort(values)
			medians[third] = values[len(values)/2]
		}
		t.Logf("%-24s %8d", gauge.name, medians)
		if medians[2] > medians[1]+medians[1]/10+gauge.slack {
			t.Errorf("%s: this grows", gauge.name)
		}
	}
}
