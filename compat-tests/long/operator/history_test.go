// A cluster of etcd 3.5.16 gets a past, with or without an upgrade. Then the operator rehearses, moves, and goes back.

package operator

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

const firstRelease = "etcd-3.5.16"

// upgrades are the releases that a cluster has run after the first one. Seeds take them in turn.
var upgrades = [][]string{{"etcd-3.5", "etcd-3.6"}, nil, {"etcd-3.5"}, nil}

// changes can also happen during the move.
var changes = []procedure{
	{"replace a member", replace},
	{"change a peer URL", changePeerURL},
	{"replace a member by a learner", func(c *cluster) {
		c.add(c.newMachine(), true)
		m := c.order()[0]
		c.remove(m)
		c.kill(m)
	}},
}

var historyProcedures = append([]procedure{
	{"grow by learners from one member", func(c *cluster) { c.forceNewCluster(c.order(), true) }},
	{"restore", restoreTogether},
	{"lose power", func(c *cluster) { c.together(func(*machine) {}) }},
}, changes...)

func changePeerURL(c *cluster) {
	m, url := c.order()[0], c.newMachine().PeerURL
	c.mustRetry("member update "+m.Name, func(ctx context.Context) error {
		listed, err := c.listed(ctx)
		if id := m.idIn(listed); id != 0 {
			_, err = c.membership().MemberUpdate(ctx, &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{url}})
		}
		return err
	})
	c.stop(m)
	m.PeerURL, m.ListenPeerURL = url, url
	c.start(m)
}

func (c *cluster) performSome(t *testing.T, candidates []procedure, count int) {
	for _, number := range c.random.Perm(len(candidates))[:count] {
		t.Log(c.release, ": ", candidates[number].name)
		c.logf("== %s", candidates[number].name)
		candidates[number].perform(c)
		c.settle()
	}
}

// expectMembers compares the list of each member with the machines.
func (c *cluster) expectMembers() {
	c.settle()
	want := map[string]string{}
	for _, m := range c.members {
		want[m.Name] = fmt.Sprint([]string{m.PeerURL}, []string{"http://" + m.client}, false)
	}
	for _, m := range c.members {
		c.mustRetry("the members at "+m.Name, func(ctx context.Context) error {
			list, err := pb.NewClusterClient(m.conn).MemberList(ctx, &pb.MemberListRequest{})
			got := map[string]string{}
			for _, member := range list.GetMembers() {
				got[member.Name] += fmt.Sprint(member.PeerURLs, member.ClientURLs, member.IsLearner)
			}
			if err == nil && fmt.Sprint(got) != fmt.Sprint(want) {
				err = fmt.Errorf("%v instead of %v", got, want)
			}
			return err
		})
	}
}

// rehearse copies a running member, as docs/MIGRATING.md says.
func (c *cluster) rehearse(m *machine) {
	first, copied := c.newVolume(nil).dir, c.newVolume(nil).dir
	save := func(file string) {
		c.command(harness.Binary("etcdctl"), "--endpoints", m.client, "--dial-timeout=30s", "snapshot", "save", file)
	}
	save(first)
	c.work()
	must(os.MkdirAll(copied+"/member", 0o700))
	// With frequent snapshots of raft, the log would soon have one that is newer than the database.
	c.writesPaused.Lock()
	defer c.writesPaused.Unlock()
	c.expect(m, nil)
	c.command("cp", "-a", m.volume.dir+"/member/snap", copied+"/member")
	save(copied + "/member/snap/db")
	c.command("cp", "-a", "--sparse=always", m.volume.dir+"/member/wal", copied+"/member")
	c.command(harness.Binary("etchedutl"), "migrate", "--rehearse", first, "--data-dir", copied)
}

// switchTo gives all members another program, and calls `prepare` for each stopped one. If it goes member by member,
// the members of the mixed cluster change once.
func (c *cluster) switchTo(t *testing.T, release string, prepare func(*machine)) {
	change := func(m *machine) { prepare(m); m.release = release }
	c.release = release
	if c.random.IntN(3) == 0 {
		t.Log("to ", release, " with all members stopped")
		c.together(change)
		c.expectMembers()
		return
	}
	t.Log("to ", release, " member by member")
	for _, count := range []int{1, len(c.members)} {
		for _, m := range c.order()[:count] {
			if m.release != release {
				c.stop(m)
				change(m)
				c.start(m)
				c.expectMembers()
			}
		}
		if count == 1 {
			c.performSome(t, changes, 1)
			c.expectMembers()
		}
	}
}

func (c *cluster) runHistory(t *testing.T, releases []string) {
	c.bootstrap()
	c.performSome(t, historyProcedures, 3)
	for _, release := range releases {
		t.Log("upgrade to ", release)
		c.release = release
		for _, m := range c.order() {
			c.stop(m)
			m.release = release
			c.start(m)
			c.settle()
		}
	}
	c.expectMembers()
}

func (c *cluster) moveInAndBack(t *testing.T) {
	last := c.release
	migrate := func(flags ...string) func(*machine) {
		return func(m *machine) {
			c.command(harness.Binary("etchedutl"), append([]string{"migrate", "--data-dir", m.volume.dir}, flags...)...)
		}
	}
	c.rehearse(c.shuffled()[0])
	c.switchTo(t, "etched", migrate("--check"))
	c.switchTo(t, last, migrate("--in-place", "--to", last[:len("etcd-3.5")]))
}

func TestEtcd35ClusterWithRandomHistoryMigratesAndRollsBack(t *testing.T) {
	harness.NeedsEtched(t)
	harness.Needs(t, "$ETCHED_LONG_MOVES", firstRelease)
	tool := filepath.Join(filepath.Dir(harness.Binary(firstRelease)), "etcdutl")
	harness.RunProgram(t, "go", "build", "-C", "../../support/older/v3.5.16", "-o", tool, "go.etcd.io/etcd/etcdutl/v3")
	for seed := *firstSeed; seed < *firstSeed+*rounds; seed++ {
		t.Run(fmt.Sprint("seed-", seed), func(t *testing.T) {
			t.Parallel()
			logs, err := filepath.Abs(fmt.Sprint("../../../target/robust/past-", seed))
			require.NoError(t, err)
			require.NoError(t, os.RemoveAll(logs))
			c := &cluster{flavour: held, release: firstRelease, restorer: tool, dir: t.TempDir(), logs: logs,
				random: rand.New(rand.NewPCG(uint64(seed), 2))}
			// No file is removed while the rehearsal copies it.
			c.flags = []string{"--max-snapshots=0", "--snapshot-count=" + []string{"20", "200", "10000"}[c.random.IntN(3)]}
			t.Log(c.flags)
			defer c.close()
			require.NoError(t, attempt(func() { c.runHistory(t, upgrades[seed%len(upgrades)]) }), "etcd alone; see %s", logs)
			require.NoError(t, attempt(func() { c.moveInAndBack(t) }), "see %s", logs)
			require.Empty(t, c.takeViolations())
			require.NoError(t, os.RemoveAll(logs))
		})
	}
}
