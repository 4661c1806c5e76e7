package api

import (
	"bufio"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// size of a terminal, as the system takes it.
type size struct{ rows, columns, x, y uint16 }

// openTerminal makes one of this size: the end of who looks at it, and that of a program.
func openTerminal(t *testing.T, size size) (ours, theirs *os.File) {
	t.Helper()
	ours, err := os.OpenFile("/dev/ptmx", os.O_RDWR|syscall.O_NOCTTY, 0)
	require.NoError(t, err)
	t.Cleanup(func() { ours.Close() })
	set := func(what uintptr, value unsafe.Pointer) {
		if _, _, errno := syscall.Syscall(syscall.SYS_IOCTL, ours.Fd(), what, uintptr(value)); errno != 0 {
			t.Fatal(errno)
		}
	}
	var number, locked int32
	set(syscall.TIOCSPTLCK, unsafe.Pointer(&locked))
	set(syscall.TIOCGPTN, unsafe.Pointer(&number))
	set(syscall.TIOCSWINSZ, unsafe.Pointer(&size))
	theirs, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|syscall.O_NOCTTY, 0)
	require.NoError(t, err)
	return ours, theirs
}

// onTerminal gives the lines that a server writes to a terminal until it serves.
func onTerminal(t *testing.T, kind Kind, size size, variables ...string) []string {
	t.Helper()
	return onTerminalUntil(t, "ready to serve client requests", kind, size, variables...)
}

// onTerminalUntil gives the lines up to the one with this text.
func onTerminalUntil(t *testing.T, last string, kind Kind, size size, variables ...string) (lines []string) {
	t.Helper()
	ours, theirs := openTerminal(t, size)
	member := &process.Member{Name: "default", DataDir: t.TempDir(), ClientURL: "http://" + FreePort(t), PeerURL: "http://" + FreePort(t)}
	member.InitialCluster = process.InitialCluster(member)
	server := exec.Command(Binary(string(kind)), member.Flags()...)
	server.Env = append(append(os.Environ(), "TERM=xterm", "CI="), variables...)
	server.Stderr = theirs
	run := Background(t, server)
	defer run.Kill()
	theirs.Close()
	defer time.AfterFunc(Deadline, run.Kill).Stop()
	for text := bufio.NewScanner(ours); text.Scan(); {
		lines = append(lines, text.Text())
		if strings.Contains(text.Text(), last) {
			return lines
		}
	}
	t.Fatalf("it did not serve\n%s", strings.Join(lines, "\n"))
	return nil
}

func TestATerminalThatNobodyLooksAtGetsJson(t *testing.T) {
	window := size{rows: 24, columns: 80}
	for _, kind := range []Kind{Etcd, Etched} {
		for name, lines := range map[string][]string{
			"no size": onTerminal(t, kind, size{}), "no rows": onTerminal(t, kind, size{columns: 80}),
			"dumb": onTerminal(t, kind, window, "TERM=dumb"), "CI": onTerminal(t, kind, window, "CI=true"),
		} {
			for _, line := range lines {
				if !json.Valid([]byte(line)) {
					t.Errorf("%s, %s: %q", kind, name, line)
				}
			}
		}
	}
}

func TestAPersonAtATerminalGetsABannerAndReadableLines(t *testing.T) {
	window := size{rows: 24, columns: 80}
	lines := onTerminalUntil(t, "Ctrl-C", Etched, window, "NO_COLOR=1")
	if text := strings.Join(lines, "\n"); !strings.Contains(text, "speaks etcd") || strings.Contains(text, "\n{") || strings.Contains(text, "\x1b") {
		t.Errorf("%s", text)
	}
	require.Regexp(t, `(?s)ready to serve client requests.*speaks etcd`, strings.Join(lines, "\n"))
	quiet := onTerminalUntil(t, "Ctrl-C", Etched, window, "ETCD_LOG_LEVEL=error")
	require.NotContains(t, strings.Join(quiet, "\n"), "ready to serve")
}
