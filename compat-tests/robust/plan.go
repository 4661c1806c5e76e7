package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"slices"
	"strings"
	"time"
)

// planned is one fault of a plan.
type planned struct {
	Name string
	// Beside is a fault of one process, or upkeep, at the same time.
	Beside string `json:",omitempty"`
	Seed   int64
	Span   time.Duration
	Rest   time.Duration
}

// plan of a round, all of it by its seed.
type plan struct {
	Seed int64
	// Kinds of the members, as they begin.
	Kinds  []kind
	Flags  []string
	Faults []planned
	// RoundTrip is the time from one member to another and back.
	RoundTrip time.Duration `json:",omitempty"`
	// Progress takes the place of faults in a round of progress.
	Progress *condition `json:",omitempty"`
	// Names is whether members have host names and peer certificates: see names.go.
	Names bool `json:",omitempty"`
	// Pool is whether members get their addresses from a pool: see pool.go.
	Pool bool `json:",omitempty"`
	// Users is whether clients have to say who they are.
	Users bool `json:",omitempty"`
	// Calm is a round in which members restart and nothing else disturbs: each call that fails is asked for its reason.
	Calm bool `json:",omitempty"`
}

// One seed of so many plays the migration, the first of a run by chance among them.
const migrationEvery = 25

// One seed of so many is a round of progress, and one of so many others has distance between its members.
const progressEvery, distantEvery = 6, 5

// One seed of so many has users in any case, so that the gate revokes rights while a member of etched is cut off.
const usersEvery = 22

// roundTrip is up to 600 ms. The longest is common, because it is where timeouts end.
func roundTrip(rng *rand.Rand) time.Duration {
	return time.Duration(min(1+rng.Intn(750), 600)) * time.Millisecond
}

// The election timeout of members that are close to each other.
const shortElection = 500 * time.Millisecond

// election is a timeout that suits the delays: a vote takes two round trips and two syncs. In a round of progress it is at
// least the default, so that a busy machine causes few elections.
func (p plan) election() time.Duration {
	least := shortElection
	if p.Progress != nil || p.Names {
		least = time.Second
	}
	return max(least, 5*p.RoundTrip+3*p.Progress.logTime()).Truncate(10 * time.Millisecond)
}

// allFlags are those of all members.
func (p plan) allFlags() []string {
	election := p.election().Milliseconds()
	all := append([]string{fmt.Sprint("--heartbeat-interval=", election/10), fmt.Sprint("--election-timeout=", election)}, p.Flags...)
	if p.damages() {
		// Several members may lose their volumes in one round.
		all = append(all, "--feature-gates=AutoJoin=true,AlwaysJoin=true")
	}
	if (p.Progress != nil || p.Names) && !p.disks() {
		// No bound holds for the machine's own disk.
		all = append(all, "--unsafe-no-fsync")
	}
	return all
}

// newPlan is the plan of this seed; with `only`, of that fault alone.
func newPlan(seed int64, only string) plan {
	rng := rand.New(rand.NewSource(seed))
	if only == migration || only == "" && seed%migrationEvery == 0 {
		return migrationPlan(seed, rng)
	}
	if only == progress || only == "" && seed%progressEvery == 3 && !beside35 {
		return progressPlan(seed, rng)
	}
	if only == withNames || only == "" && seed >= firstWithNames && (seed-firstWithNames)%namesEvery == 0 {
		return namesPlan(seed, rng)
	}
	if only == withPool || only == "" && seed%poolEvery == firstWithPool && !beside35 {
		return poolPlan(seed, rng)
	}
	p := plan{Seed: seed, Kinds: kinds(rng), Flags: flags(rng), Users: rng.Intn(4) == 0 || seed%usersEvery == 0}
	var fit []fault
	for _, f := range faults() {
		// Only members of etched repair each other.
		cannot := strings.HasPrefix(f.name, damage) && slices.Contains(p.Kinds, etcd)
		if f.members <= len(p.Kinds) && f.name != migration && !cannot && (only == "" || f.name == only) {
			fit = append(fit, f)
		}
	}
	if len(fit) == 0 {
		// Not with one member, then: what the next seeds have.
		return newPlan(seed+1<<32, only)
	}
	for range 1 + rng.Intn(3) {
		one := planned{Name: fit[rng.Intn(len(fit))].name, Seed: rng.Int63(),
			Span: time.Duration(200+rng.Intn(2200)) * time.Millisecond, Rest: time.Duration(100+rng.Intn(900)) * time.Millisecond}
		if beside := besides(len(p.Kinds)); only == "" && rng.Intn(3) == 0 && !strings.HasPrefix(one.Name, replacement) {
			one.Beside = beside[rng.Intn(len(beside))].name
		}
		if strings.HasPrefix(one.Name, damage) {
			one.Beside = ""
			p.Faults = []planned{one}
			break
		}
		p.Faults = append(p.Faults, one)
		p.Users = p.Users || one.Name == userChanges || one.Beside == userChanges
	}
	if len(p.Kinds) > 1 && rng.Intn(distantEvery) == 0 {
		p.RoundTrip = roundTrip(rng)
		for at := range p.Faults {
			// A fault must still be able to outlast an election timeout, which is between one and two times the flag.
			p.Faults[at].Span += time.Duration(2 * rng.Float64() * float64(p.election()-shortElection))
			p.Faults[at].Rest += 2 * p.RoundTrip
		}
	}
	return p
}

