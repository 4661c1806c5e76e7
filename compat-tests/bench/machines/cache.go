// Gives both servers the same page cache. Some virtual machines evict pages after an idle minute although memory is free,
// unless a process has mapped them, as etcd does.

package main

import (
	"os"
	"path/filepath"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// withMappedCache maps the cached pages of the store's file from time to time, while `work` runs. It reads nothing from the disk.
func (m *member) withMappedCache(work func() error) error {
	if !m.mapsCache || m.server == "etcd" {
		return work()
	}
	file, err := os.Open(filepath.Join(m.dataDirectory(), "member", "snap", "db"))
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
