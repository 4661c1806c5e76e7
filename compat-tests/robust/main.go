// Command robust puts clusters of 1, 3 and 5 members through faults while clients write, read and watch, and checks
// that what they saw can be explained: by one order of all operations (linearizability, by Porcupine), with every
// watch told exactly what happened. Members are etched, etcd or both, and become each other.
//
//	robust [-server PATH] [-etcd PATH] [-etchedutl PATH] [-python PATH] [-minutes N] [-seed N [-rounds 1]] [-only FAULT] [-kept FOLDER] [-all]
//	robust -check history.json
//
// A round is a cluster of its own, from its seed: the number of members, their flags, the faults, what clients do. When
// a round fails, its folder stays, named by the seed: plan, history and watches as JSON, Porcupine's picture, the logs.
// The same seed plays the same plan again; the scheduling of processes it cannot play. A seed that 25 divides, and a run
// by chance begins with one, plays the migration of a cluster from etcd to etched and back.
//
// The members of some rounds are up to 600 ms of round trip apart. One round in six checks progress: see progress.go.
// One in twelve has host names, a faulty name server and renewals of certificates: see names.go. In another one,
// addresses pass between members and to a second cluster: see pool.go.
//
// Each round also has clients of locks, elections and leases: see package promises. With users, rights are revoked and
// then tried: see rights.go. A third of the rounds have the feature gate RedirectClients: see redirect.go.
//
// Disks are made slow or hung for the log, the store or both, and failing or full. For that this program needs root
// (CAP_SYS_ADMIN) and Linux 5.19; without them it leaves out those rounds and counts them as skipped. Only syncs wait:
// reads and writes go to the page cache. Wall clocks jump at members that run etched, if it asks libc for the time (a
// static build does not) and there is a C compiler. The monotonic clock jumps on no machine; a member that was paused
// finds it advanced.
package main

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"etched.local/compat-tests/robust/promises"
	"etched.local/compat-tests/support/disks"
	"etched.local/compat-tests/support/harness"
)

type settings struct {
	programs         programs
	only, kept       string
	minutes          float64
	all              bool
	seed             int64
	rounds, parallel int
	// noDisks is why members cannot have disks of their own here.
	noDisks error
}

func main() {
	disks.BecomeIfAsked()
	var s settings
	flag.StringVar(&s.programs.under, "server", os.Getenv("ETCHED_BIN"), "the program under test")
	flag.StringVar(&s.programs.beside, "etcd", os.Getenv("ETCD_BIN"), "real etcd, for members of the other kind")
	flag.StringVar(&s.programs.tool, "etchedutl", os.Getenv("ETCHEDUTL_BIN"), "what makes etched's data etcd's")
	flag.StringVar(&s.programs.python, "python", os.Getenv("ETCD3_PYTHON"), "an interpreter that has etcd3, for its lock")
	flag.StringVar(&s.only, "only", "", "this fault only, by its name; or progress, names or pool")
	flag.StringVar(&s.kept, "kept", "robust-kept", "where rounds have their folders; those of failed ones stay")
	flag.BoolVar(&s.all, "all", false, "keep the folders of rounds that passed too")
	flag.Float64Var(&s.minutes, "minutes", 5, "no round begins later than this")
	flag.Int64Var(&s.seed, "seed", 0, "of the first round, by chance if it is 0")
	flag.IntVar(&s.rounds, "rounds", 0, "at most so many, if it is not 0")
	flag.IntVar(&s.parallel, "parallel", 2, "rounds at a time")
	again := flag.String("check", "", "a history.json to be checked again, instead of all else")
	flag.Parse()
	if *again != "" {
		if err := checkAgain(*again); err != nil {
			fmt.Println(err)
			os.Exit(1)
		}
		return
	}
	if !slices.Contains([]string{"", progress, withNames, withPool}, s.only) && !slices.ContainsFunc(faults(), func(f fault) bool { return f.name == s.only }) {
		fmt.Printf("no fault is called %q; there are:\n", s.only)
		for _, f := range faults() {
			fmt.Println(" ", f.name)
		}
		os.Exit(2)
	}
	if harness.HasOwnNetwork() {
		var one totals
		s.round(s.seed, &one)
		os.Exit(one.failed)
	}
	s.surroundings()
	if s.seed == 0 {
		s.seed = time.Now().Unix() * 1000
	}
	if !s.run() {
		os.Exit(1)
	}
}

