// Ports that stay free while their server restarts.

package process

import (
	"errors"
	"fmt"
	"net"
	"os"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"
)

// The ports lie below the kernel's ephemeral range, so that no outgoing connection can take one first.
const (
	portFirst = 10000
	portPairs = 4900
)

var nextPair atomic.Uint32

// ReservePorts returns two free addresses on loopback. No other test program chooses them until `release` is called.
func ReservePorts() (client, peer string, release func(), err error) {
	for range portPairs {
		pair := (uint32(os.Getpid())*97 + nextPair.Add(1)) % portPairs
		port := portFirst + 2*int(pair)
		client, peer = fmt.Sprint("127.0.0.1:", port), fmt.Sprint("127.0.0.1:", port+1)
		// Nobody listens there while a server restarts, so the name of a socket marks the pair as taken.
		reservation, err := net.Listen("unix", fmt.Sprintf("@etched-tests-%d", port))
		if err != nil {
			continue
		}
		if isFree(port) && isFree(port+1) {
			return client, peer, func() { reservation.Close() }, nil
		}
		reservation.Close()
	}
	return "", "", nil, errors.New("no free loopback port")
}

// isFree binds the port, but does not listen. A child that is forked now keeps a copy of the socket for a moment, and
// only a listening copy would keep a server from the port.
func isFree(port int) bool {
	socket, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return false
	}
	defer syscall.Close(socket)
	return syscall.SetsockoptInt(socket, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1) == nil &&
		syscall.Bind(socket, &syscall.SockaddrInet4{Port: port, Addr: [4]byte{127, 0, 0, 1}}) == nil
}

// LoopbackUp enables loopback in a new network namespace.
func LoopbackUp() error {
	socket, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM, 0)
	if err != nil {
		return err
	}
	defer unix.Close(socket)
	request, err := unix.NewIfreq("lo")
	if err != nil {
		return err
	}
	request.SetUint16(unix.IFF_UP)
	return unix.IoctlIfreq(socket, unix.SIOCSIFFLAGS, request)
}
