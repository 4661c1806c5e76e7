// Package flood makes many calls at once in the ways that cost a server the most memory. It writes to the sockets
// itself, because client libraries read responses and finish requests on their own.
package flood

import (
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"time"
)

// Transport is how calls reach the server.
type Transport string

// Only Streams shares connections between calls.
const (
	Streams     Transport = "streams"
	Connections Transport = "connections"
	JSON        Transport = "json"
	WebSocket   Transport = "websocket"
)

// Manner is how the client behaves. It never ends a call.
type Manner string

const (
	// Greedy sends its requests and reads the responses.
	Greedy Manner = "greedy"
	// Slow stops shortly before the end of each request.
	Slow Manner = "slow"
	// Silent sends its requests and reads no response.
	Silent Manner = "silent"
)

// Flood describes the calls.
type Flood struct {
	Transport Transport
	Manner    Manner
	// Path is that of the gRPC method or of the JSON gateway.
	Path  string
	Calls int
	// Message returns the request of a call, as protobuf or JSON.
	Message func(call int) []byte
	// Repeats is how often a call sends its message. It is 0 for a method with a single request.
	Repeats int
	// HeaderBytes is the size of an extra header.
	HeaderBytes int
	// BlocksSocket makes a silent gRPC client stop reading its socket. Otherwise it grants no flow control window.
	BlocksSocket bool

	mutex   sync.Mutex
	sockets []net.Conn
}

const (
	sharedConnections = 2
	dialers           = 8
)

// Send returns when everything is sent, or at the deadline. The connections stay open until Close. Errors are ignored,
// because the server may close any of them.
func (f *Flood) Send(address string, deadline time.Time) {
	connections := f.Calls
	if f.Transport == Streams {
		connections = sharedConnections
	}
	var senders sync.WaitGroup
	for dialer := range dialers {
		senders.Go(func() {
			for n := dialer; n < connections; n += dialers {
				socket, err := (&net.Dialer{Deadline: deadline}).Dial("tcp", address)
				if err != nil {
					return
				}
				f.mutex.Lock()
				f.sockets = append(f.sockets, socket)
				f.mutex.Unlock()
				_ = socket.SetWriteDeadline(deadline)
				calls := f.Calls / connections
				senders.Go(func() { f.send(socket, n*calls, calls, deadline) })
			}
		})
	}
	senders.Wait()
}

// Close resets the connections, so that their ports are free at once.
func (f *Flood) Close() {
	for _, socket := range f.sockets {
		_ = socket.(*net.TCPConn).SetLinger(0)
		socket.Close()
	}
}

func (f *Flood) send(socket net.Conn, first, calls int, deadline time.Time) {
	if f.Transport == Streams || f.Transport == Connections {
		f.sendGRPC(socket, first, calls, deadline)
		return
	}
	message := f.Message(first)
	start := fmt.Sprintf("%s HTTP/1.1\r\nHost: 127.0.0.1\r\nPadding: %s\r\n", f.Path, strings.Repeat("x", f.HeaderBytes))
	var head string
	if f.Transport == JSON {
		head = fmt.Sprintf("POST %sContent-Length: %d\r\n\r\n", start, len(message)*max(f.Repeats, 1))
	} else {
		head = "GET " + start + "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n" +
			"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
		// A final text frame with a 64-bit length, and a mask that changes nothing.
		frame := binary.BigEndian.AppendUint64([]byte{0x81, 0xff}, uint64(len(message)))
		message = slices.Concat(frame, make([]byte, 4), message)
	}
	if f.Manner == Slow && f.HeaderBytes > 0 {
		_, _ = io.WriteString(socket, head[:len(head)-1])
		return
	}
	_, _ = io.WriteString(socket, head)
	if f.Transport == WebSocket {
		// Frames may follow only once the server has responded.
		_ = socket.SetReadDeadline(deadline)
		_, _ = socket.Read(make([]byte, 1))
		_ = socket.SetReadDeadline(time.Time{})
	}
	if f.Manner != Silent {
		go func() { _, _ = io.Copy(io.Discard, socket) }()
	}
	_, _ = socket.Write(f.body(message))
}

// body returns what a call sends after its headers.
func (f *Flood) body(message []byte) []byte {
	if f.Repeats > 1 {
		message = slices.Repeat(message, f.Repeats)
	}
	if f.Manner == Slow {
		return message[:len(message)-1]
	}
	return message
}
