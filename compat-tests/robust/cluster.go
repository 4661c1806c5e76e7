package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/robust/promises"
	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
	"etched.local/compat-tests/support/relay"
)

// cluster is the members of one round, behind proxies.
type cluster struct {
	programs programs
	dir      string
	plan     plan
	network  *relay.Network
	history  *history
	names    *harness.Names
	pool     pool
	promises *promises.Clients
	// keepsKinds is whether the kinds are different programs, and no member becomes the other kind.
	keepsKinds bool

	mu      sync.Mutex
	members []*member
	gone    []*member
	made    int
	said    []string
	// away is the member that clients leave alone in a round of progress.
	away atomic.Pointer[member]

	// disks is whether members have disks of their own; their files are kept when the round failed.
	disks, keep bool
}

// startCluster starts a member of each of these kinds and waits until all serve.
func startCluster(all programs, dir string, h *history, p plan) (*cluster, error) {
	c := &cluster{programs: all, dir: dir, plan: p, history: h, network: relay.NewNetwork(p.RoundTrip), disks: p.disks()}
	c.keepsKinds = all.under != all.beside && !p.changesKinds()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	for _, k := range p.Kinds {
		m, err := c.prepare(k)
		if err != nil {
			return c, err
		}
		c.members = append(c.members, m)
	}
	if p.Pool {
		if err := c.openPool(); err != nil {
			return c, err
		}
	}
	if p.Names {
		if err := c.giveNames(); err != nil {
			return c, err
		}
	}
	for _, m := range c.members {
		c.configure(m, "new")
		if err := m.start(c.programs); err != nil {
			return c, err
		}
	}
	if err := c.ready(); err != nil || !p.Users {
		return c, err
	}
	return c, c.enableUsers()
}

func (c *cluster) prepare(k kind) (*member, error) {
	c.mu.Lock()
	c.made++
	name := fmt.Sprintf("m%d", c.made)
	c.mu.Unlock()
	m, err := newMember(c.network, c.dir, name, k, c.plan)
	if err == nil && c.disks {
		m.disk, err = newDisk(filepath.Join(m.dir, "disk"))
	}
	return m, err
}

// settings are those of a member in the cluster as it is now.
func (c *cluster) settings(m *member) *process.Member {
	settings := m.AsMember()
	settings.InitialCluster = process.InitialCluster(c.members...)
	return settings
}

func (c *cluster) configure(m *member, state string) {
	settings := c.settings(m)
	settings.State = state
	m.flags = settings.Flags(c.plan.allFlags()...)
	if c.plan.Names {
		m.flags = append(m.flags, "--listen-peer-urls", "https://"+m.peer, "--peer-client-cert-auth",
			"--peer-cert-file", c.fileOf(m, "peer.crt"), "--peer-key-file", c.fileOf(m, "peer.key"),
			"--peer-trusted-ca-file", c.fileOf(m, "peer-ca.crt"))
	}
}

// list of the members that there are now.
func (c *cluster) list() []*member {
	c.mu.Lock()
	defer c.mu.Unlock()
	return append([]*member(nil), c.members...)
}

// Longer than several elections of distant members, on a machine that does other things.
const readyDeadline = 90 * time.Second

// ready waits until each member answers a linearizable read.
func (c *cluster) ready() error {
	for _, m := range c.list() {
		if err := m.ready(); err != nil {
			return err
		}
	}
	return nil
}

