// The output of a process, in memory.

package process

import (
	"bytes"
	"slices"
	"strings"
	"sync"
)

// Log keeps the output of a process. The zero value is empty.
type Log struct {
	mu   sync.Mutex
	text []byte
	// completeBytes is the length of the complete lines in text.
	completeBytes int
	waiting       []waiter
}

type waiter struct {
	text    []byte
	matched chan struct{}
}

// notify tells the waiter if these lines have its text.
func (w waiter) notify(lines []byte) bool {
	found := bytes.Contains(lines, w.text)
	if found {
		close(w.matched)
	}
	return found
}

// Write takes a part of the output.
func (l *Log) Write(part []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.text = append(l.text, part...)
	lines := l.text[l.completeBytes:]
	lines = lines[:bytes.LastIndexByte(lines, '\n')+1]
	l.completeBytes += len(lines)
	l.waiting = slices.DeleteFunc(l.waiting, func(w waiter) bool { return w.notify(lines) })
	return len(part), nil
}

// Shows returns a channel that is closed as soon as a complete line has this text.
func (l *Log) Shows(text string) <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	w := waiter{[]byte(text), make(chan struct{})}
	if !w.notify(l.text[:l.completeBytes]) {
		l.waiting = append(l.waiting, w)
	}
	return w.matched
}

// String is the output so far.
func (l *Log) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return string(l.text)
}

// Lines of the output so far.
func (l *Log) Lines() []string { return strings.Split(strings.TrimRight(l.String(), "\n"), "\n") }

// Tail is the last lines.
func (l *Log) Tail(lines int) string {
	allLines := l.Lines()
	return strings.Join(allLines[max(0, len(allLines)-lines):], "\n")
}
