// A cluster, and the single actions of its operator. An action that fails aborts the procedure.

package operator

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

const (
	defaultToken = "etcd-cluster"
	callTimeout  = 3 * time.Second
	// rolloutTimeout is how long the operator waits for a member that may never be ready.
	rolloutTimeout = 8 * time.Second
	// etched has more time than etcd, so that a busy machine fails no test.
	etcdTimeout, etchedTimeout = 20 * time.Second, time.Minute
)

type cluster struct {
	flavour         flavour
	dir, logs       string
	journal         *os.File
	isBeforeUpgrade bool
	// release is the program of new machines, and restorer is the tool for snapshots. If empty, the flavour decides.
	release, restorer string
	// flags are given to all members.
	flags []string
	// writesPaused keeps the clients waiting while it is locked.
	writesPaused sync.RWMutex
	// random makes the choices. Procedures draw from it in the same way, whatever the servers do.
	random *rand.Rand
	// network, if there is one, carries the bytes between the members.
	network *network
	// certificates, if there are any, make all URLs use TLS.
	certificates *certificates
	// spared, if there is one, is never the first of an order.
	spared *machine

	// machines are all that were ever used. The other three fields are what the operator wants now.
	machines []*machine
	members  []*machine
	token    string
	timeline *timeline

	mu         sync.Mutex
	writes     int
	violations map[string]string
}

type aborted struct{ error }

// must leaves the enclosing attempt if there is an error.
func must(err error) {
	if err != nil {
		panic(aborted{err})
	}
}

func attempt(actions func()) (err error) {
	defer func() {
		switch cause := recover().(type) {
		case nil:
		case aborted:
			err = cause.error
		default:
			panic(cause)
		}
	}()
	actions()
	return nil
}

func (c *cluster) bootstrap() {
	must(os.MkdirAll(c.logs, 0o700))
	journal, err := os.Create(filepath.Join(c.logs, "operator.log"))
	must(err)
	c.journal, c.token, c.timeline, c.violations = journal, defaultToken, emptyTimeline(), map[string]string{}
	c.members = []*machine{c.newMachine(), c.newMachine(), c.newMachine()}
	for _, m := range c.members {
		m.configure(c.members, "new", c.token)
	}
	c.start(c.members...)
	c.work()
}

func (c *cluster) close() {
	c.kill(c.machines...)
	for _, m := range c.machines {
		m.conn.Close()
		m.log.Close()
		m.releasePorts()
	}
	c.journal.Close()
	_ = os.RemoveAll(c.dir)
}

func (c *cluster) logf(format string, values ...any) {
	fmt.Fprintln(c.journal, time.Now().UTC().Format("15:04:05.000"), fmt.Sprintf(format, values...))
}

func (c *cluster) coinFlip() bool { return c.random.IntN(2) == 0 }

// pause is the time between two commands: none for a script, and some seconds for a person.
func (c *cluster) pause() {
	time.Sleep([]time.Duration{0, 300 * time.Millisecond, 3 * time.Second}[c.random.IntN(3)])
}

// sleepUntilNoticed sleeps until the operator notices a mistake.
// That is long enough for an election and a comparison of the data.
func (c *cluster) sleepUntilNoticed() { time.Sleep(5 * time.Second) }

func (c *cluster) shuffled() []*machine {
	machines := slices.Clone(c.members)
	c.random.Shuffle(len(machines), func(a, b int) { machines[a], machines[b] = machines[b], machines[a] })
	return machines
}

// order shuffles the members. It also chooses the leader, so that it has the same place in each flavour.
func (c *cluster) order() []*machine {
	next := c.shuffled()[0]
	c.mustRetry("move-leader", func(ctx context.Context) error {
		status, err := pb.NewMaintenanceClient(next.conn).Status(ctx, &pb.StatusRequest{})
		if err != nil || status.Leader == status.Header.MemberId {
			return err
		}
		for _, m := range c.members {
			_, _ = pb.NewMaintenanceClient(m.conn).MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: status.Header.MemberId})
		}
		return fmt.Errorf("%s does not lead", next.Name)
	})
	c.logf("%s leads", next.Name)
	machines := c.shuffled()
	if machines[0] == c.spared {
		slices.Reverse(machines)
	}
	return machines
}

func retry(limit time.Duration, call func(context.Context) error) error {
	for start := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		err := call(ctx)
		cancel()
		if err == nil || time.Since(start) > limit {
			return err
		}
	}
}

// mustRetry repeats a call until it succeeds.
func (c *cluster) mustRetry(description string, call func(context.Context) error) {
	limit := etchedTimeout
	if c.flavour == etcd {
		limit = etcdTimeout
	}
	if err := retry(limit, call); err != nil {
		must(fmt.Errorf("%s: %w", description, err))
	}
}

// becomesReady waits as a rollout does: until the member serves any data, exits, or is late.
func (m *machine) becomesReady() bool {
	return retry(rolloutTimeout, func(ctx context.Context) (err error) {
		if !m.hasExited.Load() {
			_, err = m.read(ctx)
		}
		return err
	}) == nil && !m.hasExited.Load()
}

func (c *cluster) command(program string, args ...string) {
	c.commandWithin(etchedTimeout, program, args...)
}

func (c *cluster) commandWithin(limit time.Duration, program string, args ...string) {
	c.logf("%s %v", filepath.Base(program), args)
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	_, err := process.Run(exec.CommandContext(ctx, program, args...))
	must(err)
}

