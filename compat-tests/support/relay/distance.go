// The time that bytes are under way.

package relay

import (
	"bytes"
	"io"
	"time"
)

// Pieces that may be under way in one direction of a connection. With more, the sender waits.
const piecesMax = 4096

// sent is bytes on their way, or the end of them.
type sent struct {
	bytes   []byte
	err     error
	arrives time.Time
}

// line makes bytes arrive later, as distance does: each piece takes the same time, and none waits for another.
type line struct {
	pieces chan sent
	done   <-chan struct{}
	// next is the first piece that was not read completely.
	next *sent
}

// delayed reads from src until that fails or `done` is closed.
func delayed(src io.Reader, latency time.Duration, done <-chan struct{}) io.Reader {
	if latency == 0 {
		return src
	}
	l := &line{pieces: make(chan sent, piecesMax), done: done}
	go func() {
		piece := make([]byte, pieceMax)
		for err := error(nil); err == nil; {
			var read int
			read, err = src.Read(piece)
			select {
			case l.pieces <- sent{bytes.Clone(piece[:read]), err, time.Now().Add(latency)}:
			case <-done:
				return
			}
		}
	}()
	return l
}

// Read waits for a piece, and adds all others that have arrived, as a socket does.
func (l *line) Read(into []byte) (int, error) {
	if l.next == nil {
		select {
		case one := <-l.pieces:
			l.next = &one
		case <-l.done:
			return 0, io.EOF
		}
	}
	time.Sleep(time.Until(l.next.arrives)) // this is the distance; nobody waits for an event
	read := 0
	for l.next != nil && read < len(into) && !l.next.arrives.After(time.Now()) {
		copied := copy(into[read:], l.next.bytes)
		read, l.next.bytes = read+copied, l.next.bytes[copied:]
		if len(l.next.bytes) > 0 {
			break
		}
		if l.next.err != nil {
			return read, l.next.err
		}
		l.next = nil
		if len(l.pieces) > 0 {
			one := <-l.pieces
			l.next = &one
		}
	}
	return read, nil
}
