package disks

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"syscall"
	"unsafe"
)

// A server's disk is made slow without a file system of our own: the kernel lets us decide when each fsync and fdatasync
// of a process may go on (seccomp's user notification, Linux 5.19). Writes go to the page cache at once, as they
// mostly do on a slow disk too. The process is the server itself: this program sets the filter and becomes it.

// From linux/seccomp.h, linux/filter.h and linux/prctl.h.
const (
	setNoNewPrivileges            = 38
	setModeFilter                 = 1
	newListener, killableOnly     = 1 << 3, 1 << 5
	allow, notify                 = 0x7fff0000, 0x7fc00000
	loadWord, jumpEqual, giveBack = 0x20, 0x15, 0x06
	receiveNotice, sendAnswer     = 0xc0502100, 0xc0182101
	goOn                          = 1
	pollIn, pollHangUp            = 0x1, 0x10
)

// notice is the kernel's struct seccomp_notif: a thread that waits for an answer.
type notice struct {
	id         uint64
	pid, flags uint32
	// The number of the call, the architecture, and the place in the program.
	_         [16]byte
	arguments [6]uint64
}

// path is that of the file whose sync waits.
func (n *notice) path() string {
	path, _ := os.Readlink(fmt.Sprintf("/proc/%d/fd/%d", n.pid, int32(n.arguments[0])))
	return path
}

// answer is the kernel's struct seccomp_notif_resp.
type answer struct {
	id    uint64
	value int64
	errno int32
	flags uint32
}

// Become replaces this process by the program. Its syncs wait for the process at the other end of the socket.
func Become(command []string, socket int) error {
	runtime.LockOSThread() // the filter is of the thread that calls exec
	filter := []syscall.SockFilter{
		{Code: loadWord}, // the number of the call
		{Code: jumpEqual, K: syscall.SYS_FSYNC, Jt: 2},
		{Code: jumpEqual, K: syscall.SYS_FDATASYNC, Jt: 1},
		{Code: giveBack, K: allow},
		{Code: giveBack, K: notify},
	}
	program := syscall.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	if _, _, errno := syscall.RawSyscall6(syscall.SYS_PRCTL, setNoNewPrivileges, 1, 0, 0, 0, 0); errno != 0 {
		return fmt.Errorf("prctl: %w", errno)
	}
	listener, _, errno := syscall.RawSyscall(seccompCall, setModeFilter, newListener|killableOnly, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return fmt.Errorf("seccomp: %w", errno)
	}
	if err := syscall.Sendmsg(socket, []byte{0}, syscall.UnixRights(int(listener)), nil, 0); err != nil {
		return fmt.Errorf("hand-over of the listener: %w", err)
	}
	_, _ = syscall.Close(socket), syscall.Close(int(listener))
	return syscall.Exec(command[0], command, os.Environ())
}

// listenerFrom takes what Become hands over.
func listenerFrom(socket int) (int, error) {
	space := make([]byte, syscall.CmsgSpace(4))
	_, length, _, _, err := syscall.Recvmsg(socket, make([]byte, 1), space, syscall.MSG_CMSG_CLOEXEC)
	if err != nil {
		return 0, err
	}
	messages, err := syscall.ParseSocketControlMessage(space[:length])
	if err != nil || len(messages) == 0 {
		return 0, errors.Join(errors.New("the wrapper ended"), err)
	}
	files, err := syscall.ParseUnixRights(&messages[0])
	if err != nil {
		return 0, err
	}
	return files[0], nil
}

type pollFile struct {
	file             int32
	events, happened int16
}

// answerSyncs has `sync` decide about each sync of the process until it ends; the errno it gives is 0 if the sync is to
// be done.
func answerSyncs(listener int, sync func(path string) syscall.Errno) {
	defer syscall.Close(listener)
	for {
		ready := pollFile{file: int32(listener), events: pollIn}
		_, _, errno := syscall.Syscall6(syscall.SYS_PPOLL, uintptr(unsafe.Pointer(&ready)), 1, 0, 0, 0, 0)
		switch {
		case errno == syscall.EINTR:
			continue
		case errno != 0 || ready.happened&pollIn == 0:
			return
		}
		var one notice
		if _, _, errno := syscall.Syscall(syscall.SYS_IOCTL, uintptr(listener), receiveNotice, uintptr(unsafe.Pointer(&one))); errno != 0 {
			continue // the thread was killed
		}
		go func() {
			told := answer{id: one.id, errno: -int32(sync(one.path()))}
			if told.errno == 0 {
				told.flags = goOn
			}
			_, _, _ = syscall.Syscall(syscall.SYS_IOCTL, uintptr(listener), sendAnswer, uintptr(unsafe.Pointer(&told)))
		}()
	}
}
