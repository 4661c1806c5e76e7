// Relays in front of the peer ports, which can isolate one member. The package relay cannot do that with TLS, because
// it reads the caller from an HTTP header. These relays ask the kernel which process owns the calling socket.

package operator

import (
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// linkFault is what happens to the bytes of an isolated member.
type linkFault int

const (
	// cut closes each connection that carries bytes.
	cut linkFault = iota
	// holdBack delivers the bytes when the isolation ends.
	holdBack
	// lose discards the bytes, and closes the connection when the isolation ends.
	lose
)

type isolation struct {
	member *machine
	fault  linkFault
	until  time.Time
}

type network struct {
	// isolation is the latest one, which may have ended.
	isolation atomic.Pointer[isolation]
}

// listen relays connections to the peer port of this machine, until the listener is closed.
func (n *network) listen(to *machine, address string) net.Listener {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	go func() {
		for {
			caller, err := listener.Accept()
			if err != nil {
				return
			}
			go n.connect(caller, to, address)
		}
	}()
	return listener
}

func (n *network) connect(caller net.Conn, to *machine, address string) {
	upstream, err := net.Dial("tcp", address)
	if err != nil {
		caller.Close()
		return
	}
	involves := func(m *machine) bool { return m == to || hasDialled(m.run.Load().Pid(), caller) }
	go n.forward(caller, upstream, involves)
	n.forward(upstream, caller, involves)
}

// forward carries one direction of a connection, and closes both when it ends.
func (n *network) forward(from, to net.Conn, involves func(*machine) bool) {
	defer from.Close()
	defer to.Close()
	buffer := make([]byte, 64<<10)
	var handled *isolation
	for {
		size, err := from.Read(buffer)
		if latest := n.isolation.Load(); latest != handled {
			handled = latest
			if time.Now().Before(latest.until) && involves(latest.member) && !latest.applyFault(from) {
				return
			}
		}
		if err != nil {
			return
		}
		if _, err := to.Write(buffer[:size]); err != nil {
			return
		}
	}
}

// applyFault applies the fault to a connection, and returns whether the connection survives.
func (i *isolation) applyFault(from net.Conn) bool {
	switch i.fault {
	case holdBack:
		time.Sleep(time.Until(i.until))
		return true
	case lose:
		_ = from.SetReadDeadline(i.until)
		_, _ = io.Copy(io.Discard, from)
	}
	return false
}

// hasDialled is whether the process owns the other end of this accepted connection.
func hasDialled(pid int, accepted net.Conn) bool {
	const localColumn, remoteColumn, inodeColumn = 1, 2, 9
	hasPort := func(column string, addr net.Addr) bool {
		return strings.HasSuffix(column, fmt.Sprintf(":%04X", addr.(*net.TCPAddr).Port))
	}
	owned := map[string]bool{}
	descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	for _, descriptor := range descriptors {
		target, _ := os.Readlink(descriptor)
		owned[target] = true
	}
	sockets, _ := os.ReadFile("/proc/net/tcp")
	for line := range strings.Lines(string(sockets)) {
		columns := strings.Fields(line)
		if hasPort(columns[localColumn], accepted.RemoteAddr()) && hasPort(columns[remoteColumn], accepted.LocalAddr()) {
			return owned["socket:["+columns[inodeColumn]+"]"]
		}
	}
	return false
}

// dialAndAccept connects to an address that leads to the listener, and returns both ends.
func dialAndAccept(t *testing.T, address net.Addr, listener net.Listener) (caller, accepted net.Conn) {
	caller, err := net.Dial("tcp", address.String())
	require.NoError(t, err)
	t.Cleanup(func() { caller.Close() })
	accepted, err = listener.Accept()
	require.NoError(t, err)
	t.Cleanup(func() { accepted.Close() })
	return caller, accepted
}

func TestRelayDeliversNothingDuringIsolation(t *testing.T) {
	for fault, want := range map[linkFault]string{cut: "", holdBack: "bytes", lose: ""} {
		port, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		defer port.Close()
		var links network
		isolated := &machine{}
		listener := links.listen(isolated, port.Addr().String())
		defer listener.Close()
		caller, accepted := dialAndAccept(t, listener.Addr(), port)

		until := time.Now().Add(2 * time.Second)
		links.isolation.Store(&isolation{isolated, fault, until})
		_, err = io.WriteString(caller, "bytes")
		require.NoError(t, err)
		require.NoError(t, accepted.SetReadDeadline(until.Add(etchedTimeout)))
		received, err := io.ReadAll(io.LimitReader(accepted, int64(len("bytes"))))
		require.NoError(t, err)
		require.Equal(t, want, string(received), "fault %d", fault)
		if fault != cut {
			require.False(t, time.Now().Before(until), "fault %d has ended early", fault)
		}
	}
}

func TestRelayIdentifiesDialingProcess(t *testing.T) {
	port, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer port.Close()
	_, accepted := dialAndAccept(t, port.Addr(), port)
	require.True(t, hasDialled(os.Getpid(), accepted))
	require.False(t, hasDialled(os.Getppid(), accepted))
}
