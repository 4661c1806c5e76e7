// Package promises has clients of locks, elections and leases, and checks what a cluster has promised them.
//
//	lock clients ──> holds ─────┐
//	lease clients ─> renewals ──┼──> Record.Check
//	the witness ───> revisions ─┘
//
// A promise counts from before its request was sent, and a loss from after it was seen. So a slow machine can hide a
// violation, but cannot cause one. All keys of these clients begin with a slash.
package promises

import (
	"context"
	"fmt"
	"math/rand"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

// KeysFrom and KeysEnd are the range in which the clients write.
const KeysFrom, KeysEnd = "/", "0"

// LongTTL is in seconds, and outlasts each test.
const LongTTL = 3600

const shortTTL = 2

// Member is a server that clients may call.
type Member struct {
	Name, Address string
	// Client may write the keys of this package, and Root may read all keys.
	Client, Root *clientv3.Client
	// Strict is whether the member runs today's etched from now on. etcd and earlier releases delete the key of a
	// cancelled Lock that a repeated call uses, and answer a Txn without operations from stale data.
	Strict bool
}

// Config describes the cluster.
type Config struct {
	// Members returns those that may be called now.
	Members func() []Member
	// Began is the origin of all times in the record.
	Began time.Time
	// Latency is what distance and slow disks add to a write.
	Latency time.Duration
	// StrictLeases is whether no member ever runs etcd. A former leader of etcd can revoke a renewed lease that it
	// takes for expired, and can deny a new one.
	StrictLeases bool
	// Python is an interpreter that has etcd3. Without it, there are no clients in Python.
	Python string
	// User and Password are for the clients in Python.
	User, Password string
	Seed           int64
}

// Clients are all clients of one cluster, and its witness.
type Clients struct {
	config                  Config
	stopWork, stopWitness   context.CancelFunc
	working, witnessRunning sync.WaitGroup

	mu     sync.Mutex
	record Record
}

// Start starts the clients. The cluster must not compact beyond Witnessed.
func Start(config Config) *Clients {
	c := &Clients{config: config}
	var workCtx, watchCtx context.Context
	workCtx, c.stopWork = context.WithCancel(context.Background())
	watchCtx, c.stopWitness = context.WithCancel(context.Background())
	seeds := rand.New(rand.NewSource(config.Seed))
	newCaller := func() *caller { return &caller{Clients: c, rng: rand.New(rand.NewSource(seeds.Int63()))} }
	for _, kind := range contenders(config.Python != "") {
		rival := &contender{caller: newCaller(), kind: kind}
		c.working.Go(func() { rival.run(workCtx) })
	}
	for _, ttl := range []int64{LongTTL, c.shortestTTL(), c.shortestTTL(), c.shortestTTL()} {
		holder := newCaller()
		c.working.Go(func() { holder.renewLeases(workCtx, ttl) })
	}
	witness := newCaller()
	c.witnessRunning.Go(func() { witness.witness(watchCtx) })
	return c
}

// Stop ends the clients. The witness goes on.
func (c *Clients) Stop() {
	c.stopWork()
	c.working.Wait()
}

// Close ends the clients and the witness, and returns what they saw.
func (c *Clients) Close() Record {
	c.Stop()
	c.stopWitness()
	c.witnessRunning.Wait()
	return c.record
}

// AllWonSince fails if a kind of client has not won its lock since this time.
func (c *Clients) AllWonSince(since time.Duration) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return AllWon(c.record.Holds, c.config.Python != "", since)
}

// AllWon fails if a kind of client has none of these holds since this time.
func AllWon(holds []*Hold, hasPython bool, since time.Duration) error {
	for _, kind := range contenders(hasPython) {
		if !slices.ContainsFunc(holds, func(h *Hold) bool { return h.Kind == kind && h.Won >= since }) {
			return fmt.Errorf("no client of %s has won", kind)
		}
	}
	return nil
}

func (c *Clients) now() time.Duration { return time.Since(c.config.Began) }

func (c *Clients) update(change func(r *Record)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change(&c.record)
}

func (c *Clients) fail(format string, values ...any) {
	c.update(func(r *Record) { r.Errors = append(r.Errors, fmt.Sprintf(format, values...)) })
}

func (c *Clients) shortestTTL() int64 {
	if c.config.StrictLeases {
		return shortTTL
	}
	return LongTTL
}

// caller is one client. It stays with a member until a call fails, or until it moves on.
type caller struct {
	*Clients
	rng      *rand.Rand
	position int
	// lastLatency is the duration of the last call that succeeded.
	lastLatency time.Duration
}

func (c *caller) member() Member {
	members := c.config.Members()
	return members[c.position%len(members)]
}

// switchMember chooses another member, if there is one.
func (c *caller) switchMember() { c.position += 1 + c.rng.Intn(max(1, len(c.config.Members())-1)) }

// timeout grows with the attempts, so that one succeeds on a slow machine.
func (c *caller) timeout(attempt int) time.Duration {
	return time.Duration(1+attempt)*300*time.Millisecond + 2*max(c.config.Latency, c.lastLatency)
}

// retry calls one member after the other. It returns false if the context ends before a call succeeds.
func (c *caller) retry(ctx context.Context, call func(ctx context.Context, m Member) error) bool {
	for attempt := 0; ctx.Err() == nil; attempt++ {
		callCtx, cancel := context.WithTimeout(ctx, c.timeout(attempt))
		start := c.now()
		err := call(callCtx, c.member())
		cancel()
		if err == nil {
			c.lastLatency = c.now() - start
			return true
		}
		c.switchMember()
		c.pause(ctx, 100*time.Millisecond)
	}
	return false
}

// pause waits for a random time below the limit.
func (c *caller) pause(ctx context.Context, limit time.Duration) {
	harness.Sleep(ctx, time.Duration(c.rng.Int63n(int64(limit))))
}

func seconds(ttl int64) time.Duration { return time.Duration(ttl) * time.Second }
