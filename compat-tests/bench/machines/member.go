// One server process.

package main

import (
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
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
	name, client, peer string
	releasePorts       func()
	// These three count from the next start, and may be empty.
	env      []string
	throttle *throttle
	syncs    *disks.Disk

	// isFilling is true until the first kill. The log is not synced in that time, which halves the writes of a fill.
	isFilling bool

	process *process.Process
	log     *process.Log
	// As in an apiserver, each kind of traffic has its own connection.
	small, objects, bulk *grpc.ClientConn
}

func (r *run) newMember(name string) (*member, error) {
	client, peer, release, err := process.ReservePorts()
	return &member{run: r, name: name, client: client, peer: "http://" + peer, releasePorts: release, isFilling: true}, err
}

func (m *member) dataDirectory() string { return filepath.Join(m.directory, m.name) }

// launch does not wait for the server. `state` is the value of --initial-cluster-state.
func (m *member) launch(state string, cluster ...*member) (err error) {
	var initial []string
	for _, other := range cluster {
		initial = append(initial, other.name+"="+other.peer)
	}
	args := []string{m.program, "--name=" + m.name, "--data-dir=" + m.dataDirectory(), "--quota-backend-bytes=1000000000000",
		"--listen-client-urls=http://" + m.client, "--advertise-client-urls=http://" + m.client,
		"--listen-peer-urls=" + m.peer, "--initial-advertise-peer-urls=" + m.peer,
		"--initial-cluster=" + strings.Join(initial, ","), "--initial-cluster-state=" + state, fmt.Sprint("--unsafe-no-fsync=", m.isFilling)}
	if m.throttle != nil {
		args = slices.Concat(m.throttle.wrapper(), args)
	}
	command, start := exec.Command(args[0], args[1:]...), (*exec.Cmd).Start
	command.Env, m.log = append(os.Environ(), m.env...), &process.Log{}
	if m.syncs != nil {
		start = m.syncs.Start
	}
	m.process, err = process.StartBy(start, command, m.log)
	return err
}

// connect waits until the server is ready.
func (m *member) connect() (err error) {
	select {
	case <-m.log.Shows(process.ReadyLine):
	case <-m.ctx.Done():
		return m.ctx.Err()
	case <-m.process.Exited():
		return fmt.Errorf("the server has exited:\n%s", m.log.Tail(10))
	case <-time.After(startTimeout):
		return fmt.Errorf("the server is not ready:\n%s", m.log.Tail(10))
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
	_, err := disks.Evict(m.dataDirectory())
	return err
}

func (m *member) remove() error {
	m.kill()
	m.releasePorts()
	return os.RemoveAll(m.dataDirectory())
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
func (m *member) memory() (bytes float64) {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", m.process.Pid()))
	_, value, _ := strings.Cut(string(text), "RssAnon:")
	_, _ = fmt.Sscan(value, &bytes)
	return bytes * 1024
}

// cpuSeconds is the user and system time of the server, or 0 after an exit.
func (m *member) cpuSeconds() float64 {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", m.process.Pid()))
	var user, system float64
	if fields := strings.Fields(string(text)); len(fields) > 14 {
		_, _ = fmt.Sscan(fields[13]+" "+fields[14], &user, &system)
	}
	return (user + system) / 100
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
