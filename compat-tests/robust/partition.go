package main

import (
	"math/rand"
	"slices"
	"time"

	"etched.local/compat-tests/support/relay"
)

// manner is how bytes are kept from arriving.
type manner struct {
	name string
	rule relay.Rule
}

var manners = []manner{
	{"connections cut", relay.Rule{Cut: true}},
	{"bytes held back", relay.Rule{Hang: true}},
	{"bytes lost", relay.Rule{Hole: true}},
}

// shape says who does not hear whom, of members in a random order with the leader first.
type shape struct {
	name string
	deaf func(from, to, members int) bool
}

var shapes = []shape{
	{"the leader is alone", func(from, to, _ int) bool { return from == 0 || to == 0 }},
	{"a follower is alone", func(from, to, _ int) bool { return from == 1 || to == 1 }},
	{"the leader is with the lesser half", func(from, to, n int) bool { return (from < n/2) != (to < n/2) }},
	{"nobody hears anybody", func(_, _, _ int) bool { return true }},
	{"the leader hears nobody", func(_, to, _ int) bool { return to == 0 }},
	{"nobody hears the leader", func(from, _, _ int) bool { return from == 0 }},
	{"a follower hears nobody", func(_, to, _ int) bool { return to == 1 }},
	{"two halves with a bridge", func(from, to, n int) bool {
		return from != 1 && to != 1 && (from%2 == 0) != (to%2 == 0) || n == 3 && from+to == 2 && from != to
	}},
	{"a ring", func(from, to, n int) bool { return (from+1)%n != to && (to+1)%n != from || n == 3 && (from+1)%n != to }},
}

// ordered is the ids of all, the leader's first, the others by chance.
func ordered(c *cluster, rng *rand.Rand) []uint64 {
	leader := c.leader()
	all := c.list()
	rng.Shuffle(len(all), func(a, b int) { all[a], all[b] = all[b], all[a] })
	if at := slices.Index(all, leader); at > 0 {
		all[0], all[at] = all[at], all[0]
	}
	var ids []uint64
	for _, m := range all {
		ids = append(ids, m.id.Load())
	}
	return ids
}

func part(c *cluster, s shape, how relay.Rule, rng *rand.Rand, span time.Duration) error {
	ids := ordered(c, rng)
	rules := relay.Rules{}
	for from := range ids {
		for to := range ids {
			if from != to && s.deaf(from, to, len(ids)) {
				rules[[2]uint64{ids[from], ids[to]}] = how
			}
		}
	}
	c.network.Set(relay.WithUnnamed(rules))
	time.Sleep(span)
	c.network.Set(nil)
	return nil
}

// worse makes ways between members slow or unreliable: all ways, or only those of one sender.
func worse(c *cluster, how relay.Rule, everyone bool, rng *rand.Rand, span time.Duration) error {
	ids := ordered(c, rng)
	from := ids[rng.Intn(len(ids))]
	rules := relay.Rules{}
	for _, a := range ids {
		for _, b := range ids {
			if a != b && (everyone || a == from) {
				rules[[2]uint64{a, b}] = how
			}
		}
	}
	c.network.Set(relay.WithUnnamed(rules))
	time.Sleep(span)
	c.network.Set(nil)
	return nil
}
