// One machine: its volume, its settings, and the supervisor that keeps its server running.

package operator

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

const (
	restartPause = 2 * time.Second
	writePause   = 200 * time.Millisecond
	stopTimeout  = 10 * time.Second
)

// volume is a data directory.
type volume struct {
	dir      string
	timeline *timeline
	// isVerified is whether it was seen to have the settled writes of its timeline.
	isVerified bool
}

type machine struct {
	// The settings count from the next start by the operator. With a network, the peer URL is that of a relay.
	process.Member
	volume  *volume
	release string

	client       string
	conn         *grpc.ClientConn
	log          *os.File
	releasePorts func()

	run            atomic.Pointer[process.Process]
	hasExited      atomic.Bool
	stopSupervisor context.CancelFunc
	supervisor     sync.WaitGroup
}

func (c *cluster) newMachine() *machine {
	client, peer, release, err := process.ReservePorts()
	must(err)
	m := &machine{Member: process.Member{Name: fmt.Sprint("m", len(c.machines)), ClientURL: c.url(client), PeerURL: c.url(peer)},
		client: client, release: c.release, releasePorts: release, volume: c.newVolume(c.timeline), stopSupervisor: func() {}}
	if c.network != nil {
		listener := c.network.listen(m, peer)
		m.ListenPeerURL = m.PeerURL
		m.PeerURL, m.releasePorts = c.url(listener.Addr().String()), func() { listener.Close(); release() }
	}
	backoffConfig := backoff.Config{BaseDelay: writePause, Multiplier: 1, MaxDelay: writePause}
	m.conn, err = grpc.NewClient("passthrough:///"+client, grpc.WithTransportCredentials(c.transport()),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoffConfig, MinConnectTimeout: callTimeout}))
	must(err)
	m.log, err = os.Create(filepath.Join(c.logs, m.Name+".log"))
	must(err)
	c.machines = append(c.machines, m)
	return m
}

func (c *cluster) newVolume(tl *timeline) *volume {
	dir, err := os.MkdirTemp(c.dir, "volume-")
	must(err)
	return &volume{dir: filepath.Join(dir, "data"), timeline: tl}
}

// configure gives the machine the flags of a member of this cluster.
func (m *machine) configure(members []*machine, state, token string) {
	m.InitialCluster, m.State, m.Token = process.InitialCluster(members...), state, token
}

// settings has the present volume.
func (m *machine) settings() *process.Member {
	settings := m.Member
	settings.DataDir = m.volume.dir
	return &settings
}

// program is the server for the next start. An upgrade begins with ETCHED_OLD_BIN, or else with etcd.
func (c *cluster) program(m *machine) string {
	switch old := os.Getenv("ETCHED_OLD_BIN"); {
	case m.release != "":
		return harness.Binary(m.release)
	case c.flavour == etcd, c.isBeforeUpgrade && old == "":
		return harness.Binary("etcd")
	case c.isBeforeUpgrade:
		return old
	}
	return harness.Binary("etched")
}

func (c *cluster) start(machines ...*machine) {
	for _, m := range machines {
		c.startWith(m)
	}
}

// startWith runs the server with further flags, and its client, until the operator stops them.
func (c *cluster) startWith(m *machine, extra ...string) {
	server, timeline := process.Server{Program: c.program(m), Output: m.log}, m.volume.timeline
	switch c.flavour {
	case held:
		server.Env = []string{"ETCHED_FEATURE_GATES=HoldClusterVersion=true"}
	case autoJoin:
		server.Env = []string{"ETCHED_FEATURE_GATES=AutoJoin=true"}
	}
	flags := m.settings().Flags(slices.Concat(c.flags, extra)...)
	c.logf("start %s", strings.Join(flags, " "))
	launch := func() error {
		run, err := server.Start(flags)
		m.run.Store(run)
		return err
	}
	must(launch())
	ctx, cancel := context.WithCancel(context.Background())
	m.stopSupervisor = cancel
	m.hasExited.Store(false)
	m.supervisor.Go(func() {
		for harness.Sleep(ctx, writePause) {
			if m.run.Load().Alive() {
				c.writesPaused.RLock()
				_ = c.write(ctx, m, timeline)
				c.writesPaused.RUnlock()
				continue
			}
			m.hasExited.Store(true)
			if harness.Sleep(ctx, restartPause) {
				c.logf("the supervisor restarts %s: error %v", m.Name, launch())
			}
		}
	})
}

func (c *cluster) stop(machines ...*machine) { c.terminate(syscall.SIGTERM, machines) }

func (c *cluster) kill(machines ...*machine) { c.terminate(syscall.SIGKILL, machines) }

func (c *cluster) terminate(signal syscall.Signal, machines []*machine) {
	for _, m := range machines {
		m.stopSupervisor()
		m.supervisor.Wait()
		c.signal(signal, m)
		m.run.Load().Wait(stopTimeout)
		m.run.Load().Kill()
	}
}

func (c *cluster) signal(signal syscall.Signal, machines ...*machine) {
	for _, m := range machines {
		c.logf("%s: %v", m.Name, signal)
		m.run.Load().Signal(signal)
	}
}
