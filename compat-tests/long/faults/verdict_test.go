package faults

// When a cell is worse than etcd's. Two runs of the same server differ too, for three reasons:
//
//   - Time. Raft draws its election timeout from a range of one second, and clients reconnect once a second. So a cell may
//     have what its clients do in one second more. That does not hold for clients with a choice at a follower's fault,
//     which wait for neither.
//   - Calls in flight. Two may be at a member when its fault begins.
//   - The choice of a member. If chance sends each call to the target, the difference of two counts has a variance of at
//     most their sum. A cell of a client with a choice may have two standard deviations more.
//
// Closed streams and lost leases have no allowance. Only in a row that is beyond help, the leases whose renewals are due
// within one second may be lost too.
//
// Rarer luck remains, such as a split vote. So a row with a complaint plays again, and fails if three plays have the same
// complaint. A violation fails at once: a doubled or lost write, a stale linearizable read, a gap in a watch, two holders
// of a lock, or a lost lease of a client with all endpoints.

import (
	"fmt"
	"math"
	"slices"
)

const (
	callsInFlight = 2
	// badShareMax is the share of settled calls that may fail or be slow with RedirectClients.
	badShareMax = 0.002
)

// outcomes has the cells of each variant.
type outcomes map[string][]cell

// complaint has the same subject in each play.
type complaint struct{ subject, numbers string }

func (c complaint) String() string { return c.subject + ": " + c.numbers }

// line is a row with its last play, and the complaints that all plays have had.
type line struct {
	row        row
	plays      int
	outcomes   outcomes
	complaints []complaint
	hasFailed  bool
}

func (l *line) add(results outcomes) {
	l.complaints = slices.DeleteFunc(evaluate(l.row, results), func(current complaint) bool {
		return l.plays > 0 && !slices.ContainsFunc(l.complaints, func(previous complaint) bool { return previous.subject == current.subject })
	})
	l.outcomes = results
	l.plays++
}

func evaluate(r row, results outcomes) (complaints []complaint) {
	if results[onEtcd] != nil {
		for i, ours := range results[onEtched] {
			complaints = append(complaints, compare(r, kinds[i], ours, results[onEtcd][i])...)
		}
	}
	for _, name := range []string{onEtched, onRedirect} {
		if r.isUnmaskable || results[name] == nil {
			continue
		}
		c, subject := results[name][goAll], kinds[goAll].name+" on "+name
		// The play itself reports this only if the machine has not stalled.
		if c.lostLeases > 0 {
			complaints = append(complaints, complaint{subject + ": lost leases", fmt.Sprintf("%d of %d", c.lostLeases, c.leases)})
		}
		if name == onRedirect && (c.settled == 0 || float64(c.settledBad) > badShareMax*float64(c.settled)) {
			complaints = append(complaints, complaint{subject + ": failed or slow after 5 s", fmt.Sprintf("%d of %d", c.settledBad, c.settled)})
		}
	}
	return complaints
}

func compare(r row, k kind, ours, etcd cell) (complaints []complaint) {
	check := func(name string, ours, theirs, allowed int) {
		if allowed += allowedExcess(r, k, name, etcd); ours > theirs+allowed {
			complaints = append(complaints, complaint{k.name + ": " + name, fmt.Sprintf("%d, etcd %d, allowance %d", ours, theirs, allowed)})
		}
	}
	checkRate := func(name string, ours, etcd, perSecond int) {
		allowed := callsInFlight
		if r.atLeader || !k.hasChoice {
			allowed += perSecond
		}
		if k.hasChoice {
			allowed += int(2 * math.Sqrt(float64(ours+etcd)))
		}
		check(name, ours, etcd, allowed)
	}
	calls := k.rounds * len(round)
	checkRate("failed calls", ours.failed, etcd.failed, calls)
	// A slow response is better than none.
	checkRate("failed or slow calls", ours.failed+ours.slow, etcd.failed+etcd.slow, calls)
	if k.hasChoice && !r.isUnmaskable {
		// By then the election is over.
		checkRate("failed or slow calls after 5 s", ours.settledBad, etcd.settledBad, 0)
	}
	checkRate("old values", ours.old, etcd.old, k.rounds)
	checkRate("silent new watches", ours.silentWatches, etcd.silentWatches, 1)
	checkRate("late events", ours.lateEvents, etcd.lateEvents, pulsesPerSecond)
	check("closed streams", ours.closedStreams, etcd.closedStreams, 0)
	atRisk := 0
	if r.isUnmaskable {
		atRisk = ours.leases * 3 / leaseTTL
	}
	check("lost leases", ours.lostLeases, etcd.lostLeases, atRisk)
	return complaints
}
