// The time that bytes are under way.

package relay

import (
	"bytes"
	"io"
	"time"
)

// Pieces that may be under way in one direction of a connection. With more, the sender waits.
const maxChunks = 4096

// chunk is bytes on their way, or the end of them.
type chunk struct {
	bytes   []byte
	err     error
	arrival time.Time
}

// delayLine makes bytes arrive later, as distance does: each piece takes the same time, and none waits for another.
type delayLine struct {
	chunks chan chunk
	done   <-chan struct{}
	// next is the first piece that was not read completely.
	next *chunk
}

// delayed reads from src until that fails or `done` is closed.
func delayed(src io.Reader, latency time.Duration, done <-chan struct{}) io.Reader {
	if latency == 0 {
		return src
	}
	l := &delayLine{chunks: make(chan chunk, maxChunks), done: done}
	go func() {
		buffer := make([]byte, maxChunkBytes)
		for err := error(nil); err == nil; {
			var n int
			n, err = src.Read(buffer)
			select {
			case l.chunks <- chunk{bytes.Clone(buffer[:n]), err, time.Now().Add(latency)}:
			case <-done:
				return
			}
		}
	}()
	return l
}

// Read waits for a piece, and adds all others that have arrived, as a socket does.
func (l *delayLine) Read(buffer []byte) (int, error) {
	if l.next == nil {
		select {
		case received := <-l.chunks:
			l.next = &received
		case <-l.done:
			return 0, io.EOF
		}
	}
	time.Sleep(time.Until(l.next.arrival)) // this is the distance; nobody waits for an event
	read := 0
	for l.next != nil && read < len(buffer) && !l.next.arrival.After(time.Now()) {
		copied := copy(buffer[read:], l.next.bytes)
		read, l.next.bytes = read+copied, l.next.bytes[copied:]
		if len(l.next.bytes) > 0 {
			break
		}
		if l.next.err != nil {
			return read, l.next.err
		}
		l.next = nil
		if len(l.chunks) > 0 {
			received := <-l.chunks
			l.next = &received
		}
	}
	return read, nil
}
