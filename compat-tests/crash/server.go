package main

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"etched.local/compat-tests/support/process"
)

const (
	// startLimit bounds a start; real etcd waits out an election timeout of one second in it.
	startLimit   = 30 * time.Second
	stopLimit    = 15 * time.Second
	requestLimit = 20 * time.Second
)

// address is where one server listens. The network namespace is the run's own, so ports are fixed.
type address struct{ client, peer string }

var (
	usual  = address{client: "http://127.0.0.1:2379", peer: "http://127.0.0.1:2380"}
	second = address{client: "http://127.0.0.1:3379", peer: "http://127.0.0.1:3380"}
	ofLoop = address{client: "http://127.0.0.1:4379", peer: "http://127.0.0.1:4380"}
)

// server is one run of the binary under test on a data dir.
type server struct{ *process.Process }

// start runs the binary; it does not wait for it to be ready.
func start(binary, dataDir string, at address) (*server, error) {
	member := &process.Member{Name: "crash", DataDir: dataDir, ClientURL: at.client, PeerURL: at.peer}
	member.InitialCluster = process.InitialCluster(member)
	run, err := process.Server{Program: binary}.Start(member.Flags("--snapshot-count=2000"))
	return &server{run}, err
}

// ready is closed when the server serves.
func (s *server) ready() <-chan struct{} { return s.Log().Shows(process.ReadyLine) }

// log gives the lines that the process has printed so far, without empty ones.
func (s *server) log() []string {
	return slices.DeleteFunc(s.Log().Lines(), func(line string) bool { return line == "" })
}

// awaitReady waits until the server serves.
func (s *server) awaitReady() error {
	if err := s.AwaitReady(startLimit); err != nil {
		return fmt.Errorf("the server does not start: %w:\n%s", err, s.tail())
	}
	return nil
}

// awaitLine waits until a line has this text, and reports whether one came in time.
func (s *server) awaitLine(limit time.Duration, text string) (string, bool) {
	_ = s.Await(text, limit)
	for _, line := range s.log() {
		if strings.Contains(line, text) {
			return line, true
		}
	}
	return "", false
}

// stop asks the process to exit and waits for it.
func (s *server) stop() error {
	if !s.Alive() {
		return os.ErrProcessDone
	}
	s.Signal(syscall.SIGTERM)
	return s.awaitExit(stopLimit)
}

func (s *server) awaitExit(limit time.Duration) error {
	if !s.Wait(limit) {
		s.Kill()
		return fmt.Errorf("the server did not exit within %v:\n%s", limit, s.tail())
	}
	return nil
}

func (s *server) tail() string {
	lines := s.log()
	var text strings.Builder
	for _, line := range lines[max(0, len(lines)-15):] {
		fmt.Fprintf(&text, "      | %.400s\n", line)
	}
	return text.String()
}

// dial opens one connection of its own.
func dial(at address) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints:   []string{at.client},
		DialTimeout: 5 * time.Second,
		Logger:      zap.NewNop(),
	})
}

// startReady starts the binary, waits until it serves, and opens a connection.
func startReady(binary, dataDir string, at address) (*server, *clientv3.Client, error) {
	s, err := start(binary, dataDir, at)
	if err != nil {
		return nil, nil, err
	}
	if err := s.awaitReady(); err != nil {
		s.Kill()
		return nil, nil, err
	}
	client, err := dial(at)
	if err != nil {
		s.Kill()
		return nil, nil, err
	}
	return s, client, nil
}

// limited is a request's context: no read of a test waits longer.
func limited() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), requestLimit)
}
