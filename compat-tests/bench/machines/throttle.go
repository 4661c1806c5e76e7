// A cgroup that limits the disk of the servers in it.

package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// The limits of a usual cloud volume, for each direction. The kernel enforces them in slices of time, and adds no latency.
const (
	operationsPerSecond = 3000
	bytesPerSecond      = 125_000_000
)

type throttle struct {
	directory  string
	device     string
	isVersion1 bool
}

// newThrottle creates a cgroup for the disk that has this path.
func newThrottle(path string) (*throttle, error) {
	var file unix.Stat_t
	if err := unix.Stat(path, &file); err != nil {
		return nil, err
	}
	device := fmt.Sprintf("%d:%d", unix.Major(file.Dev), unix.Minor(file.Dev))
	// A partition has the limits of its disk.
	if disk, err := os.ReadFile("/sys/dev/block/" + device + "/../dev"); err == nil && exists("/sys/dev/block/"+device+"/partition") {
		device = strings.TrimSpace(string(disk))
	}
	root := "/sys/fs/cgroup"
	limits := map[string]any{"io.max": fmt.Sprintf("riops=%[1]d wiops=%[1]d rbps=%[2]d wbps=%[2]d", operationsPerSecond, bytesPerSecond)}
	isVersion1 := exists(root + "/blkio")
	if isVersion1 {
		root, limits = root+"/blkio", map[string]any{}
		for _, direction := range []string{"blkio.throttle.read", "blkio.throttle.write"} {
			limits[direction+"_iops_device"], limits[direction+"_bps_device"] = operationsPerSecond, bytesPerSecond
		}
	}
	t := &throttle{filepath.Join(root, fmt.Sprint("etched-bench-", os.Getpid())), device, isVersion1}
	if err := os.Mkdir(t.directory, 0o755); err != nil {
		return nil, fmt.Errorf("a throttled disk needs root: %w", err)
	}
	for name, limit := range limits {
		if err := os.WriteFile(filepath.Join(t.directory, name), fmt.Append(nil, device, " ", limit), 0); err != nil {
			return nil, errors.Join(fmt.Errorf("cannot throttle the device %s: %w", device, err), t.remove())
		}
	}
	return t, nil
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

func (t *throttle) remove() error { return os.Remove(t.directory) }

// wrapper is the words before a command that runs in the cgroup.
func (t *throttle) wrapper() []string {
	return []string{"sh", "-ec", `echo $$ > "$0"/cgroup.procs; exec "$@"`, t.directory}
}

// traffic is the number of reads and writes so far, and their bytes.
func (t *throttle) traffic() (counts [4]float64) {
	sources := [4][2]string{{"io.stat", "rios="}, {"io.stat", "wios="}, {"io.stat", "rbytes="}, {"io.stat", "wbytes="}}
	if t.isVersion1 {
		operations, bytes := "blkio.throttle.io_serviced", "blkio.throttle.io_service_bytes"
		sources = [4][2]string{{operations, "Read "}, {operations, "Write "}, {bytes, "Read "}, {bytes, "Write "}}
	}
	for index, source := range sources {
		// A device has no line before its first operation.
		text, _ := os.ReadFile(filepath.Join(t.directory, source[0]))
		if match := regexp.MustCompile(`(?m)^` + t.device + ` .*` + source[1] + `(\d+)`).FindSubmatch(text); match != nil {
			counts[index], _ = strconv.ParseFloat(string(match[1]), 64)
		}
	}
	return counts
}
