//go:build load

// What the spared member and the backup use. The samples go to samples.csv, from which soak_plot.py draws a plot.

package operator

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"etched.local/compat-tests/support/process"
)

// record takes samples until the context ends. It writes each at once, so that an aborted run also leaves them.
func (s *soak) record(ctx context.Context, member int, dir string) {
	table, err := os.Create(filepath.Join(s.logs, "samples.csv"))
	must(err)
	defer table.Close()
	header := "seconds,revision,compacted"
	for _, gauge := range gauges {
		header += "," + gauge.column
	}
	_, err = fmt.Fprintln(table, header)
	must(err)
	start := time.Now()
	every(ctx, sampleInterval, func() {
		current := sample{time.Since(start), s.latest.Load(), s.compacted.Load(), s.visits.Load(), s.measure(member, dir),
			s.sawSnapshot.Swap(false)}
		s.samples = append(s.samples, current)
		row := fmt.Sprintf("%.0f,%d,%d", current.elapsed.Seconds(), current.revision, current.compacted)
		for _, value := range current.values {
			row += fmt.Sprint(",", value)
		}
		_, err := fmt.Fprintln(table, row)
		must(err)
	})
}

// watchSnapshots notices the member's snapshots for clients and for peers, until the context ends. Each has a thread.
func (s *soak) watchSnapshots(ctx context.Context, member int) {
	every(ctx, 200*time.Millisecond, func() {
		threads, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/comm", member))
		must(err)
		for _, thread := range threads {
			// The thread may have ended.
			if name, _ := os.ReadFile(thread); string(name) == "snapshot\n" {
				s.sawSnapshot.Store(true)
			}
		}
	})
}

// measure takes RssAnon as the memory: the resident heap and stacks, with what the allocator retains. It leaves out
// the program's code and the kernel's page cache.
func (s *soak) measure(member int, dir string) (values [gaugeCount]int64) {
	values[memberMemory] = statusOf(member, "RssAnon")
	values[memberDescriptors] = descriptors(member)
	values[memberThreads] = statusOf(member, "Threads")
	eachFile(dir, func(path string, kib int64) {
		values[memberFiles]++
		if filepath.Base(filepath.Dir(path)) == "wal" {
			values[memberWAL] += kib
		} else {
			values[memberData] += kib
		}
	})
	values[backupMemory] = statusOf(s.backup.Pid(), "RssAnon")
	values[backupDescriptors] = descriptors(s.backup.Pid())
	values[backupThreads] = statusOf(s.backup.Pid(), "Threads")
	eachFile(s.backupFolder(), func(_ string, kib int64) { values[backupData] += kib })
	return values
}

// eachFile reports the disk space that each file occupies.
func eachFile(dir string, visit func(path string, kib int64)) {
	must(filepath.Walk(dir, func(path string, file fs.FileInfo, err error) error {
		// The owner can remove a file during the walk.
		if err == nil && !file.IsDir() {
			visit(path, file.Sys().(*syscall.Stat_t).Blocks/2)
		}
		return nil
	}))
}

func statusOf(pid int, field string) int64 {
	value, err := process.StatusField(pid, field)
	must(err)
	return value
}

func descriptors(pid int) int64 {
	entries, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
	must(err)
	return int64(len(entries))
}
