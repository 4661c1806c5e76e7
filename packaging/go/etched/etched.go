// Package etched starts the program etched in a test.
package etched

import (
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"time"
)

// patience is how long a start may take.
const patience = time.Minute

// changesLog finds flags that could hide the line of the log that Start waits for.
var changesLog = regexp.MustCompile(`^--?(log-|config-file)`)

// serving is the line of the log that says where the server serves clients.
var serving = regexp.MustCompile(`"serving client traffic (in)?securely.*"address":"(.+?)"`)

// Start runs a new, empty server until the test ends, and returns its URL for clients. It listens on free ports of the
// loopback. You can give it more flags. The program etched must be in the PATH, or the variable ETCHED_BIN must have
// its path.
func Start(t testing.TB, flags ...string) string {
	t.Helper()
	for _, flag := range flags {
		if changesLog.MatchString(flag) {
			t.Fatalf("%s is not possible here: Start finds the port of the server in its log", flag)
		}
	}
	program := os.Getenv("ETCHED_BIN")
	if program == "" {
		program = "etched"
	}
	server := exec.Command(program, append([]string{
		"--data-dir=" + t.TempDir(),
		"--listen-client-urls=http://127.0.0.1:0",
		"--advertise-client-urls=http://127.0.0.1:0",
		"--listen-peer-urls=http://127.0.0.1:0",
		// The data ends with the test, so the server need not wait for the disk.
		"--unsafe-no-fsync",
		"--log-format=json",
	}, flags...)...)
	// Settings for a real server may be in the environment.
	for _, variable := range os.Environ() {
		if !strings.HasPrefix(variable, "ETCD_") {
			server.Env = append(server.Env, variable)
		}
	}
	log := &serverLog{url: make(chan string, 1)}
	server.Stderr = log
	if !needsWatchdog {
		endWithThread(server)
	}
	started, ended := make(chan error), make(chan struct{})
	go func() {
		defer close(ended)
		// This thread then lives as long as the server.
		runtime.LockOSThread()
		started <- server.Start()
		_ = server.Wait()
	}()
	if err := <-started; err != nil {
		t.Fatalf("%v: install etched, or set ETCHED_BIN to its path", err)
	}
	t.Cleanup(func() {
		_ = server.Process.Kill()
		<-ended
	})
	if needsWatchdog {
		startWatchdog(t, server.Process.Pid)
	}
	select {
	case url := <-log.url:
		return url
	case <-ended:
		t.Fatalf("etched has ended:\n%s", log.text.String())
	case <-time.After(patience):
		_ = server.Process.Kill()
		<-ended
		t.Fatalf("etched serves no clients after %v:\n%s", patience, log.text.String())
	}
	return ""
}

// serverLog keeps what the server writes until it serves clients.
type serverLog struct {
	text   strings.Builder
	url    chan string
	isDone bool
}

func (log *serverLog) Write(text []byte) (int, error) {
	if log.isDone {
		return len(text), nil
	}
	log.text.Write(text)
	if found := serving.FindStringSubmatch(log.text.String()); found != nil {
		log.isDone = true
		scheme := "https://"
		if found[1] == "in" {
			scheme = "http://"
		}
		log.url <- scheme + found[2]
	}
	return len(text), nil
}
