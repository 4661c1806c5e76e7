package main

import (
	"fmt"
	"io/fs"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"etched.local/compat-tests/support/process"
)

// part is one measured stretch of a command.
type part struct {
	Name       string `json:"name"`
	Operations int64  `json:"operations"`
	Errors     int64  `json:"errors"`
	// Of -losses: what would be errors else.
	Lost       int64   `json:"lost"`
	FirstError string  `json:"first_error,omitempty"`
	Seconds    float64 `json:"seconds"`
	PerSecond  float64 `json:"per_second"`
	P50        float64 `json:"p50_ms"`
	P99        float64 `json:"p99_ms"`
	P999       float64 `json:"p999_ms"`
	Max        float64 `json:"max_ms"`
	// Of the server and of this program, user and system; the server's needs -pid.
	ServerCPU float64 `json:"server_cpu_seconds"`
	LoadCPU   float64 `json:"load_cpu_seconds"`
	// Resident bytes of the server: when the part began, and at most since.
	MemoryBefore float64 `json:"memory_before_bytes"`
	MemoryPeak   float64 `json:"memory_peak_bytes"`
}

// processes are those of a server: its members'. Without any nothing is measured of it.
type processes []int

func (p *processes) String() string { return fmt.Sprint(*p) }

func (p *processes) Set(list string) error {
	for text := range strings.SplitSeq(list, ",") {
		pid, err := strconv.Atoi(text)
		if err != nil || pid < 1 {
			return fmt.Errorf("%q is no process", text)
		}
		*p = append(*p, pid)
	}
	return nil
}

// sum adds up what is read of each process.
func (p processes) sum(read func(pid int) (float64, error)) (float64, error) {
	var all float64
	for _, pid := range p {
		one, err := read(pid)
		if err != nil {
			return 0, err
		}
		all += one
	}
	return all, nil
}

func (p processes) cpu() (float64, error) { return p.sum(process.CPUSeconds) }

func (p processes) memory(field string) (float64, error) {
	return p.sum(func(pid int) (float64, error) { return memoryOf(pid, field) })
}

// meter is a part that is under way.
type meter struct {
	pids      processes
	began     time.Time
	serverCPU float64
	ownCPU    float64
	memory    float64
}

func startMeter(pids processes) (*meter, error) {
	m := &meter{pids: pids}
	for _, pid := range pids {
		if err := process.ResetPeakMemory(pid); err != nil {
			return nil, err
		}
	}
	var err error
	if m.memory, err = pids.memory("VmRSS"); err != nil {
		return nil, err
	}
	if m.serverCPU, err = pids.cpu(); err != nil {
		return nil, err
	}
	m.ownCPU, err = ownCPU()
	m.began = time.Now()
	return m, err
}

// stop closes the part with what happened in it.
func (m *meter) stop(name string, o *outcome) (part, error) {
	seconds := time.Since(m.began).Seconds()
	if o.took > 0 {
		seconds = o.took.Seconds()
	}
	p := part{Name: name, Operations: o.operations, Errors: o.errors, Seconds: seconds, MemoryBefore: m.memory}
	if o.first != nil {
		p.FirstError = o.first.Error()
	}
	p.PerSecond = float64(o.operations) / seconds
	p.P50, p.P99 = milliseconds(o.latency.quantile(0.5)), milliseconds(o.latency.quantile(0.99))
	p.P999, p.Max = milliseconds(o.latency.quantile(0.999)), milliseconds(o.latency.max)
	own, err := ownCPU()
	if err != nil {
		return p, err
	}
	server, err := m.pids.cpu()
	if err != nil {
		return p, err
	}
	p.LoadCPU, p.ServerCPU = own-m.ownCPU, server-m.serverCPU
	p.MemoryPeak, err = m.pids.memory("VmHWM")
	return p, err
}

func milliseconds(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

func ownCPU() (float64, error) {
	var usage syscall.Rusage
	err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
	return float64(usage.Utime.Nano()+usage.Stime.Nano()) / 1e9, err
}

// memoryOf reads a field of the server's status, in bytes.
func memoryOf(pid int, field string) (float64, error) {
	kibibytes, err := process.StatusField(pid, field)
	return float64(kibibytes << 10), err
}

// bytesOnDisk adds up the blocks of a folder's files. Ignores a file that is removed at the same time.
func bytesOnDisk(folder string) (float64, error) {
	var blocks int64
	err := filepath.WalkDir(folder, func(_ string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return nil
		}
		if info, err := entry.Info(); err == nil {
			if stat, ok := info.Sys().(*syscall.Stat_t); ok {
				blocks += stat.Blocks
			}
		}
		return nil
	})
	return float64(blocks) * 512, err
}
