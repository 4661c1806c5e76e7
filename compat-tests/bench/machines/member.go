// One server process.

package main

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"etched.local/compat-tests/support/disks"
	"etched.local/compat-tests/support/process"
)

const startTimeout = 30 * time.Minute

type member struct {
	*run
	process.Member
	client       string
	releasePorts func()
	// These three count from the next start, and may be empty.
	env      []string
	throttle *throttle
	syncs    *disks.Disk

	// isFilling is true until the first kill. The log is not synced in that time, which halves the writes of a fill.
	isFilling bool

	process *process.Process
	// As in an apiserver, each kind of traffic has its own connection.
	small, objects, bulk *grpc.ClientConn
}

func (r *run) newMember(name string) (*member, error) {
	client, peer, release, err := process.ReservePorts()
	settings := process.Member{Name: name, DataDir: filepath.Join(r.directory, name), ClientURL: "http://" + client, PeerURL: "http://" + peer}
	return &member{run: r, Member: settings, client: client, releasePorts: release, isFilling: true}, err
}

// launch does not wait for the server. `state` is the value of --initial-cluster-state.
func (m *member) launch(state string, cluster ...*member) (err error) {
	m.InitialCluster, m.State = process.InitialCluster(cluster...), state
	server := process.Server{Program: m.program, Env: m.env, Disk: m.syncs}
	if m.throttle != nil {
		server.Wrapper = m.throttle.wrapper()
	}
	m.process, err = server.Start(m.Flags("--quota-backend-bytes=1000000000000", fmt.Sprint("--unsafe-no-fsync=", m.isFilling)))
	return err
}

// connect waits until the server is ready.
func (m *member) connect() (err error) {
	defer context.AfterFunc(m.ctx, m.process.Kill)()
	if err := m.process.AwaitReady(startTimeout); err != nil {
		return cmp.Or(m.ctx.Err(), fmt.Errorf("the server does not start: %w:\n%s", err, m.process.Log().Tail(10)))
	}
	for _, conn := range []**grpc.ClientConn{&m.small, &m.objects, &m.bulk} {
		*conn, err = grpc.NewClient("passthrough:///"+m.client, grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithNoProxy(), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))
		if err != nil {
			return err
		}
	}
	return nil
}

// start runs a single member, and waits for its first write.
func (m *member) start() error {
	return runSteps(func() error { return m.launch("new", m) }, m.connect, m.putSmall)
}

func (m *member) kill() {
	m.process.Kill()
	m.isFilling = false
	for _, conn := range []*grpc.ClientConn{m.small, m.objects, m.bulk} {
		if conn != nil {
			conn.Close()
		}
	}
}

// reboot kills the server, and empties its page cache.
func (m *member) reboot() error {
	m.kill()
	_, err := disks.Evict(m.DataDir)
	return err
}

func (m *member) remove() error {
	m.kill()
	m.releasePorts()
	return os.RemoveAll(m.DataDir)
}

func (m *member) status() (*pb.StatusResponse, error) {
	return pb.NewMaintenanceClient(m.small).Status(m.ctx, &pb.StatusRequest{})
}

func (m *member) recordFileSize() error {
	status, err := m.status()
	if err == nil {
		m.record("file, GB", float64(status.DbSize)/1e9)
	}
	return err
}

// memory is the resident bytes without mapped files, or 0 after an exit.
func (m *member) memory() float64 {
	kibibytes, _ := process.StatusField(m.process.Pid(), "RssAnon")
	return float64(kibibytes << 10)
}

// cpuSeconds is the user and system time of the server, or 0 after an exit.
func (m *member) cpuSeconds() float64 {
	seconds, _ := process.CPUSeconds(m.process.Pid())
	return seconds
}

// syncAll keeps the dirty pages of a fill out of the next phase.
func syncAll() error {
	syscall.Sync()
	return nil
}

// runSteps runs the functions in order, up to the first error.
func runSteps(actions ...func() error) error {
	for _, step := range actions {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}
