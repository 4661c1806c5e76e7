package main

import (
	"context"
	"math/rand"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/relay"
)

// fault disturbs a cluster; whatever it leaves behind, heal takes back.
type fault struct {
	name string
	// members is the least number of members that it makes sense with.
	members int
	run     func(c *cluster, rng *rand.Rand, span time.Duration) error
	// disks is whether members need disks of their own for it.
	disks bool
}

// scope chooses whom a fault is for.
type scope struct {
	name   string
	chosen func(c *cluster, rng *rand.Rand) []*member
}

var scopes = []scope{
	{"one", func(c *cluster, rng *rand.Rand) []*member {
		all := c.list()
		return []*member{all[rng.Intn(len(all))]}
	}},
	{"the leader", func(c *cluster, rng *rand.Rand) []*member {
		if leader := c.leader(); leader != nil {
			return []*member{leader}
		}
		all := c.list()
		return []*member{all[rng.Intn(len(all))]}
	}},
	{"all", func(c *cluster, _ *rand.Rand) []*member { return c.list() }},
}

// faults that there are, all of them.
func faults() []fault {
	return slices.Concat(processFaults(), upkeepFaults(), networkFaults(), memberFaults(), kindFaults(), diskFaults(), clockFaults(), damageFaults())
}

func processFaults() []fault {
	var all []fault
	for _, s := range scopes {
		all = append(all,
			fault{name: "kill -9 of " + s.name, members: 1, run: func(c *cluster, rng *rand.Rand, span time.Duration) error {
				return kill(c, s.chosen(c, rng), span/2)
			}},
			fault{name: "kill -9 of " + s.name + ", three times", members: 1, run: func(c *cluster, rng *rand.Rand, span time.Duration) error {
				for range 3 {
					if err := kill(c, s.chosen(c, rng), 0); err != nil {
						return err
					}
					time.Sleep(span / 3)
				}
				return nil
			}},
			fault{name: "end of " + s.name, members: 1, run: func(c *cluster, rng *rand.Rand, _ time.Duration) error {
				for _, m := range s.chosen(c, rng) {
					if err := m.stop(); err != nil {
						return err
					}
					if err := m.start(c.programs); err != nil {
						return err
					}
				}
				return nil
			}},
			fault{name: "pause of " + s.name, members: 1, run: func(c *cluster, rng *rand.Rand, span time.Duration) error {
				pause(s.chosen(c, rng), span)
				return nil
			}})
	}
	return all
}

// upkeepFaults are what an operator asks for in the middle of everything; it may be refused.
func upkeepFaults() []fault {
	repeated := func(name string, members int, once func(ctx context.Context, c *cluster, m *member, rng *rand.Rand)) fault {
		return fault{name: name, members: members, run: func(c *cluster, rng *rand.Rand, span time.Duration) error {
			for end := time.Now().Add(span); time.Now().Before(end); {
				all := c.list()
				ctx, cancel := context.WithTimeout(context.Background(), time.Second+4*c.plan.RoundTrip)
				once(ctx, c, all[rng.Intn(len(all))], rng)
				cancel()
				time.Sleep(time.Duration(20+rng.Intn(200)) * time.Millisecond)
			}
			return nil
		}}
	}
	return []fault{
		repeated("compaction", 1, compact),
		repeated("defragmentation", 1, func(ctx context.Context, _ *cluster, m *member, _ *rand.Rand) {
			_, _ = m.kv.Defragment(ctx, m.client)
		}),
		repeated(userChanges, 1, changeUsers),
		repeated("moves of the leader", 3, func(ctx context.Context, c *cluster, m *member, _ *rand.Rand) {
			if leader := c.leader(); leader != nil {
				_, _ = leader.kv.MoveLeader(ctx, m.id.Load())
			}
		}),
	}
}

// compact up to the newest revision, or not quite. Other watchers may lose revisions by it, but the witness must not.
func compact(ctx context.Context, c *cluster, m *member, rng *rand.Rand) {
	answer, err := m.kv.Get(ctx, keysFrom)
	if err != nil {
		return
	}
	var options []clientv3.CompactOption
	if rng.Intn(2) == 0 {
		options = append(options, clientv3.WithCompactPhysical())
	}
	if to := answer.Header.Revision - rng.Int63n(2)*rng.Int63n(50); to > 0 && c.awaitWitness(ctx, to) == nil {
		_, _ = m.kv.Compact(ctx, to, options...)
	}
}

func networkFaults() []fault {
	var all []fault
	for _, shape := range shapes {
		for _, how := range manners {
			all = append(all, fault{name: shape.name + ", " + how.name, members: 3, run: func(c *cluster, rng *rand.Rand, span time.Duration) error {
				return part(c, shape, how.rule, rng, span)
			}})
		}
	}
	all = append(all, fault{name: "a follower lags, twice", members: 3, run: func(c *cluster, rng *rand.Rand, span time.Duration) error {
		// The second time while it may still be busy with the first.
		for range 2 {
			if err := part(c, shapes[1], relay.Rule{Cut: true}, rng, span/2); err != nil {
				return err
			}
			time.Sleep(time.Duration(rng.Intn(300)) * time.Millisecond)
		}
		return nil
	}})
	for name, how := range map[string]relay.Rule{"delay": {Delay: 40 * time.Millisecond}, "long delay": {Delay: 300 * time.Millisecond},
		"loss": {Loss: 0.03}, "much loss": {Loss: 0.3}} {
		for _, everyone := range []bool{true, false} {
			where := " of one sender"
			if everyone {
				where = " everywhere"
			}
			all = append(all, fault{name: name + where, members: 3, run: func(c *cluster, rng *rand.Rand, span time.Duration) error {
				return worse(c, how, everyone, rng, span)
			}})
		}
	}
	slices.SortFunc(all, func(a, b fault) int { return strings.Compare(a.name, b.name) })
	return all
}

// A replacement goes alone: an empty member does not start while it can ask nobody.
const replacement = "replacement of "

func memberFaults() []fault {
	var all []fault
	for _, s := range scopes[:2] {
		all = append(all, fault{name: replacement + s.name, members: 3, run: func(c *cluster, rng *rand.Rand, _ time.Duration) error {
			return c.replace(s.chosen(c, rng)[0])
		}})
	}
	return all
}

func kill(c *cluster, chosen []*member, span time.Duration) error {
	for _, m := range chosen {
		m.kill()
	}
	time.Sleep(span)
	for _, m := range chosen {
		if err := m.start(c.programs); err != nil {
			return err
		}
	}
	return nil
}

func pause(chosen []*member, span time.Duration) {
	for _, m := range chosen {
		m.pause(true)
	}
	time.Sleep(span)
	for _, m := range chosen {
		m.pause(false)
	}
}
