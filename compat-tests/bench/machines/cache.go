// Gives both servers the same page cache. Some virtual machines evict pages after an idle minute although memory is free,
// unless a process has mapped them, as etcd does.

package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"etched.local/compat-tests/support/disks"
)

// pageOutBytes is the size of one process_madvise call, which accepts less than 2 GiB.
const pageOutBytes = 1 << 30

// evictCache removes the running server's files from the page cache, if --cold-cache asks for that.
func (m *member) evictCache() error {
	if !m.evictsCache {
		return nil
	}
	// The first eviction also writes the dirty pages, which the kernel would not page out.
	evict := func() error {
		_, err := disks.Evict(m.DataDir)
		return err
	}
	return runSteps(evict, m.pageOutDatabase, evict)
}

// pageOutDatabase evicts the pages that the server has mapped from its database.
func (m *member) pageOutDatabase() error {
	mappings, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", m.process.Pid()))
	if err != nil {
		return err
	}
	process, err := unix.PidfdOpen(m.process.Pid(), 0)
	if err != nil {
		return err
	}
	defer unix.Close(process)
	for line := range strings.Lines(string(mappings)) {
		if !strings.HasSuffix(line, "/member/snap/db\n") {
			continue
		}
		var start, end uintptr
		if _, err := fmt.Sscanf(line, "%x-%x", &start, &end); err != nil {
			return err
		}
		for ; start < end; start += pageOutBytes {
			vector := [2]uintptr{start, min(pageOutBytes, end-start)}
			_, _, errno := unix.Syscall6(unix.SYS_PROCESS_MADVISE, uintptr(process), uintptr(unsafe.Pointer(&vector)), 1, unix.MADV_PAGEOUT, 0, 0)
			if errno != 0 {
				return fmt.Errorf("process_madvise: %w", errno)
			}
		}
	}
	return nil
}

// withMappedCache maps the cached pages of the store's file from time to time, while `work` runs. It reads nothing from the disk.
func (m *member) withMappedCache(work func() error) error {
	if !m.mapsCache || m.server == "etcd" {
		return work()
	}
	file, err := os.Open(filepath.Join(m.DataDir, "member", "snap", "db"))
	if err != nil {
		return err
	}
	defer file.Close()
	status, err := file.Stat()
	if err != nil {
		return err
	}
	data, err := unix.Mmap(int(file.Fd()), 0, int(status.Size()), unix.PROT_READ, unix.MAP_SHARED)
	if err != nil {
		return err
	}
	defer unix.Munmap(data)
	if err := unix.Madvise(data, unix.MADV_RANDOM); err != nil {
		return err
	}
	done, page := make(chan error), os.Getpagesize()
	go func() { done <- work() }()
	cached, isMapped := make([]byte, len(data)/page+1), make([]bool, len(data)/page)
	for {
		select {
		case err := <-done:
			return err
		case <-time.After(time.Second / 4):
		}
		// After an error, the pages only stay unmapped.
		_, _, _ = unix.Syscall(unix.SYS_MINCORE, uintptr(unsafe.Pointer(&data[0])), uintptr(len(data)), uintptr(unsafe.Pointer(&cached[0])))
		for end := 0; end < len(isMapped); end++ {
			first := end
			for ; end < len(isMapped) && cached[end]&1 == 1 && !isMapped[end]; end++ {
				isMapped[end] = true
			}
			if first < end {
				_ = unix.Madvise(data[first*page:end*page], unix.MADV_POPULATE_READ)
			}
		}
	}
}
