// Package slots limits the servers that all test programs of a checkout run at the same time.
//
// A slot is a lock on one byte of the file target/slots. So it works across namespaces, and the kernel frees the slots
// of a program that is killed. python/slots.py follows the same protocol.
//
// A test waits only once, before its first server. Its further servers get slots at once, also above the limit, and
// then the next tests wait longer. So no test waits while it holds slots, or while its leases and deadlines run.
package slots

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// Servers under test mostly wait.
	perCPU = 14
	// Byte 0 is locked while a program counts and takes slots. Servers beyond the last slot are not counted.
	mutexByte, lastSlot = 0, 128
	// A larger test waits only for this many free slots. Otherwise the smaller ones would always overtake it.
	awaitedAtMost = 3
	pollInterval  = 50 * time.Millisecond
)

type scheduler struct {
	path  string
	limit int
	// If no slot changes for this long, one test starts anyway. The holders may depend on it: `go test` does not start
	// the parallel subtests of a holder while waiting tests use up -parallel.
	standstill time.Duration
	// The tests of one program start in their order.
	queue sync.Mutex
}

var shared = sync.OnceValue(func() *scheduler {
	_, here, _, _ := runtime.Caller(0)
	text := cmp.Or(os.Getenv("ETCHED_TEST_SERVERS"), strconv.Itoa(perCPU*runtime.NumCPU()))
	limit, err := strconv.Atoi(text)
	if err != nil || limit < 1 {
		panic(fmt.Sprintf("ETCHED_TEST_SERVERS must be a positive number, but is %q", text))
	}
	return &scheduler{path: filepath.Join(here, "../../../target/slots"), limit: limit, standstill: 30 * time.Second}
})

// Permit holds the slots of one test. It is not safe for concurrent use.
type Permit struct {
	file *os.File
	held []int64
}

// Acquire waits until there is room for this many servers. It panics if the file cannot be used.
func Acquire(servers int) *Permit { return shared().acquire(servers) }

func (s *scheduler) acquire(servers int) *Permit {
	s.queue.Lock()
	defer s.queue.Unlock()
	p := s.open()
	var before []int64
	for changed := time.Now(); ; time.Sleep(pollInterval) {
		p.lock(unix.F_WRLCK, mutexByte)
		free := p.free()
		if !slices.Equal(free, before) {
			before, changed = free, time.Now()
		}
		fits := lastSlot-len(free)+min(servers, awaitedAtMost, s.limit) <= s.limit
		if fits || time.Since(changed) > s.standstill {
			p.Grow(servers)
			p.lock(unix.F_UNLCK, mutexByte)
			return p
		}
		p.lock(unix.F_UNLCK, mutexByte)
	}
}

func (s *scheduler) open() *Permit {
	check(os.MkdirAll(filepath.Dir(s.path), 0o777))
	file, err := os.OpenFile(s.path, os.O_RDWR|os.O_CREATE, 0o666)
	check(err)
	return &Permit{file: file}
}

// Grow takes slots until the permit has this many. It does not wait for room. After Release, it does nothing.
func (p *Permit) Grow(servers int) {
	if p.file == nil || servers <= len(p.held) {
		return
	}
	p.lock(unix.F_WRLCK, mutexByte)
	defer p.lock(unix.F_UNLCK, mutexByte)
	free := p.free()
	for _, slot := range free[:min(len(free), servers-len(p.held))] {
		p.lock(unix.F_WRLCK, slot)
		p.held = append(p.held, slot)
	}
}

// Release frees all slots of the permit.
func (p *Permit) Release() {
	check(p.file.Close())
	p.file = nil
}

func (p *Permit) free() (free []int64) {
	for slot := int64(1); slot <= lastSlot; slot++ {
		probe := unix.Flock_t{Type: unix.F_WRLCK, Start: slot, Len: 1}
		check(unix.FcntlFlock(p.file.Fd(), unix.F_OFD_GETLK, &probe))
		if probe.Type == unix.F_UNLCK && !slices.Contains(p.held, slot) {
			free = append(free, slot)
		}
	}
	return free
}

func (p *Permit) lock(kind int16, offset int64) {
	var err error = unix.EINTR
	for errors.Is(err, unix.EINTR) {
		err = unix.FcntlFlock(p.file.Fd(), unix.F_OFD_SETLKW, &unix.Flock_t{Type: kind, Start: offset, Len: 1})
	}
	check(err)
}

func check(err error) {
	if err != nil {
		panic(fmt.Errorf("cannot use the slots of the test servers: %w", err))
	}
}
