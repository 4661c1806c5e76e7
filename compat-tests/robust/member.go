package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"etched.local/compat-tests/support/process"
	"etched.local/compat-tests/support/relay"
)

// member is one server of a cluster, started as often as faults want.
type member struct {
	name, dir string
	plan      plan
	// moving is held while the member has no program, or is given one.
	moving       sync.Mutex
	client, peer string
	proxy        *relay.Relay
	releasePorts func()
	flags        []string
	id           atomic.Uint64
	// kv is the client that manages the cluster, load is the one that the tested clients share.
	kv, load *clientv3.Client
	// anonymous has no user. Its calls bring their own tokens.
	anonymous *clientv3.Client
	// wrapper is a command that runs the program.
	wrapper []string

	mu     sync.Mutex
	kind   kind
	run    *process.Process
	killed bool
	// removed members end by themselves.
	removed bool
	paused  bool
	// excused ones may end by themselves, for their disk is such that they cannot go on.
	excused bool
	disk    *disk
}

func newMember(n *relay.Network, dir, name string, k kind, p plan) (*member, error) {
	m := &member{name: name, plan: p, kind: k, dir: filepath.Join(dir, name)}
	if err := os.MkdirAll(m.dir, 0o700); err != nil {
		return nil, err
	}
	var err error
	if m.client, m.peer, m.releasePorts, err = process.ReservePorts(); err != nil {
		return nil, err
	}
	if m.proxy, err = n.Listen("127.0.0.1:0", m.peer, m.id.Load); err != nil {
		return nil, err
	}
	if err := m.setClock(0); err != nil {
		return nil, err
	}
	if m.kv, err = connect(p.as(root), m.client); err != nil {
		return nil, err
	}
	if m.anonymous, err = connect(nobody, m.client); err != nil {
		return nil, err
	}
	m.load, err = connect(p.as(ordinary), m.client)
	return m, err
}

// advertised is the peer URL by which others reach the member.
func (m *member) advertised() string {
	if m.plan.Pool {
		return fmt.Sprintf("http://%s%s:%d", m.name, domain, poolPort)
	}
	if m.plan.Names {
		return "https://" + strings.Replace(m.proxy.Address, "127.0.0.1", m.name+domain, 1)
	}
	if m.plan.direct() {
		return "http://" + m.peer
	}
	return "http://" + m.proxy.Address
}

// AsMember has the present addresses, which faults can change.
func (m *member) AsMember() *process.Member {
	return &process.Member{Name: m.name, DataDir: m.data(), ClientURL: "http://" + m.client,
		PeerURL: m.advertised(), ListenPeerURL: "http://" + m.peer}
}

func (m *member) data() string { return filepath.Join(m.dir, "disk", "data") }

// connect makes a client that comes again soon after its server does.
func connect(as user, addresses ...string) (*clientv3.Client, error) {
	again := backoff.DefaultConfig
	again.BaseDelay, again.MaxDelay = 50*time.Millisecond, 300*time.Millisecond
	settings := clientv3.Config{Endpoints: addresses, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(grpc.ConnectParams{Backoff: again, MinConnectTimeout: time.Second})}}
	if as == nobody {
		return clientv3.New(settings)
	}
	// With a name it would wait here for a server, which may not run yet; so it begins with a token that none takes.
	settings.Token = "none"
	client, err := clientv3.New(settings)
	if err == nil {
		client.Token, client.Username, client.Password = "", string(as), string(as)
	}
	return client, err
}

// start runs the program; it does not wait until it serves, for that may take the others.
// One that runs already is left alone: two faults at a time may both want it back.
func (m *member) start(all programs) error {
	m.moving.Lock()
	defer m.moving.Unlock()
	return m.launch(all)
}

// launch is start for who holds `moving`.
func (m *member) launch(all programs) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.run.Alive() {
		return nil
	}
	log, err := os.OpenFile(filepath.Join(m.dir, "log"), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	server := process.Server{Wrapper: m.wrapper, Program: all.of(m.kind), Output: log}
	if all.clock != "" {
		server.Env = []string{"LD_PRELOAD=" + all.clock, "CLOCK_SHIFT=" + m.clock()}
	}
	if redirects(m.plan.Seed) {
		server.Env = append(server.Env, redirectVariable)
	}
	if m.disk != nil {
		server.Disk = m.disk.Disk
	}
	m.killed = false
	m.run, err = server.Start(flagsOf(m.kind, m.flags))
	return err
}

func (m *member) alive() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.run.Alive()
}

// kill ends the process with SIGKILL and waits for its end.
func (m *member) kill() {
	m.mu.Lock()
	run := m.run
	m.killed, m.paused = true, false
	m.mu.Unlock()
	run.Kill()
}

// failed is whether the process ended although nobody made it.
func (m *member) failed() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.run != nil && !m.run.Alive() && !m.killed && !m.removed && !m.excused
}

// failure is the error of a member that has failed. It has the end of the log, because CI keeps only the output.
func (m *member) failure() error {
	log, _ := os.ReadFile(filepath.Join(m.dir, "log"))
	return fmt.Errorf("%s has ended by itself: ...%s", m.name, log[max(0, len(log)-600):])
}

func (m *member) mayEnd(on bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.excused = on
}

func (m *member) mayHaveEnded() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.excused
}

// pause stops the process, or lets it continue. Does nothing if it has ended.
func (m *member) pause(on bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	what := syscall.SIGCONT
	if on {
		what = syscall.SIGSTOP
	}
	if m.run == nil {
		return
	}
	m.paused = on
	m.run.Signal(what)
}

// stop ends the process with SIGTERM, which it has to obey; one that is paused cannot.
func (m *member) stop() error {
	m.mu.Lock()
	run := m.run
	m.killed = true
	m.mu.Unlock()
	if !run.Stop(readyDeadline) {
		return fmt.Errorf("%s does not exit on SIGTERM", m.name)
	}
	return nil
}

func (m *member) close() {
	m.kill()
	m.proxy.Close()
	m.releasePorts()
	m.kv.Close()
	m.load.Close()
	m.anonymous.Close()
}

// status is nil when the member does not answer soon.
func (m *member) status() *clientv3.StatusResponse {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	answer, err := m.kv.Status(ctx, m.client)
	if err != nil {
		return nil
	}
	return answer
}
