package main

import (
	"strings"

	"etched.local/compat-tests/support/process"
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
	for task, thread := range process.Threads(pid) {
		times[task] = threadTime{strings.TrimRight(thread.Name, "-0123456789 "), thread.CPUSeconds}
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
	processBefore, errBefore := process.CPUSeconds(b.pids[0])
	return func() {
		// The time of the process includes threads that have ended.
		if processAfter, err := process.CPUSeconds(b.pids[0]); err == nil && errBefore == nil {
			b.report.Values["CPU seconds of the leader"] = processAfter - processBefore
		}
		for name, seconds := range readThreadTimes(b.pids[0]).since(before) {
			b.report.Values["CPU seconds of the leader's thread "+name] = seconds
		}
	}
}
