//go:build load

// The long run, `cargo xtask compare soak`: three members serve clients like those of Kubernetes, and a backup follows
// them, while faults and procedures take turns. One member is spared each restart until the time is over, so that its
// use of the machine can show a leak. Restores are left out, because they discard acknowledged writes.

package operator

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
	"etched.local/compat-tests/support/relay"
)

const (
	restOfStep = 10 * time.Second
	// compactEvery is longer than a client or the backup needs to leave a member that hangs.
	compactEvery = time.Minute
)

var (
	minutes = flag.Float64("minutes", 120, "the duration of the long run")
	factor  = flag.Float64("scale", 1, "a factor for its objects and its rate of writes")
)

// sparing procedures restart only the first member of the order.
var sparing = []procedure{
	{"kill a member", restartAfter(syscall.SIGKILL)},
	{"stop a member", restartAfter(syscall.SIGTERM)},
	{"freeze a member", freeze},
	{"cut the links of a member", isolate(relay.Rule{Cut: true})},
	{"hold back the bytes of a member", isolate(relay.Rule{Hang: true})},
	{"lose the bytes of a member", isolate(relay.Rule{Hole: true})},
	{"replace a member", replace},
	{"scale up and down", scale},
	{"lose a volume", func(c *cluster) { loseVolume(c, c.order()[0]) }},
}

// closing procedures can restart any member.
var closing = []procedure{
	{"kill all members", func(c *cluster) { c.together(func(*machine) {}) }},
	{"roll back one volume by mistake", rollBackOne},
	{"roll out a wrong flag", wrongFlag},
}

func restartAfter(signal syscall.Signal) func(*cluster) {
	return func(c *cluster) {
		one := c.order()[:1]
		c.terminate(signal, one)
		c.pause()
		c.start(one...)
	}
}

func freeze(c *cluster) {
	m := c.shuffled()[0]
	c.signal(syscall.SIGSTOP, m)
	c.overlook()
	c.signal(syscall.SIGCONT, m)
}

func isolate(rule relay.Rule) func(*cluster) {
	return func(c *cluster) {
		c.insist("member list", func(ctx context.Context) error {
			listed, err := c.listed(ctx)
			for _, m := range c.members {
				m.id.Store(m.idIn(listed))
			}
			return err
		})
		all, rules := c.shuffled(), relay.Rules{}
		for _, m := range all[1:] {
			alone, other := all[0].id.Load(), m.id.Load()
			rules[[2]uint64{alone, other}], rules[[2]uint64{other, alone}] = rule, rule
		}
		c.say("%s is alone", all[0].name)
		c.network.Set(relay.WithUnnamed(rules))
		c.overlook()
		c.network.Set(nil)
	}
}

type soak struct {
	*cluster
	clients *apiserver
	backup  *process.Process
	// usages are those of the spared member and of the backup, after each step.
	usages []usage
	// The next compaction removes what is older than this revision, and than this write of the operator's clients.
	oldRevision int64
	oldKey      string
	compacted   time.Time
}

func (s *soak) backupFolder() string { return filepath.Join(s.dir, "backup") }

func (s *soak) startBackup() {
	log, err := os.Create(filepath.Join(s.logs, "backup.log"))
	must(err)
	defer log.Close()
	s.backup, err = process.Start(exec.Command(harness.Binary("etchedutl"), "backup", "run", "--to", s.backupFolder(),
		"--keep-hourly=1", "--endpoints", strings.Join(s.endpoints(), ",")), log)
	must(err)
}

func (c *cluster) endpoints() (all []string) {
	for _, m := range c.members {
		all = append(all, m.client)
	}
	return all
}

func (s *soak) step(p procedure) {
	s.say("== %s", p.name)
	p.perform(s.cluster)
	s.settle()
	s.clients.SetEndpoints(s.endpoints()...)
}

func (s *soak) run(until time.Time) {
	spared := s.spared.run.Load()
	for time.Now().Before(until) {
		s.step(sparing[s.random.IntN(len(sparing))])
		time.Sleep(restOfStep)
		if !spared.Alive() || !s.backup.Alive() {
			must(fmt.Errorf("a process has exited; %s: %v, the backup: %v", s.spared.name, spared.State(), s.backup.State()))
		}
		found := measure(spared.Pid(), s.spared.volume.dir, s.backup.Pid())
		s.say("usage %v", found)
		s.usages = append(s.usages, found)
		if time.Since(s.compacted) > compactEvery {
			s.compact()
		}
	}
	// After a restart of all members, the backup has a new base, which would hide wrong pieces.
	s.compareBackup()
	s.spared = nil
	for _, p := range closing {
		s.step(p)
	}
}

