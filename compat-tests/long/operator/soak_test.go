//go:build load

// The long run, `cargo xtask test soak`: three members serve clients like those of Kubernetes, and a backup follows
// them, while faults and procedures take turns. All connections use TLS, and all clients are users. The backup and one
// member are spared each fault until the time is over, so that their use of the machine can show a leak. Restores are
// left out, because they discard acknowledged writes.

package operator

import (
	"cmp"
	"context"
	"crypto/tls"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

const (
	pauseAfterStep = 10 * time.Second
	isolationTime  = 5 * time.Second
	// The history has a fixed number of revisions, so that its size does not depend on the faults. It covers this many
	// seconds of writes, which is longer than a client or the backup needs to leave a member that hangs.
	historySeconds = 75
	// otherWrites is about what the operator's clients and the visitors add to each second.
	otherWrites = 20
	// historyMax keeps the database far below its quota.
	historyMax            = 600_000
	compactionsPerHistory = 10
	// verifyTimeout is for one restore of the backup, which replays all changes since the last base.
	verifyTimeout = 5 * time.Minute
)

var (
	minutes   = flag.Float64("minutes", 120, "the duration of the long run")
	revisions = flag.Int64("revisions", 20_000_000, "the revision at which it ends earlier, if it has run long enough to judge")
	factor    = flag.Float64("scale", 1, "a factor for its objects and its default rate")
	rate      = flag.Float64("rate", 0, "its writes of objects per second; 0 means 90 times the scale")
)

// sparingProcedures affect only the first member of the order. The spared member is always in the quorum, so it
// needs no snapshot.
var sparingProcedures = []procedure{
	{"kill a member", restartAfter(syscall.SIGKILL)},
	{"stop a member", restartAfter(syscall.SIGTERM)},
	{"freeze a member", freeze},
	{"cut the links of a member", isolate(cut)},
	{"hold back the bytes of a member", isolate(holdBack)},
	{"lose the bytes of a member", isolate(lose)},
	{"replace a member", replace},
	{"scale up and down", scale},
	{"lose a volume", func(c *cluster) { loseVolume(c, c.order()[0]) }},
}

// finalProcedures can restart any member.
var finalProcedures = []procedure{
	{"kill all members", func(c *cluster) { c.together(func(*machine) {}) }},
	{"roll back one volume by mistake", rollBackOne},
	{"roll out a wrong flag", wrongFlag},
}

func restartAfter(signal syscall.Signal) func(*cluster) {
	return func(c *cluster) {
		victims := c.order()[:1]
		c.terminate(signal, victims)
		c.pause()
		c.start(victims...)
	}
}

func freeze(c *cluster) {
	m := c.order()[0]
	c.signal(syscall.SIGSTOP, m)
	c.sleepUntilNoticed()
	c.signal(syscall.SIGCONT, m)
}

func isolate(fault linkFault) func(*cluster) {
	return func(c *cluster) {
		m := c.order()[0]
		c.logf("%s is alone", m.Name)
		until := time.Now().Add(isolationTime)
		c.network.isolation.Store(&isolation{m, fault, until})
		if c.write(context.Background(), m, c.timeline) == nil && time.Now().Before(until) {
			must(fmt.Errorf("%s acknowledges a write while it is isolated", m.Name))
		}
		time.Sleep(time.Until(until))
	}
}

type soak struct {
	*cluster
	clients *apiserver
	backup  *process.Process
	// These flags make a tool act as the operator or as the backup.
	asRoot, asBackup []string
	// anonymousTLS has a certificate that names no user.
	anonymousTLS *tls.Config
	// oldKey is a write of the operator's clients that all members had after the previous step.
	oldKey string
	// latest and compacted are revisions of the spared member.
	latest, compacted atomic.Int64

	samples        []sample
	visits         atomic.Int64
	sawSnapshot    atomic.Bool
	savedSnapshots int64
	// backupGaps are the log lines about revisions that the backup has missed while a member was spared.
	backupGaps []string
}

func (s *soak) backupFolder() string { return filepath.Join(s.dir, "backup") }

func (s *soak) startBackup() {
	log, err := os.Create(filepath.Join(s.logs, "backup.log"))
	must(err)
	defer log.Close()
	args := []string{"backup", "run", "--to", s.backupFolder(), "--keep-hourly=1", "--endpoints", strings.Join(s.endpoints(), ",")}
	s.backup, err = process.Start(exec.Command(harness.Binary("etchedutl"), slices.Concat(args, s.asBackup)...), log)
	must(err)
}

func (c *cluster) endpoints() (endpoints []string) {
	for _, m := range c.members {
		endpoints = append(endpoints, c.url(m.client))
	}
	return endpoints
}

// etcdctl runs a command of the operator at the spared member.
func (s *soak) etcdctl(args ...string) {
	connection := []string{"--endpoints", s.url(s.spared.client), "--dial-timeout=30s"}
	s.command(harness.Binary("etcdctl"), slices.Concat(args, connection, s.asRoot)...)
}

func (s *soak) saveSnapshot(*cluster) {
	file := filepath.Join(s.dir, "snapshot.db")
	s.etcdctl("snapshot", "save", file)
	s.command(harness.Binary("etchedutl"), "snapshot", "status", file)
	must(os.Remove(file))
	s.savedSnapshots++
}

// background starts an activity, and returns a function that ends it.
func (s *soak) background(name string, activity func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		if err := attempt(func() { activity(ctx) }); err != nil {
			s.recordViolation(name, err)
		}
	})
	return func() {
		cancel()
		wg.Wait()
	}
}

