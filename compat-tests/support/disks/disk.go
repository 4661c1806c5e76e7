// Package disks makes the disk under another program slow, hung or failing: each of its syncs waits for a Disk.
//
//	Start ──> this program again, which makes a filter and becomes the other one
//	                 │ hands over who may answer
//	Set ──> Disk <───┘ <── each fsync and fdatasync, until it is told to go on
package disks

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"time"
)

// Disk decides about the syncs of programs.
type Disk struct {
	mu      sync.Mutex
	how     Syncs
	changed chan struct{}
}

// Files are some of those of a server, as if they lay on a disk of their own.
type Files string

const (
	// All files; this is the zero value.
	All Files = ""
	// Log is the folder of the write-ahead log, and the files in it.
	Log Files = "log"
	// Store is all others.
	Store Files = "store"
)

// filesOf tells which of them a path belongs to. A new log is made in the folder wal.tmp.
func filesOf(path string) Files {
	for _, name := range []string{filepath.Base(path), filepath.Base(filepath.Dir(path))} {
		if name == "wal" || name == "wal.tmp" {
			return Log
		}
	}
	return Store
}

// Syncs is what becomes of them.
type Syncs struct {
	// Of is the files that it holds for. Syncs of others go on at once.
	Of    Files
	Delay time.Duration
	// Hung ones wait until that is over.
	Hung bool
	// Failed ones give this error.
	Failed syscall.Errno
}

// New is a disk that does what it is asked.
func New() *Disk { return &Disk{changed: make(chan struct{})} }

// Set changes what becomes of syncs, of those that hang too.
func (d *Disk) Set(how Syncs) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.how = how
	close(d.changed)
	d.changed = make(chan struct{})
}

// sync waits as long as the disk takes.
func (d *Disk) sync(path string) syscall.Errno {
	for {
		d.mu.Lock()
		how, changed := d.how, d.changed
		d.mu.Unlock()
		if how.Of != All && how.Of != filesOf(path) {
			return 0
		}
		if !how.Hung {
			time.Sleep(how.Delay) // this is the slow disk; nobody waits for an event
			return how.Failed
		}
		<-changed
	}
}

// asked is the first word to this program when it is to become one whose syncs are watched.
const asked = "watched"

// inherited is the first descriptor beyond the standard ones that a started program has.
const inherited = 3

// BecomeIfAsked is the first thing that main does in a program that calls Start.
func BecomeIfAsked() {
	if len(os.Args) > 2 && os.Args[1] == asked {
		fmt.Println("cannot watch over syncs:", Become(os.Args[2:], inherited))
		os.Exit(1)
	}
}

// Start runs the command in such a way that its syncs ask this disk.
func (d *Disk) Start(command *exec.Cmd) error {
	ends, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer syscall.Close(ends[0])
	theirs := os.NewFile(uintptr(ends[1]), "socket")
	command.Args = append([]string{os.Args[0], asked, command.Path}, command.Args[1:]...)
	command.Path, command.ExtraFiles = "/proc/self/exe", []*os.File{theirs}
	err = command.Start()
	theirs.Close()
	if err != nil {
		return err
	}
	listener, err := listenerFrom(ends[0])
	if err != nil {
		return errors.Join(err, command.Process.Kill(), command.Wait())
	}
	go answerSyncs(listener, d.sync)
	return nil
}

// Answer decides about the syncs of the program that Become hands over at the socket, until that has ended.
func (d *Disk) Answer(socket int) error {
	listener, err := listenerFrom(socket)
	if err == nil {
		answerSyncs(listener, d.sync)
	}
	return err
}