// kinds of the members: those of one round in four are by chance etcd's.
func kinds(rng *rand.Rand) []kind {
	if beside35 {
		return mixture(rng)
	}
	all := slices.Repeat([]kind{etched}, []int{1, 3, 3, 3, 5}[rng.Intn(5)])
	if rng.Intn(4) == 0 {
		for at := range all {
			all[at] = []kind{etched, etcd}[rng.Intn(2)]
		}
	}
	return all
}

func migrationPlan(seed int64, rng *rand.Rand) plan {
	return plan{Seed: seed, Kinds: []kind{etcd, etcd, etcd}, Flags: flags(rng), Calm: true, Users: rng.Intn(2) == 0,
		Faults: []planned{{Name: migration, Seed: rng.Int63(), Span: 4 * time.Second, Rest: time.Second}}}
}

// flags of all members. In half of the rounds members forget entries soon, so that a slow member needs a snapshot.
func flags(rng *rand.Rand) []string {
	all := []string{"--watch-progress-notify-interval=300ms", "--strict-reconfig-check=false", "--bcrypt-cost=4"}
	if rng.Intn(2) == 0 {
		all = append(all, fmt.Sprint("--snapshot-count=", 5+rng.Intn(100)), fmt.Sprint("--snapshot-catchup-entries=", 1+rng.Intn(30)))
	}
	return all
}

// besides are the faults that can be together with any other.
func besides(members int) []fault {
	return slices.DeleteFunc(slices.Concat(processFaults(), upkeepFaults()), func(f fault) bool { return f.members > members })
}

func named(name string) fault {
	all := slices.Concat(faults(), nameServerFaults, certificateFaults, poolFaults())
	return all[slices.IndexFunc(all, func(f fault) bool { return f.name == name })]
}

// disturb does what is planned, one after the other.
func (p plan) disturb(ctx context.Context, c *cluster) error {
	for _, one := range p.Faults {
		time.Sleep(one.Rest)
		if err := one.run(c); err != nil {
			return fmt.Errorf("%s: %w", one.Name, err)
		}
		if err := c.heal(); err != nil {
			return fmt.Errorf("after %s: %w", one.Name, err)
		}
	}
	time.Sleep(300 * time.Millisecond)
	return ctx.Err()
}

func (one planned) run(c *cluster) error {
	beside := make(chan error, 1)
	if one.Beside == "" {
		beside <- nil
	} else {
		go func() { beside <- named(one.Beside).run(c, rand.New(rand.NewSource(one.Seed+1)), one.Span) }()
	}
	err := named(one.Name).run(c, rand.New(rand.NewSource(one.Seed)), one.Span)
	return errors.Join(err, <-beside)
}

// direct is whether members reach each other without proxies, so that a dead one refuses connections. They do in rounds
// that leave the network alone.
func (p plan) direct() bool {
	ofNetwork := func(one planned) bool {
		return slices.ContainsFunc(networkFaults(), func(f fault) bool { return f.name == one.Name })
	}
	return p.RoundTrip == 0 && p.Progress == nil && !p.Names && !slices.ContainsFunc(p.Faults, ofNetwork)
}

// ownNetwork is whether the round needs a network and a name server of its own.
func (p plan) ownNetwork() bool { return p.Names || p.Pool }

// disks is whether some fault needs members with disks of their own.
func (p plan) disks() bool {
	return p.Progress != nil && p.Progress.disks() || slices.ContainsFunc(p.Faults, func(one planned) bool { return named(one.Name).disks })
}

func (p plan) String() string {
	text := fmt.Sprintf("%d members", len(p.Kinds))
	if p.Names {
		text += " with names"
	}
	if p.Users {
		text += " with users"
	}
	if redirects(p.Seed) {
		text += " with RedirectClients"
	}
	if slices.Contains(p.Kinds, etcd) {
		text += fmt.Sprint(" ", p.Kinds)
	}
	if p.RoundTrip > 0 {
		text += fmt.Sprint(", round trip ", p.RoundTrip)
	}
	if p.Progress != nil {
		text += fmt.Sprint(", ", p.Progress)
	}
	for at, one := range p.Faults {
		text += []string{", ", " + "}[min(at, 1)] + one.Name
		if one.Beside != "" {
			text += " beside " + one.Beside
		}
	}
	if len(p.Flags) > 3 {
		text += ", few entries kept"
	}
	return text
}
