// The resources that a process uses, as /proc shows them.

package process

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// StatusField reads a number from the status of a process. The kernel gives sizes in KiB.
func StatusField(pid int, field string) (value int64, err error) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0, err
	}
	_, rest, _ := strings.Cut(string(text), "\n"+field+":")
	if _, err := fmt.Sscan(rest, &value); err != nil {
		return 0, fmt.Errorf("%s of process %d: %w", field, pid, err)
	}
	return value, nil
}

// ResetPeakMemory sets VmHWM back to what is resident now.
func ResetPeakMemory(pid int) error {
	return os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0)
}

// CPUSeconds is the user and system time of a process.
func CPUSeconds(pid int) (float64, error) { return cpuSecondsIn(fmt.Sprint("/proc/", pid)) }

// Thread is a thread's name, and its user and system time.
type Thread struct {
	Name       string
	CPUSeconds float64
}

// Threads returns those of a process by their directories. It leaves out a thread that ends at the same time.
func Threads(pid int) map[string]Thread {
	threads := map[string]Thread{}
	tasks, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*", pid))
	for _, task := range tasks {
		name, nameErr := os.ReadFile(task + "/comm")
		if seconds, err := cpuSecondsIn(task); nameErr == nil && err == nil {
			threads[task] = Thread{strings.TrimSpace(string(name)), seconds}
		}
	}
	return threads
}

func cpuSecondsIn(directory string) (float64, error) {
	const ticksPerSecond = 100
	text, err := os.ReadFile(directory + "/stat")
	if err != nil {
		return 0, err
	}
	// The second field is a name in parentheses, which may have spaces. The times are the 14th and 15th.
	fields := strings.Fields(string(text[bytes.LastIndexByte(text, ')')+1:]))
	if len(fields) < 13 {
		return 0, fmt.Errorf("%s/stat has too few fields", directory)
	}
	var user, system float64
	_, err = fmt.Sscan(fields[11]+" "+fields[12], &user, &system)
	return (user + system) / ticksPerSecond, err
}