func (s *soak) step(p procedure) {
	s.logf("== %s, at revision %d", p.name, s.latest.Load())
	p.perform(s.cluster)
	s.settle()
	s.clients.SetEndpoints(s.endpoints()...)
	for _, m := range s.machines {
		if !slices.Contains(s.members, m) {
			m.conn.Close()
			must(os.RemoveAll(m.volume.dir))
		}
	}
}

// spare performs the sparing procedures and takes samples, until the time is over or the revision is reached.
func (s *soak) spare(until time.Time) {
	m := s.spared
	spared, dir := m.run.Load(), m.volume.dir
	defer s.background("the samples", func(ctx context.Context) { s.record(ctx, spared.Pid(), dir) })()
	defer s.background("the snapshots", func(ctx context.Context) { s.watchSnapshots(ctx, spared.Pid()) })()
	defer s.background("the visitors", func(ctx context.Context) {
		every(ctx, visitInterval, func() {
			if s.visit(ctx, m, s.anonymousTLS) == nil {
				s.visits.Add(1)
			}
		})
	})()
	// The procedures are dealt like cards, so that the quarters of a run are alike.
	schedule := append(slices.Clone(sparingProcedures), procedure{"save a snapshot", s.saveSnapshot})
	earliestEnd := time.Now().Add(shortestRun + 2*sampleInterval)
	hasEnough := func() bool { return s.latest.Load() >= *revisions && time.Now().After(earliestEnd) }
	for i := 0; time.Now().Before(until) && !hasEnough(); i = (i + 1) % len(schedule) {
		if i == 0 {
			s.random.Shuffle(len(schedule), func(a, b int) { schedule[a], schedule[b] = schedule[b], schedule[a] })
		}
		s.step(schedule[i])
		time.Sleep(pauseAfterStep)
		if !spared.Alive() || !s.backup.Alive() {
			must(fmt.Errorf("a process has exited; %s: %v, the backup: %v", m.Name, spared.State(), s.backup.State()))
		}
		s.deleteOldKeys()
	}
}

// deleteOldKeys keeps the keys of the operator's clients from accumulating.
func (s *soak) deleteOldKeys() {
	s.mu.Lock()
	s.timeline.acknowledged = slices.DeleteFunc(s.timeline.acknowledged, func(key string) bool { return key < s.oldKey })
	s.mu.Unlock()
	if s.oldKey != "" {
		s.mustRetry("delete old keys", func(ctx context.Context) error {
			_, err := pb.NewKVClient(s.spared.conn).DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("0"), RangeEnd: []byte(s.oldKey)})
			return err
		})
	}
	s.settle()
	s.oldKey = slices.Max(s.timeline.settled)
}

// compact keeps this many revisions, until the context ends. After an error, it tries again in the next turn.
func (s *soak) compact(ctx context.Context, kv pb.KVClient, history int64) {
	every(ctx, time.Second, func() {
		callCtx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		response, err := kv.Range(callCtx, &pb.RangeRequest{Key: []byte("0"), Serializable: true})
		if err != nil {
			return
		}
		s.latest.Store(response.Header.Revision)
		oldest := response.Header.Revision - history
		if oldest < s.compacted.Load()+history/compactionsPerHistory {
			return
		}
		if _, err := kv.Compact(callCtx, &pb.CompactionRequest{Revision: oldest}); err == nil {
			s.compacted.Store(oldest)
		}
	})
}