// surroundings makes what faults of disks and clocks need, and says what cannot be had here.
func (s *settings) surroundings() {
	// First, for it begins the program again.
	if s.noDisks = ownMounts(); s.noDisks != nil {
		fmt.Println("no faults of disks:", s.noDisks)
	}
	var err error
	if s.programs.clock, err = buildClock(s.kept); err != nil {
		fmt.Println("no clock will jump:", err)
	}
}

// totals of all rounds.
type totals struct {
	mu                      sync.Mutex
	passed, failed, skipped int
	sum                     result
}

// A run of all faults that takes so long has to have seen elections and snapshots, or it has not tried what it is for.
const longRun = 30 * time.Minute

// In so many rounds, each kind of lock client has to have won.
const manyRounds = 20

// run plays rounds until the time is over; false if one failed.
func (s *settings) run() bool {
	fmt.Printf("rounds on %s from seed %d for %v minutes\n", s.programs.under, s.seed, s.minutes)
	began := time.Now()
	end := began.Add(time.Duration(s.minutes * float64(time.Minute)))
	var all totals
	if s.programs.python == "" {
		all.skipped++
		fmt.Println("SKIP the lock of Python: [needs $ETCD3_PYTHON]")
	}
	var running sync.WaitGroup
	next := make(chan int64)
	for range s.parallel {
		running.Go(func() {
			for seed := range next {
				s.round(seed, &all)
			}
		})
	}
	for number := 0; time.Now().Before(end) && (s.rounds == 0 || number < s.rounds); number++ {
		next <- s.seed + int64(number)
	}
	close(next)
	running.Wait()
	took := time.Since(began)
	fmt.Printf("%d operations (%d of them without an answer), %d old reads, %d revisions, %d watch events, %d elections, %d snapshots received, in %.0f s\n",
		all.sum.operations, all.sum.unknown, all.sum.oldReads, all.sum.revision, all.sum.events, all.sum.elections, all.sum.snapshots, took.Seconds())
	idle := s.only == "" && took >= longRun && (all.sum.elections == 0 || all.sum.snapshots == 0)
	if idle {
		fmt.Println("FAIL so long a run without an election, or without a snapshot")
	}
	if err := promises.AllWon(all.sum.holds, s.programs.python != "", 0); err != nil && s.only == "" && all.passed >= manyRounds {
		fmt.Println("FAIL in so many rounds,", err)
		idle = true
	}
	fmt.Printf("%d passed, %d failed, %d skipped\n", all.passed, all.failed, all.skipped)
	return all.failed == 0 && !idle
}

func (s *settings) round(seed int64, all *totals) {
	p := newPlan(seed, s.only)
	// A follower of etcd renews one lease in each round trip.
	isEtcd := s.programs.under == s.programs.beside
	if s.noDisks != nil && (p.disks() || p.ownNetwork()) || isEtcd && (p.Progress != nil || p.ownNetwork()) {
		all.mu.Lock()
		defer all.mu.Unlock()
		all.skipped++
		if !isEtcd {
			fmt.Printf("SKIP seed %d: [needs root]\n", seed)
		}
		return
	}
	if p.ownNetwork() && !harness.HasOwnNetwork() {
		s.roundInOwnNetwork(seed, all)
		return
	}
	dir := filepath.Join(s.kept, fmt.Sprint("seed-", seed))
	began := time.Now()
	found, err := runRound(s.programs, dir, p, s.all)
	if err == nil && !s.all {
		_ = os.RemoveAll(dir)
	}
	all.mu.Lock()
	defer all.mu.Unlock()
	word := "ok  "
	if err == nil {
		all.passed++
	} else {
		all.failed++
		word = "FAIL"
	}
	all.sum.operations += found.operations
	all.sum.unknown += found.unknown
	all.sum.oldReads += found.oldReads
	all.sum.revision += found.revision
	all.sum.holds = append(all.sum.holds, found.holds...)
	all.sum.events += found.events
	all.sum.elections += found.elections
	all.sum.snapshots += found.snapshots
	fmt.Printf("%s seed %d: %v; %d operations (%d open), revision %d, %d events, %d locks, %d renewals, %d revoked rights, checked in %.2f s; %.1f s\n",
		word, seed, p, found.operations, found.unknown, found.revision, found.events, len(found.holds), found.renewals, found.attempts,
		found.checking.Seconds(), time.Since(began).Seconds())
	if p.Calm {
		fmt.Printf("     %s\n     %v\n", strings.Join(found.said, "\n     "), found.account)
	}
	if err != nil {
		fmt.Printf("     %v\n     kept in %s\n", err, dir)
	}
}