// compact keeps the size of the data constant. It also deletes keys of the operator's clients that were seen at all members.
func (s *soak) compact() {
	s.mu.Lock()
	s.timeline.acknowledged = slices.DeleteFunc(s.timeline.acknowledged, func(key string) bool { return key < s.oldKey })
	s.mu.Unlock()
	kv := pb.NewKVClient(s.spared.conn)
	if s.oldRevision > 0 {
		s.insist("compact", func(ctx context.Context) error {
			if _, err := kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("0"), RangeEnd: []byte(s.oldKey)}); err != nil {
				return err
			}
			// The same revision would be refused after an attempt whose answer was lost.
			s.oldRevision++
			_, err := kv.Compact(ctx, &pb.CompactionRequest{Revision: s.oldRevision})
			return err
		})
	}
	s.oldRevision, s.oldKey, s.compacted = s.revision(), slices.Max(s.timeline.settled), time.Now()
}

func (s *soak) revision() (revision int64) {
	s.insist("the revision", func(ctx context.Context) error {
		answer, err := pb.NewKVClient(s.members[0].conn).Range(ctx, &pb.RangeRequest{Key: []byte("0")})
		revision = answer.GetHeader().GetRevision()
		return err
	})
	return revision
}

// compareBackup waits until the backup has the present revision, and compares its hash with that of each member.
func (s *soak) compareBackup() {
	revision, tool := s.revision(), harness.Binary("etchedutl")
	if err := attempt(func() {
		s.insist("backup status", func(ctx context.Context) error {
			said, err := exec.CommandContext(ctx, tool, "backup", "status", "--quick", "--from", s.backupFolder()).CombinedOutput()
			var stored int64
			if _, _ = fmt.Sscanf(string(said), "revision %d", &stored); stored < revision {
				return fmt.Errorf("revision %d is not stored: %v: %s", revision, err, said)
			}
			return nil
		})
		for _, endpoint := range s.endpoints() {
			s.command(tool, "backup", "verify", "--from", s.backupFolder(), "--endpoints", endpoint, fmt.Sprint("--revision=", revision))
		}
	}); err != nil {
		s.noteHarm(wrongBackup, err)
	}
}

const wrongBackup = "the backup"

var repairLine = regexp.MustCompile(`.*(repairs itself|replaced this member|have different data|"kind":"divergence").*`)

// repairs returns the first such line of each member. No step damages a file, so there must be none.
func (s *soak) repairs() (lines []string) {
	for _, m := range s.machines {
		log, err := os.ReadFile(m.log.Name())
		must(err)
		if line := repairLine.Find(log); line != nil {
			lines = append(lines, fmt.Sprintf("%s: %s", m.name, line))
		}
	}
	return lines
}

func TestLoad(t *testing.T) {
	harness.NeedsEtched(t)
	logs, err := filepath.Abs(fmt.Sprint("../../../target/robust/soak-", *firstSeed))
	require.NoError(t, err)
	require.NoError(t, os.RemoveAll(logs))
	t.Log("the logs are in", logs)
	s := &soak{cluster: &cluster{flavour: etched, dir: t.TempDir(), logs: logs, network: relay.NewNetwork(0),
		random: rand.New(rand.NewPCG(uint64(*firstSeed), 2))}}
	defer s.close()
	require.NoError(t, attempt(func() {
		s.bootstrap()
		s.spared = s.members[2]
		s.startBackup()
		defer s.backup.Kill()
		s.clients = startApiserver(s.cluster, *factor)
		defer s.clients.close()
		s.run(time.Now().Add(time.Duration(*minutes * float64(time.Minute))))
		s.clients.finish()
		s.compareBackup()
	}), "the run was aborted")
	t.Logf("%d steps, %d acknowledged writes of objects, %d events", len(s.usages)+len(closing), s.clients.writes.Load(), s.clients.events.Load())
	s.mu.Lock()
	ofBackup := s.harm[wrongBackup]
	delete(s.harm, wrongBackup)
	s.mu.Unlock()
	t.Run("no acknowledged write or event is lost", func(t *testing.T) { require.Empty(t, s.takeHarm()) })
	t.Run("memory, files and descriptors stay flat", func(t *testing.T) { requireFlat(t, s.usages) })
	t.Run("no healthy member is repaired", func(t *testing.T) { require.Empty(t, s.repairs()) })
	t.Run("the backup has the hash of each member", func(t *testing.T) { require.Empty(t, ofBackup) })
}
