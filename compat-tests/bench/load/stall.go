package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"etched.local/compat-tests/support/disks"
)

// A server whose disk can be stopped asks before each sync, and this program answers it, under a name that its process
// id makes:
//
//	load stallable SERVER ... ──> load keep PID      answers each sync
//	  becomes SERVER ...            ^
//	load stall ─────────────────────┘  as long as it is connected, no sync ends
const (
	stallableCommand = "stallable"
	keepCommand      = "keep"
	// What a program finds the first descriptor under that it is given beyond the usual ones.
	firstGiven = 3
)

// diskOf is the address of the process that answers the syncs of another one, an abstract name of Linux.
func diskOf(pid int) string { return fmt.Sprintf("@load-disk-of-%d", pid) }

// becomeStallable turns this process into a server whose disk can be stopped.
func becomeStallable(command []string) error {
	ends, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	keeper := exec.Command("/proc/self/exe", keepCommand, strconv.Itoa(os.Getpid()))
	keeper.ExtraFiles = []*os.File{os.NewFile(uintptr(ends[0]), "socket")}
	if err := keeper.Start(); err != nil {
		return err
	}
	return disks.Become(command, ends[1])
}

// keep answers the syncs of a process until it has ended.
func keep(pid string) error {
	number, err := strconv.Atoi(pid)
	if err != nil {
		return err
	}
	// Listens before the first sync is answered, so it is there as soon as the server is ready.
	listener, err := net.Listen("unix", diskOf(number))
	if err != nil {
		return err
	}
	disk := disks.New()
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			disk.Set(disks.Syncs{Hung: true})
			_, _ = io.Copy(io.Discard, conn) // until it is closed
			disk.Set(disks.Syncs{})
		}
	}()
	return disk.Answer(firstGiven)
}

// For so long writes are offered before the disk stops, so that it stops under a load.
const beforeStall = time.Second

// runStall stops the leader's disk while writes are offered to all members at a rate. None waits for an earlier one, as
// those of different users do not.
func runStall(ctx context.Context, b *bench) error {
	if len(b.pids) != len(b.endpoints) || len(b.pids) < 3 || b.rate == 0 {
		return errors.New("stall wants the processes and endpoints of three members or more, and a rate")
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var seen answers
	offered := make(chan struct{})
	go func() {
		defer close(offered)
		b.offer(ctx, &seen)
	}()
	time.Sleep(beforeStall)
	conn, err := net.Dial("unix", diskOf(b.pids[0]))
	if err != nil {
		return err
	}
	defer conn.Close()
	began := time.Now()
	seen.begin(began)
	if b.stall > 0 {
		time.AfterFunc(b.stall, func() { conn.Close() })
	}
	changes, first, err := b.leaders(ctx, began.Add(time.Duration(b.seconds*float64(time.Second))))
	seen.end(time.Now())
	cancel()
	<-offered
	b.report.Values["changes of the leader"] = float64(changes)
	b.report.Values["seconds to another leader"] = first.Seconds()
	b.report.Values["longest seconds without a write"] = seen.longest.Seconds()
	b.report.Values["acknowledged writes"] = float64(seen.acknowledged)
	b.report.Values["failed writes"] = float64(seen.failed)
	return err
}

// leaders counts the changes of leader until `end`, as a member with a working disk sees them. A leader that is elected again
// counts too. `first` is the time until the first change, or the whole time without one.
func (b *bench) leaders(ctx context.Context, end time.Time) (changes int, first time.Duration, err error) {
	began, well := time.Now(), b.conns[1]
	first = time.Until(end)
	var term uint64
	for time.Now().Before(end) {
		status, err := well.Status(ctx, b.endpoints[1])
		if err != nil {
			return 0, 0, err
		}
		if status.Leader != 0 && status.RaftTerm != term {
			if term != 0 {
				changes++
			}
			if changes == 1 {
				first = min(first, time.Since(began))
			}
			term = status.RaftTerm
		}
		time.Sleep(arrivePause)
	}
	return changes, first, nil
}

// offer begins writes at the rate until the context ends; those without an answer by then count for nothing.
func (b *bench) offer(ctx context.Context, seen *answers) {
	due := time.NewTicker(time.Duration(float64(time.Second) / b.rate))
	defer due.Stop()
	value := strings.Repeat("v", b.valueSize)
	var writes sync.WaitGroup
	defer writes.Wait()
	for n := int64(0); ; n++ {
		select {
		case <-ctx.Done():
			return
		case <-due.C:
		}
		writes.Go(func() {
			_, err := b.conn(int(n)).Put(ctx, b.randomKey(n), value)
			if ctx.Err() == nil {
				seen.add(err)
			}
		})
	}
}

// answers to writes since the disk stopped.
type answers struct {
	mu                   sync.Mutex
	last                 time.Time
	longest              time.Duration
	acknowledged, failed int64
}

func (a *answers) begin(now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.last, a.longest, a.acknowledged, a.failed = now, 0, 0, 0
}

// end counts the time without an answer that is not over yet.
func (a *answers) end(now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.longest = max(a.longest, now.Sub(a.last))
}

func (a *answers) add(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if err != nil {
		a.failed++
		return
	}
	now := time.Now()
	a.longest, a.last = max(a.longest, now.Sub(a.last)), now
	a.acknowledged++
}
