package main

// In a round with a pool, servers get their addresses as containers do: the lowest free one at each start. All have the
// same peer port, and find each other by name. The name of a stopped member is either removed, or keeps its former
// address as in a cache. Each such round runs in a process with a network of its own.

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"net/netip"
	"slices"
	"time"

	"etched.local/compat-tests/support/harness"
)

// withPool is the name of such rounds for -only.
const withPool = "pool"

// One seed of so many is a round with a pool, from this seed on.
const poolEvery, firstWithPool = 10, 4

const poolPort = 2380

// poolFaults has the swap of two members, and then one fault for each kind of second cluster.
func poolFaults() []fault {
	return []fault{
		{name: "an address passes to another member", run: swapAddresses},
		{name: "an address passes to another cluster", run: neighbour{}.run},
		{name: "an address passes to a restored copy", run: neighbour{restored: true}.run},
		{name: "an address passes to a restored copy with the same ids", run: neighbour{restored: true, twin: true}.run},
	}
}

func poolPlan(seed int64, rng *rand.Rand) plan {
	p := plan{Seed: seed, Kinds: []kind{etched, etched, etched}, Flags: flags(rng), Pool: true}
	swap, neighbours := poolFaults()[0], poolFaults()[1:]
	// Each kind has its turn, with and without -only.
	second := neighbours[uint64(seed+seed/poolEvery)%uint64(len(neighbours))]
	for _, f := range []fault{second, swap} {
		p.Faults = append(p.Faults, planned{Name: f.name, Seed: rng.Int63(), Span: 1500 * time.Millisecond, Rest: 500 * time.Millisecond})
	}
	return p
}

// pool has the addresses that are in use.
type pool map[netip.Addr]bool

func (p pool) take() netip.Addr {
	address := netip.AddrFrom4([4]byte{127, 0, 0, 2})
	for p[address] {
		address = address.Next()
	}
	p[address] = true
	return address
}

// openPool starts the name server, and gives each member an address.
func (c *cluster) openPool() (err error) {
	if c.names, err = harness.ServeNames(c.dir); err != nil {
		return err
	}
	c.pool = pool{}
	for _, m := range c.list() {
		c.names.Assign(m.name+domain, c.giveAddress(m))
	}
	return nil
}

func (c *cluster) giveAddress(m *member) netip.Addr {
	address := c.pool.take()
	m.peer = netip.AddrPortFrom(address, poolPort).String()
	return address
}

func (m *member) address() netip.Addr { return netip.MustParseAddrPort(m.peer).Addr() }

// leavePool ends a member, and frees its address.
func (c *cluster) leavePool(m *member, rng *rand.Rand) error {
	if rng.Intn(2) == 0 {
		m.kill()
	} else if err := m.stop(); err != nil {
		return err
	}
	if rng.Intn(3) == 0 {
		c.names.Forget(m.name + domain)
	}
	delete(c.pool, m.address())
	return nil
}

// enterPool starts a member at a free address, and waits until it serves.
func (c *cluster) enterPool(m *member) error {
	c.names.Assign(m.name+domain, c.giveAddress(m))
	c.configure(m, "new")
	if err := m.start(c.programs); err != nil {
		return err
	}
	return c.plan.within(func(ctx context.Context) error {
		if m.timesWaited() > 0 {
			return fatal{fmt.Errorf("%s is locked out as an older copy, but only its address has changed", m.name)}
		}
		if m.failed() {
			return fatal{m.failure()}
		}
		if _, err := m.kv.Get(ctx, "ready"); err != nil {
			return fmt.Errorf("%s does not serve at its new address: %w", m.name, err)
		}
		return nil
	})
}

func swapAddresses(c *cluster, rng *rand.Rand, duration time.Duration) error {
	pair := c.without(scopes[0].chosen(c, rng)[0])
	slices.SortFunc(pair, func(a, b *member) int { return a.address().Compare(b.address()) })
	// The pool has no gaps, so the member that starts first gets the address of the other one.
	if err := errors.Join(c.leavePool(pair[0], rng), c.leavePool(pair[1], rng), c.enterPool(pair[1])); err != nil {
		return err
	}
	time.Sleep(duration)
	return c.enterPool(pair[0])
}
