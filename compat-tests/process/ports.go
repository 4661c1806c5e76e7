// Ports that stay free while their server restarts.

package process

import (
	"errors"
	"fmt"
	"net"
	"os"
	"sync/atomic"
	"syscall"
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
		held, err := net.Listen("unix", fmt.Sprintf("@etched-tests-%d", port))
		if err != nil {
			continue
		}
		if isFree(client) && isFree(peer) {
			return client, peer, func() { held.Close() }, nil
		}
		held.Close()
	}
	return "", "", nil, errors.New("no free loopback port")
}

func isFree(address string) bool {
	// A child that is forked now would keep the listener open until it runs its program.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	listener, err := net.Listen("tcp", address)
	if err == nil {
		listener.Close()
	}
	return err == nil
}
