package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// threadTime is the name of a thread without its number, and its CPU time so far.
type threadTime struct {
	name    string
	seconds float64
}

// threadTimes has the threads of a process by their directories in /proc.
type threadTimes map[string]threadTime

// readThreadTimes leaves out a thread that ends at the same time.
func readThreadTimes(pid int) threadTimes {
	times := threadTimes{}
	tasks, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*", pid))
	for _, task := range tasks {
		name, err := os.ReadFile(filepath.Join(task, "comm"))
		if err != nil {
			continue
		}
		if seconds, err := cpuInStat(filepath.Join(task, "stat")); err == nil {
			times[task] = threadTime{strings.TrimRight(string(name), "-0123456789 \n"), seconds}
		}
	}
	return times
}

// since returns the seconds that the threads of each name have used after an earlier reading.
func (t threadTimes) since(before threadTimes) map[string]float64 {
	used := map[string]float64{}
	for task, current := range t {
		used[current.name] += current.seconds - before[task].seconds
	}
	return used
}

// meterLeader returns a function that reports the CPU time of the leader's threads from now on.
func (b *bench) meterLeader() (stop func()) {
	if len(b.pids) == 0 {
		return func() {}
	}
	before := readThreadTimes(b.pids[0])
	processBefore, errBefore := cpuOf(b.pids[0])
	return func() {
		// The time of the process includes threads that have ended.
		if process, err := cpuOf(b.pids[0]); err == nil && errBefore == nil {
			b.report.Values["CPU seconds of the leader"] = process - processBefore
		}
		for name, seconds := range readThreadTimes(b.pids[0]).since(before) {
			b.report.Values["CPU seconds of the leader's thread "+name] = seconds
		}
	}
}