func (s *soak) revision() (revision int64) {
	s.mustRetry("the revision", func(ctx context.Context) error {
		response, err := pb.NewKVClient(s.members[0].conn).Range(ctx, &pb.RangeRequest{Key: []byte("0")})
		revision = response.GetHeader().GetRevision()
		return err
	})
	return revision
}

// compareBackup waits until the backup has the present revision, and compares its hash with that of each member.
// The writers wait, so that this revision is not compacted.
func (s *soak) compareBackup() {
	s.writesPaused.Lock()
	defer s.writesPaused.Unlock()
	revision, tool := s.revision(), harness.Binary("etchedutl")
	if err := attempt(func() {
		s.mustRetry("backup status", func(ctx context.Context) error {
			output, err := exec.CommandContext(ctx, tool, "backup", "status", "--quick", "--from", s.backupFolder()).CombinedOutput()
			var stored int64
			if _, _ = fmt.Sscanf(string(output), "revision %d", &stored); stored < revision {
				return fmt.Errorf("revision %d is not stored: %v: %s", revision, err, output)
			}
			return nil
		})
		for _, endpoint := range s.endpoints() {
			args := []string{"backup", "verify", "--from", s.backupFolder(), "--endpoints", endpoint, fmt.Sprint("--revision=", revision)}
			s.commandWithin(verifyTimeout, tool, slices.Concat(args, s.asBackup)...)
		}
	}); err != nil {
		s.recordViolation(wrongBackup, err)
	}
}

const wrongBackup = "the backup"

func newSoak(t *testing.T) *soak {
	logs, err := filepath.Abs(fmt.Sprint("../../../target/robust/soak-", *firstSeed))
	require.NoError(t, err)
	require.NoError(t, os.RemoveAll(logs))
	t.Log("the logs and samples.csv are in", logs)
	issued := newCertificates(t)
	// At the default cost, the visitors' logins would take processor time from the writes.
	flags := slices.Concat(issued.serverFlags, []string{"--bcrypt-cost=4"})
	return &soak{
		cluster: &cluster{flavour: etched, dir: t.TempDir(), logs: logs, network: &network{}, certificates: issued,
			flags: flags, random: rand.New(rand.NewPCG(uint64(*firstSeed), 2))},
		asRoot:       issued.toolFlags(t, "root"),
		asBackup:     issued.toolFlags(t, "backup"),
		anonymousTLS: issued.clients.Trusting(t, issued.clients.Sign(t, "")),
	}
}

func (s *soak) run(t *testing.T, rate float64) {
	s.bootstrap()
	s.spared = s.members[2]
	s.enableAuth()
	s.startBackup()
	defer s.backup.Kill()
	authority := s.certificates.clients
	s.clients = startApiserver(s.cluster, authority.Trusting(t, authority.Sign(t, "apiserver")), *factor, rate)
	defer s.clients.close()
	kv := pb.NewKVClient(s.spared.conn)
	history := min(int64((rate+otherWrites)*historySeconds), historyMax)
	defer s.background("compaction", func(ctx context.Context) { s.compact(ctx, kv, history) })()

	start := time.Now()
	s.spare(start.Add(time.Duration(*minutes * float64(time.Minute))))
	t.Logf("%d revisions in %v", s.latest.Load(), time.Since(start).Round(time.Second))
	s.evaluate(t)
	// After a restart of all members, the backup has a new base, which would hide wrong pieces.
	s.compareBackup()
	s.backupGaps = s.logged("backup", "are missing", "has compacted the last revision")

	s.spared = nil
	for _, p := range finalProcedures {
		s.step(p)
	}
	s.clients.finish()
	s.compareBackup()
}

func TestLoad(t *testing.T) {
	harness.NeedsEtched(t)
	writeRate := cmp.Or(*rate, 3*writesPerSecond**factor)
	require.Positive(t, *factor, "the scale")
	require.Positive(t, writeRate, "the rate")
	s := newSoak(t)
	defer s.close()
	require.NoError(t, attempt(func() { s.run(t, writeRate) }), "the run was aborted")
	s.mu.Lock()
	backupViolation := s.violations[wrongBackup]
	delete(s.violations, wrongBackup)
	s.mu.Unlock()
	t.Run("no acknowledged write or event is lost", func(t *testing.T) { require.Empty(t, s.takeViolations()) })
	t.Run("no healthy member is repaired", func(t *testing.T) { require.Empty(t, s.repairs()) })
	t.Run("the backup has skipped no revision", func(t *testing.T) { require.Empty(t, s.backupGaps) })
	t.Run("the backup has the hash of each member", func(t *testing.T) { require.Empty(t, backupViolation) })
}
