package harness

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// PeerRelay is a proxy in front of the peer port of a member.
type PeerRelay struct {
	address, target string

	mu       sync.Mutex
	listener net.Listener
	sockets  []net.Conn
	// Requests with this text in their head are closed; nil is none.
	refused []byte
}

// Relay puts a proxy in front of each member of a prepared cluster.
func (c *Cluster) Relay(t testing.TB) map[*Server]*PeerRelay {
	t.Helper()
	relays := map[*Server]*PeerRelay{}
	for _, s := range c.Members {
		r := &PeerRelay{address: FreePort(t), target: s.Peer}
		s.Peer = r.address
		s.flags = append(s.flags, "--initial-advertise-peer-urls", s.PeerURL())
		r.Start(t)
		t.Cleanup(r.Stop)
		relays[s] = r
	}
	return relays
}

// Start accepts connections.
func (r *PeerRelay) Start(t testing.TB) {
	t.Helper()
	listener, err := net.Listen("tcp", r.address)
	require.NoError(t, err)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.listener = listener
	go func() {
		for {
			caller, err := listener.Accept()
			if err != nil {
				return
			}
			go r.pass(caller)
		}
	}()
}

// Stop closes all connections. New ones are refused.
func (r *PeerRelay) Stop() {
	r.mu.Lock()
	r.listener.Close()
	r.mu.Unlock()
	r.Reset()
}

// Reset closes all connections.
func (r *PeerRelay) Reset() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, socket := range r.sockets {
		socket.Close()
	}
	r.sockets = nil
}

// Refuse passes nothing on for the member with this id any more.
func (r *PeerRelay) Refuse(id uint64) {
	r.mu.Lock()
	r.refused = fmt.Appendf(nil, "x-server-from: %x\r\n", id)
	r.mu.Unlock()
	r.Reset()
}

func (r *PeerRelay) pass(caller net.Conn) {
	defer caller.Close()
	head := make([]byte, 16<<10)
	length, err := caller.Read(head)
	if err != nil {
		return
	}
	member, err := net.Dial("tcp", r.target)
	if err != nil {
		return
	}
	defer member.Close()
	r.mu.Lock()
	r.sockets = append(r.sockets, caller, member)
	isRefused := r.refused != nil && bytes.Contains(bytes.ToLower(slices.Clone(head[:length])), r.refused)
	r.mu.Unlock()
	if isRefused {
		return
	}
	go func() {
		_, _ = io.Copy(member, io.MultiReader(bytes.NewReader(head[:length]), caller))
		member.Close()
	}()
	_, _ = io.Copy(caller, member)
}
