package harness

// What keeps a slow machine from failing the tests that are not about time.

import (
	"os"
	"runtime"
	"time"

	"golang.org/x/sys/unix"
)

// StableLeader is the flag for a cluster whose test needs no election after the first one. Members shorten their first
// timeout, so three of them start only about half a second later. A lease then lasts at least five seconds.
const StableLeader = "--election-timeout=3000"

const (
	// Timeouts are chosen for up to this load average on each CPU.
	usualLoad = 4
	// A test that hangs fails after this multiple of its timeout at the latest.
	stretchAtMost = 4
)

// Patience stretches a timeout that only ends a test that hangs, in proportion to the overload of the machine. It changes
// nothing for the tests about time, for which `run` sets ETCHED_TESTS_TIMED.
func Patience(timeout time.Duration) time.Duration {
	var info unix.Sysinfo_t
	if os.Getenv("ETCHED_TESTS_TIMED") != "" || unix.Sysinfo(&info) != nil {
		return timeout
	}
	return stretch(timeout, float64(info.Loads[0])/(1<<unix.SI_LOAD_SHIFT)/float64(runtime.NumCPU()))
}

func stretch(timeout time.Duration, load float64) time.Duration {
	return time.Duration(float64(timeout) * min(max(load/usualLoad, 1), stretchAtMost))
}
