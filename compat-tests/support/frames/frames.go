// Package frames is a gRPC client that describes the HTTP/2 frames of each response. gRPC libraries hide the frames, but
// clients such as eetcd depend on them.
package frames

import (
	"bytes"
	"compress/gzip"
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"

	"etched.local/compat-tests/support/harness"
)

const (
	prefixBytes = 5
	frameBytes  = 16 << 10
	firstWindow = 1<<16 - 1
	wideWindow  = 1 << 30
)

// Conn is an HTTP/2 connection. It uses TLS if its address starts with `https://`.
type Conn struct {
	t       testing.TB
	socket  net.Conn
	framer  *http2.Framer
	streams map[uint32]*Stream
	// Gzip makes later calls use compression.
	Gzip bool
	// window is what the server may still send. Whenever it is used up, the server gets another grant.
	window, grant int
	// Grants counts how often the window was used up.
	Grants int
}

// Dial opens a connection whose windows never stop the server.
func Dial(t testing.TB, address string) *Conn {
	c := DialNarrow(t, address, wideWindow)
	require.NoError(t, c.framer.WriteWindowUpdate(0, wideWindow))
	c.window += wideWindow
	return c
}

// DialNarrow opens a connection that extends its window by `grant` bytes, and only when the window is used up.
func DialNarrow(t testing.TB, address string, grant int) *Conn {
	hostAndPort, hasTLS := strings.CutPrefix(address, "https://")
	socket, err := net.Dial("tcp", hostAndPort)
	require.NoError(t, err)
	if hasTLS {
		socket = tls.Client(socket, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}})
	}
	t.Cleanup(func() { socket.Close() })
	_, err = io.WriteString(socket, http2.ClientPreface)
	require.NoError(t, err)
	framer := http2.NewFramer(socket, socket)
	framer.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	require.NoError(t, framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: wideWindow}))
	return &Conn{t: t, socket: socket, framer: framer, streams: map[uint32]*Stream{}, window: firstWindow, grant: grant}
}

// Stream is one call.
type Stream struct {
	conn *Conn
	id   uint32
	// seen describes the headers, messages, trailers and resets that have not been reported yet.
	seen []string
	// messages counts the messages in seen.
	messages       int
	ended, isReset bool
	// partial is the start of the current message, which has arrived in `frames` frames.
	partial []byte
	frames  int
	shares  bool
	// Cuts counts the messages that would fit into one frame, but took several.
	Cuts int
}

// Open begins a call.
func (c *Conn) Open(path string) *Stream {
	s := &Stream{conn: c, id: uint32(2*len(c.streams) + 1)}
	c.streams[s.id] = s
	fields := []string{":method", "POST", ":scheme", "http", ":path", path, ":authority", "test",
		"content-type", "application/grpc", "te", "trailers"}
	if c.Gzip {
		fields = append(fields, "grpc-encoding", "gzip")
	}
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	for field := range slices.Chunk(fields, 2) {
		require.NoError(c.t, encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1], Sensitive: true}))
	}
	head := http2.HeadersFrameParam{StreamID: s.id, BlockFragment: block.Bytes(), EndHeaders: true}
	require.NoError(c.t, c.framer.WriteHeaders(head))
	return s
}

// Call sends one request, and describes the whole response.
func (c *Conn) Call(path string, request proto.Message) string {
	return c.Open(path).SendLast(request).End()
}

func (c *Conn) succeed(path string, request proto.Message) {
	require.Contains(c.t, c.Call(path, request), "grpc-status=0")
}

// Send sends `count` copies of a request at once.
func (s *Stream) Send(request proto.Message, count int) *Stream {
	return s.write(bytes.Repeat(s.encode(request), count), false)
}

// SendLast sends a request, and ends the requests.
func (s *Stream) SendLast(request proto.Message) *Stream { return s.write(s.encode(request), true) }

// SendInvalid sends a message that is not protobuf.
func (s *Stream) SendInvalid(isLast bool) *Stream {
	return s.write([]byte{0, 0, 0, 0, 1, 0xff}, isLast)
}

// HalfClose ends the requests.
func (s *Stream) HalfClose() *Stream { return s.write(nil, true) }

func (s *Stream) write(data []byte, isLast bool) *Stream {
	for ; len(data) > frameBytes; data = data[frameBytes:] {
		require.NoError(s.conn.t, s.conn.framer.WriteData(s.id, false, data[:frameBytes]))
	}
	require.NoError(s.conn.t, s.conn.framer.WriteData(s.id, isLast, data))
	return s
}