// swap destroys the volume of a stopped member, and gives it another.
func (c *cluster) swap(m *machine, next *volume) {
	c.checkLastCopy(m)
	must(os.RemoveAll(m.volume.dir))
	m.volume = next
}

// timelineOfEmpty is that of members that start without data. Without AutoJoin, the state `new` asks for a new cluster.
func (c *cluster) timelineOfEmpty(m *machine) *timeline {
	if c.flavour != autoJoin && m.State == "new" {
		return emptyTimeline()
	}
	return c.timeline
}

// backUp saves a snapshot, and lets clients go on. Then the operator decides to return to it, with this token.
// The result restores it on one stopped member.
func (c *cluster) backUp(token string) (restore func(*machine)) {
	file := c.newVolume(nil).dir
	c.command(harness.Binary("etcdctl"), "--endpoints", c.shuffled()[0].client, "--dial-timeout=30s", "snapshot", "save", file)
	saved := c.fork()
	c.work()
	c.timeline, c.token = saved, token
	tool, args := "etchedutl", []string{"snapshot", "restore", file}
	if c.flavour == etcd {
		tool = "etcdutl"
	}
	if c.coinFlip() {
		args = append(args, "--bump-revision=1000000", "--mark-compacted")
	}
	return func(m *machine) {
		c.swap(m, c.newVolume(c.timeline))
		m.configure(c.members, "new", c.token)
		c.command(cmp.Or(c.restorer, harness.Binary(tool)), slices.Concat(args, m.settings().Identity())...)
	}
}

// newToken returns one that the cluster has not had before.
func (c *cluster) newToken() string { return c.token + "-next" }

func (c *cluster) anyToken() string {
	if c.coinFlip() {
		return c.newToken()
	}
	return c.token
}

func (c *cluster) membership() pb.ClusterClient { return pb.NewClusterClient(c.members[0].conn) }

func (c *cluster) listed(ctx context.Context) ([]*pb.Member, error) {
	response, err := c.membership().MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
	return response.GetMembers(), err
}

// idIn returns 0 if the machine is not in the list.
func (m *machine) idIn(listed []*pb.Member) uint64 {
	for _, member := range listed {
		if slices.Contains(member.PeerURLs, m.PeerURL) {
			return member.ID
		}
	}
	return 0
}

func (c *cluster) remove(m *machine) {
	c.logf("member remove %s", m.Name)
	c.members = slices.DeleteFunc(c.members, func(other *machine) bool { return other == m })
	c.mustRetry("member remove "+m.Name, func(ctx context.Context) error {
		listed, err := c.listed(ctx)
		if id := m.idIn(listed); id != 0 {
			_, err = c.membership().MemberRemove(ctx, &pb.MemberRemoveRequest{ID: id})
		}
		return err
	})
}

// add makes a stopped machine a voter with an empty volume.
func (c *cluster) add(m *machine, asLearner bool) {
	c.logf("member add %s, learner %v", m.Name, asLearner)
	var id uint64
	c.mustRetry("member add "+m.Name, func(ctx context.Context) error {
		// The list also shows an addition whose answer was lost. It needs no quorum.
		_, err := c.membership().MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{m.PeerURL}, IsLearner: asLearner})
		listed, _ := c.membership().MemberList(ctx, &pb.MemberListRequest{})
		if id = m.idIn(listed.GetMembers()); id == 0 {
			return fmt.Errorf("it is not listed: %v", err)
		}
		return nil
	})
	c.members = append(c.members, m)
	c.swap(m, c.newVolume(c.timeline))
	m.configure(c.members, "existing", c.token)
	if c.coinFlip() {
		m.Token = defaultToken // etcdctl prints no token
	}
	c.start(m)
	c.pause()
	if asLearner {
		c.mustRetry("member promote "+m.Name, func(context.Context) error {
			// A promotion whose answer is lost cannot be repeated, so the call has more time.
			ctx, cancel := context.WithTimeout(context.Background(), etcdTimeout)
			defer cancel()
			_, err := c.promoter(ctx).MemberPromote(ctx, &pb.MemberPromoteRequest{ID: id})
			return err
		})
	}
	c.settle()
}

// promoter is the leader if the operator has a certificate. As in etcd, a follower forwards only a token.
func (c *cluster) promoter(ctx context.Context) pb.ClusterClient {
	if c.certificates == nil {
		return c.membership()
	}
	for _, m := range c.members {
		status, err := pb.NewMaintenanceClient(m.conn).Status(ctx, &pb.StatusRequest{})
		if err == nil && status.Leader == status.Header.MemberId {
			return pb.NewClusterClient(m.conn)
		}
	}
	return c.membership()
}

// forceNewCluster keeps the data of the first of these machines, and adds the others again.
func (c *cluster) forceNewCluster(machines []*machine, asLearners bool) {
	c.kill(machines...)
	first := machines[0]
	c.members = []*machine{first}
	c.checkLastCopy(first)
	for _, m := range machines[1:] {
		c.swap(m, c.newVolume(nil))
	}
	c.timeline = c.fork()
	first.volume.timeline = c.timeline
	c.startWith(first, "--force-new-cluster")
	c.settle()
	c.stop(first)
	c.start(first)
	for _, m := range machines[1:] {
		c.add(m, asLearners)
	}
}