func (m *member) ready() error {
	err := m.plan.within(func(ctx context.Context) error {
		if m.failed() {
			return fatal{m.failure()}
		}
		answer, err := m.kv.Get(ctx, "ready")
		if err == nil {
			m.id.Store(answer.Header.MemberId)
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("%s does not serve: %w", m.name, err)
	}
	return nil
}

// fatal errors are not tried again.
type fatal struct{ error }

// within tries until it succeeds; an attempt has two seconds and some round trips, or half as much again as one that
// ran out of time.
func (p plan) within(try func(ctx context.Context) error) error {
	for end, attempt := time.Now().Add(readyDeadline), 2*time.Second+20*p.RoundTrip; ; {
		ctx, cancel := context.WithTimeout(context.Background(), attempt)
		err := try(ctx)
		if ctx.Err() != nil {
			attempt += attempt / 2
		}
		cancel()
		if _, stop := err.(fatal); err == nil || stop || time.Now().After(end) {
			return err
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// leader as its own answer says, or nil.
func (c *cluster) leader() *member {
	var found *member
	var term uint64
	for _, m := range c.list() {
		if m.isPaused() || !m.alive() {
			continue
		}
		answer := m.status()
		if answer != nil && answer.Leader == answer.Header.MemberId && answer.RaftTerm > term {
			found, term = m, answer.RaftTerm
		}
	}
	return found
}

func (m *member) isPaused() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.paused
}

// heal takes back every fault: all run, and all hear each other.
func (c *cluster) heal() error {
	c.network.Set(nil)
	if err := c.revive(); err != nil {
		return err
	}
	for _, m := range c.list() {
		if m.failed() {
			return m.failure()
		}
		if m.isPaused() {
			m.pause(false)
		}
		if !m.alive() {
			if err := m.start(c.programs); err != nil {
				return err
			}
		}
	}
	return c.ready()
}

// revive brings back members whose disk was such that they may have ended by themselves, and that may do so yet.
func (c *cluster) revive() error {
	all := c.list()
	if !slices.ContainsFunc(all, func(m *member) bool { return m.mayHaveEnded() }) {
		return nil
	}
	err := c.plan.within(func(ctx context.Context) error {
		for _, m := range all {
			m.pause(false)
			if err := m.start(c.programs); err != nil {
				return fatal{err}
			}
		}
		for _, m := range all {
			if _, err := m.kv.Get(ctx, "ready"); err != nil {
				return fmt.Errorf("%s: %w", m.name, err)
			}
		}
		return disarm(ctx, all[0].kv)
	})
	for _, m := range all {
		m.mayEnd(false)
	}
	return err
}

// say adds a line to the log of the round.
func (c *cluster) say(format string, values ...any) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.said = append(c.said, fmt.Sprintf("%6.2f s  ", c.history.now().Seconds())+fmt.Sprintf(format, values...))
}

// replace removes a member and puts an empty one in its place.
func (c *cluster) replace(old *member) error {
	others := c.without(old)
	err := c.plan.within(func(ctx context.Context) error {
		old.mu.Lock()
		old.removed = true
		old.mu.Unlock()
		_, err := others[0].kv.MemberRemove(ctx, old.id.Load())
		if err != nil && strings.Contains(err.Error(), "member not found") {
			return nil
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("removal of %s: %w", old.name, err)
	}
	fresh, err := c.prepare(old.is())
	if err != nil {
		return err
	}
	c.mu.Lock()
	c.members, c.gone = others, append(c.gone, old)
	c.mu.Unlock()
	if err := c.add(others[0].kv, fresh); err != nil {
		return fmt.Errorf("addition of %s: %w", fresh.name, err)
	}
	// The new member asks any of the others for the list, and a distant one learns of it later.
	for _, m := range others {
		if err := m.ready(); err != nil {
			return err
		}
	}
	c.mu.Lock()
	c.members = append(c.members, fresh)
	c.configure(fresh, "existing")
	c.mu.Unlock()
	if err := fresh.start(c.programs); err != nil {
		return err
	}
	return fresh.ready()
}

func (c *cluster) add(by *clientv3.Client, fresh *member) error {
	return c.plan.within(func(ctx context.Context) error {
		added, err := by.MemberAdd(ctx, []string{fresh.advertised()})
		if err == nil {
			fresh.id.Store(added.Member.ID)
		} else if strings.Contains(err.Error(), "Peer URLs already exists") {
			return nil
		}
		return err
	})
}

func (c *cluster) without(gone *member) []*member {
	var others []*member
	for _, m := range c.list() {
		if m != gone {
			others = append(others, m)
		}
	}
	return others
}

// sameHash waits until all members have the same keys and history, and gives their hash.
func (c *cluster) sameHash(revision int64) (uint32, error) {
	var first *clientv3.HashKVResponse
	err := c.plan.within(func(ctx context.Context) error {
		first = nil
		for _, m := range c.list() {
			hash, err := m.kv.HashKV(ctx, m.client, revision)
			if err != nil {
				return err
			}
			if first == nil {
				first = hash
			}
			if hash.Hash != first.Hash || hash.CompactRevision != first.CompactRevision {
				return fmt.Errorf("hashes differ at %d: %s has %v", revision, m.name, []any{hash, first})
			}
		}
		return nil
	})
	if err != nil {
		return 0, err
	}
	return first.Hash, nil
}

// snapshots counts those that members have received, by their logs.
func (c *cluster) snapshots() int {
	count := 0
	for _, m := range append(c.list(), c.gone...) {
		log, _ := os.ReadFile(filepath.Join(m.dir, "log"))
		for line := range strings.Lines(string(log)) {
			// Etched has two lines for each, of which one names the sender, as etcd's does.
			if strings.Contains(line, "received and saved database snapshot") && strings.Contains(line, "remote-snapshot-sender-id") {
				count++
			}
		}
	}
	return count
}

func (c *cluster) close() {
	for _, m := range append(c.list(), c.gone...) {
		m.close()
		if m.disk != nil {
			if err := m.disk.close(c.keep); err != nil {
				fmt.Println(err)
			}
		}
	}
}
