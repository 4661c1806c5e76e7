package main

// In a round with names, members find each other by DNS, and have peer certificates of `etchedutl cluster` for these names.
// The name server fails and the certificates are renewed, but no fault is a reason for a late request or a lost lease.
// Each such round runs in a process with a network of its own, in which it is the only name server.

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// withNames is the name of such rounds for -only.
const withNames = "names"

// One seed of so many is a round with names, from this seed on. The gate plays the seeds below it.
const namesEvery, firstWithNames = 12, 32

const domain = ".robust.test"

// An outage of the name server outlasts the leases, and the time for which members remember a confirmed name.
const outage = 17 * time.Second

func namesPlan(seed int64, rng *rand.Rand) plan {
	p := plan{Seed: seed, Kinds: slices.Repeat([]kind{etched}, []int{3, 3, 3, 5}[rng.Intn(4)]), Flags: flags(rng), Names: true}
	p.Faults = []planned{{Name: nameServerFaults[rng.Intn(len(nameServerFaults))].name, Span: outage, Rest: time.Second}}
	for _, i := range rng.Perm(len(certificateFaults)) {
		p.Faults = append(p.Faults, planned{Name: certificateFaults[i].name, Seed: rng.Int63(), Span: time.Second, Rest: time.Second})
	}
	return p
}

var nameServerFaults = []fault{
	nameServer("is silent", func(c *cluster) { c.names.Ignore(dnsmessage.TypeA, dnsmessage.TypeAAAA, dnsmessage.TypePTR) }),
	nameServer("answers only for IPv4", func(c *cluster) { c.names.Ignore(dnsmessage.TypeAAAA, dnsmessage.TypePTR) }),
	nameServer("is slow", func(c *cluster) { c.names.Delay(1500 * time.Millisecond) }),
	nameServer("forgets the members", func(c *cluster) {
		for _, m := range c.list() {
			c.names.Forget(m.name + domain)
		}
	}),
}

func nameServer(description string, begin func(c *cluster)) fault {
	return fault{name: "the name server " + description, run: func(c *cluster, _ *rand.Rand, duration time.Duration) error {
		begin(c)
		time.Sleep(duration / 3)
		// Renewals then take ways that they have not used yet.
		if leader := c.leader(); leader != nil {
			ctx, cancel := context.WithTimeout(context.Background(), loadAllowance)
			defer cancel()
			_, _ = leader.kv.MoveLeader(ctx, c.without(leader)[0].id.Load())
		}
		time.Sleep(duration * 2 / 3)
		c.announce()
		return nil
	}}
}

var certificateFaults = []fault{
	{name: "a renewal", run: func(c *cluster, _ *rand.Rand, duration time.Duration) error {
		return errors.Join(c.runClusterCommand("renew"), c.reconnect(duration))
	}},
	{name: "a change of the CA", run: func(c *cluster, _ *rand.Rand, duration time.Duration) (err error) {
		for _, step := range []string{"trust", "sign", "finish"} {
			err = errors.Join(err, c.runClusterCommand("change-ca", step), c.reconnect(duration))
		}
		return err
	}},
	{name: "a renewal that stops halfway", run: func(c *cluster, rng *rand.Rand, duration time.Duration) (err error) {
		for _, m := range c.list() {
			err = errors.Join(err, os.Truncate(c.fileOf(m, "peer.crt"), rng.Int63n(300)), os.Truncate(c.fileOf(m, "peer-ca.crt"), 0))
		}
		return errors.Join(err, c.reconnect(duration), c.runClusterCommand("renew"))
	}},
}

// giveNames starts the name server, and makes the certificates.
func (c *cluster) giveNames() (err error) {
	if c.names, err = harness.ServeNames(c.dir); err != nil {
		return err
	}
	c.announce()
	args := []string{"init"}
	for _, m := range c.list() {
		args = append(args, m.name+"="+m.name+domain)
	}
	return c.runClusterCommand(args...)
}

// announce makes the name server answer for all members.
func (c *cluster) announce() {
	c.names.Ignore()
	c.names.Delay(0)
	for _, m := range c.list() {
		c.names.Host(m.name + domain)
	}
}

func (c *cluster) runClusterCommand(args ...string) error {
	args = slices.Concat([]string{"cluster"}, args, []string{"--dir", filepath.Join(c.dir, "cluster")})
	return errorOnly(process.Run(exec.Command(c.programs.tool, args...)))
}

func (c *cluster) fileOf(m *member, name string) string {
	return filepath.Join(c.dir, "cluster", "members", m.name, name)
}

// reconnect closes all connections between members, because only new ones use changed files.
func (c *cluster) reconnect(duration time.Duration) error {
	for _, m := range c.list() {
		m.proxy.Reset()
	}
	time.Sleep(duration)
	return c.ready()
}

// checkNames plays the faults, and fails if a request misses its bound or a lease is lost.
func (r *round) checkNames() error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go r.stalls.measure(ctx)
	leases, err := r.keepLeases(ctx, r.cluster.list())
	if err != nil {
		return err
	}
	faultsDone := make(chan error)
	go func() { faultsDone <- r.plan.disturb(ctx, r.cluster) }()
	return errors.Join(r.probeAll(r.cluster.list(), outage+10*time.Second), <-faultsDone, leases.checkNoneExpired())
}

// roundInOwnNetwork plays the round of this seed in another process. The totals get only its outcome.
func (s *settings) roundInOwnNetwork(seed int64, sums *totals) {
	args := append(slices.Clone(os.Args), "-rounds=1", fmt.Sprint("-seed=", seed))
	output, err := harness.InOwnNetwork(args...).CombinedOutput()
	sums.mu.Lock()
	defer sums.mu.Unlock()
	fmt.Printf("%s", output)
	if err == nil {
		sums.passed++
	} else {
		sums.failed++
		fmt.Printf("     seed %d: %v\n", seed, err)
	}
}