func (s *Stream) encode(request proto.Message) []byte {
	payload, err := proto.Marshal(request)
	require.NoError(s.conn.t, err)
	flag := byte(0)
	if s.conn.Gzip {
		var packed bytes.Buffer
		writer := gzip.NewWriter(&packed)
		_, _ = writer.Write(payload)
		require.NoError(s.conn.t, writer.Close())
		flag, payload = 1, packed.Bytes()
	}
	return append(binary.BigEndian.AppendUint32([]byte{flag}, uint32(len(payload))), payload...)
}

// Messages waits for `count` messages. It describes what has arrived since the last report, without repeated lines.
func (s *Stream) Messages(count int) string {
	return s.reportWhen(func() bool { return s.messages >= count || s.ended })
}

// End is like Messages, but waits for the end of the call.
func (s *Stream) End() string { return s.reportWhen(func() bool { return s.ended }) }

// Reset is like Messages, but waits for RST_STREAM.
func (s *Stream) Reset() string { return s.reportWhen(func() bool { return s.isReset }) }

func (s *Stream) reportWhen(isDone func() bool) string {
	for !isDone() {
		s.conn.readFrame()
	}
	report := strings.Join(slices.Compact(s.seen), "\n")
	s.seen, s.messages = nil, 0
	return report
}

func (c *Conn) readFrame() {
	require.NoError(c.t, c.socket.SetDeadline(time.Now().Add(harness.Deadline)))
	frame, err := c.framer.ReadFrame()
	require.NoError(c.t, err)
	s := c.streams[frame.Header().StreamID]
	switch frame := frame.(type) {
	case *http2.MetaHeadersFrame:
		s.onHeaders(frame)
	case *http2.DataFrame:
		s.onData(frame)
		if c.window -= len(frame.Data()); c.window == 0 {
			c.window = c.grant
			c.Grants++
			require.NoError(c.t, c.framer.WriteWindowUpdate(0, uint32(c.grant)))
		}
	case *http2.RSTStreamFrame:
		s.seen = append(s.seen, "reset "+frame.ErrCode.String())
		s.ended, s.isReset = true, true
	case *http2.SettingsFrame:
		if !frame.IsAck() {
			require.NoError(c.t, c.framer.WriteSettingsAck())
		}
	case *http2.PingFrame:
		require.NoError(c.t, c.framer.WritePing(true, frame.Data))
	}
}

func (s *Stream) onHeaders(frame *http2.MetaHeadersFrame) {
	line := "headers"
	if s.ended = frame.StreamEnded(); s.ended {
		line = "trailers"
	}
	for _, field := range frame.Fields {
		// Other tests compare the texts of errors.
		if field.Name == "grpc-message" && field.Value != "" {
			field.Value = "TEXT"
		}
		line += fmt.Sprintf(" %s=%s", field.Name, field.Value)
	}
	s.seen = append(s.seen, line)
}

func (s *Stream) onData(frame *http2.DataFrame) {
	if len(frame.Data()) == 0 || frame.StreamEnded() {
		s.seen = append(s.seen, "DATA frame that is empty or ends the stream")
		s.ended = frame.StreamEnded()
	}
	s.partial = append(s.partial, frame.Data()...)
	s.frames++
	for len(s.partial) >= prefixBytes {
		length := prefixBytes + int(binary.BigEndian.Uint32(s.partial[1:]))
		if len(s.partial) < length {
			return
		}
		s.onMessage(s.partial[:length])
		s.partial = s.partial[length:]
		s.frames = min(len(s.partial), 1)
		s.shares = len(s.partial) > 0
	}
}

func (s *Stream) onMessage(message []byte) {
	line := "message"
	if message[0] == 1 {
		line = "compressed message"
		reader, err := gzip.NewReader(bytes.NewReader(message[prefixBytes:]))
		require.NoError(s.conn.t, err)
		_, err = io.Copy(io.Discard, reader)
		require.NoError(s.conn.t, err)
	}
	if s.shares {
		line += " that does not start a frame"
	}
	if len(message) <= frameBytes && s.frames > 1 {
		s.Cuts++
		if s.conn.grant == wideWindow {
			line += " that is cut needlessly"
		}
	}
	s.seen = append(s.seen, line)
	s.messages++
}
