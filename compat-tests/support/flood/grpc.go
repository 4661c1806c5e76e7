package flood

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

const (
	frameBytes  = 16 << 10
	firstWindow = 1<<16 - 1
	wideWindow  = 1 << 30
)

// windows tracks how much the server lets the client send.
type windows struct {
	sync.Mutex
	initial int
	// extra is each stream's window minus the initial one. For stream 0, it is the connection's window.
	extra map[uint32]int
	// ended has the streams that the server no longer reads.
	ended map[uint32]bool
	// changed signals every frame from the server, and is closed with the connection.
	changed chan struct{}
}

// take reserves room for the next frame of a stream.
func (w *windows) take(id uint32, wanted int) (count int, hasEnded bool) {
	w.Lock()
	defer w.Unlock()
	count = max(0, min(wanted, frameBytes, w.initial+w.extra[id], w.extra[0]))
	if w.ended[id] {
		return 0, true
	}
	w.extra[id] -= count
	w.extra[0] -= count
	return count, false
}

// follow reads the server's frames. With `stops`, it reads only up to the first window of the connection.
func (w *windows) follow(socket net.Conn, stops bool) {
	defer close(w.changed)
	framer := http2.NewFramer(nil, bufio.NewReader(socket))
	for {
		frame, err := framer.ReadFrame()
		if err != nil {
			return
		}
		w.Lock()
		switch frame := frame.(type) {
		case *http2.SettingsFrame:
			if size, ok := frame.Value(http2.SettingInitialWindowSize); ok {
				w.initial = int(size)
			}
		case *http2.WindowUpdateFrame:
			w.extra[frame.StreamID] += int(frame.Increment)
		case *http2.RSTStreamFrame:
			w.ended[frame.StreamID] = true
		}
		w.Unlock()
		select {
		case w.changed <- struct{}{}:
		default:
		}
		if stops && frame.Header().Type == http2.FrameWindowUpdate {
			return
		}
	}
}

func (f *Flood) headerBlock() []byte {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	// Huffman coding would not shorten this character, so the server has to buffer the whole length.
	fields := []string{":method", "POST", ":scheme", "http", ":path", f.Path, ":authority", "127.0.0.1",
		"content-type", "application/grpc", "te", "trailers", "padding", strings.Repeat("#", f.HeaderBytes)}
	for field := range slices.Chunk(fields, 2) {
		_ = encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1], Sensitive: true})
	}
	return block.Bytes()
}

func (f *Flood) sendGRPC(socket net.Conn, first, calls int, deadline time.Time) {
	out := bufio.NewWriter(socket)
	defer out.Flush()
	framer := http2.NewFramer(out, nil)
	window := uint32(wideWindow)
	if f.Manner == Silent && !f.BlocksSocket {
		window = 0
	}
	_, _ = out.WriteString(http2.ClientPreface)
	_ = framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: window})
	_ = framer.WriteWindowUpdate(0, wideWindow)
	_ = out.Flush()
	w := &windows{extra: map[uint32]int{0: firstWindow}, ended: map[uint32]bool{}, changed: make(chan struct{}, 1)}
	go w.follow(socket, f.Manner == Silent && f.BlocksSocket)
	timeout := time.After(time.Until(deadline))
	wait := func() (isOpen bool) {
		_ = out.Flush()
		select {
		case _, isOpen = <-w.changed:
		case <-timeout:
		}
		return isOpen
	}
	// The first frame has the server's settings.
	if !wait() {
		return
	}
	_ = framer.WriteSettingsAck()

	unsent := map[uint32][]byte{}
	sendData := func(id uint32) {
		for rest := unsent[id]; ; {
			count, hasEnded := w.take(id, len(rest))
			if hasEnded || len(rest) == 0 {
				delete(unsent, id)
			}
			if count == 0 {
				return
			}
			_ = framer.WriteData(id, count == len(rest) && f.Repeats == 0 && f.Manner != Slow, rest[:count])
			rest = rest[count:]
			unsent[id] = rest
		}
	}
	fragments := slices.Collect(slices.Chunk(f.headerBlock(), frameBytes))
	for call := range calls {
		id := uint32(2*call + 1)
		err := framer.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: fragments[0], EndHeaders: len(fragments) == 1})
		for n, fragment := range fragments[1:] {
			isLast := n == len(fragments)-2
			if isLast && f.Manner == Slow && call == calls-1 {
				return
			}
			err = framer.WriteContinuation(id, isLast, fragment)
		}
		if err != nil {
			return
		}
		message := f.Message(first + call)
		unsent[id] = f.body(append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...))
		sendData(id)
	}
	for len(unsent) > 0 && wait() {
		for id := range unsent {
			sendData(id)
		}
	}
}
