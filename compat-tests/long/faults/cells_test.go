package faults

// What the clients of one kind saw, as numbers.

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// settleTime is what a cluster with RedirectClients may need to notice a fault.
const settleTime = 5 * time.Second

// cell counts from the fault until the clients end. It leaves out what has met a stall of the machine.
type cell struct {
	calls, failed, slow, old int
	// badSerializable are the serializable reads among the failed and slow calls.
	badSerializable int
	// settled calls began after settleTime, and settledBad are those of them that failed or were slow.
	settled, settledBad int
	// silentWatches are new watches without an event in time. lateEvents are those of standing watches.
	silentWatches, lateEvents int
	closedStreams             int
	leases, lostLeases        int
}

// clientLog has a line for each thing that a cell counts against a server.
type clientLog struct {
	began time.Time
	text  strings.Builder
}

func (l *clientLog) add(k kind, at time.Time, format string, values ...any) {
	fmt.Fprintf(&l.text, "%s: %.2f s: %s\n", k.name, at.Sub(l.began).Seconds(), strings.Join(strings.Fields(fmt.Sprintf(format, values...)), " "))
}

func (g *group) count(living map[int64]bool, log *clientLog) cell {
	c := g.countCalls(log)
	for at, arrivals := range g.arrivals {
		for _, pulse := range g.pulses {
			arrived, has := arrivals[pulse.value]
			due := pulse.ended.Add(slowAfter)
			if pulse.ended.After(log.began) && (!has || arrived.After(due)) && !machine.stalled(pulse.ended, due) {
				c.lateEvents++
				log.add(g.kind, pulse.ended, "late event at watch %d", at)
			}
		}
	}
	for _, one := range g.closed {
		c.closedStreams++
		log.add(g.kind, one.ended, "closed watch: %v", one.err)
	}
	c.leases = len(g.leases)
	for at, lease := range g.leases {
		if when, has := g.givenUp[lease]; has {
			c.lostLeases++
			log.add(g.kind, when, "lost lease %d (%x): the library has given up", at, lease)
		} else if !living[lease] {
			c.lostLeases++
			log.add(g.kind, time.Now(), "lost lease %d (%x): it has expired by now", at, lease)
		}
	}
	return c
}

func (g *group) countCalls(log *clientLog) (c cell) {
	for _, one := range g.calls {
		if one.ended.Before(log.began) || machine.stalled(one.began, one.began.Add(slowAfter)) {
			continue
		}
		bad, took := 0, one.ended.Sub(one.began)
		if one.err != nil || took > slowAfter {
			bad = 1
			log.add(g.kind, one.began, "%s took %.2f s: %v", one.operation, took.Seconds(), one.err)
		}
		if one.operation == newWatch {
			c.silentWatches += bad
			continue
		}
		c.calls++
		if one.operation == serializableRead {
			c.badSerializable += bad
		}
		if one.began.Sub(log.began) >= settleTime {
			c.settled++
			c.settledBad += bad
		}
		if one.err != nil {
			c.failed++
			continue
		}
		c.slow += bad
		if one.operation == serializableRead && one.value < g.pulseAt(one.began.Add(-slowAfter)) {
			c.old++
			log.add(g.kind, one.began, "old value")
		}
	}
	return c
}

// violations takes the final version of each written key. A promise counts from before its request was sent, and a loss
// from after it was seen, so a slow machine causes no violation.
func (g *group) violations(versions map[string]int64) (all []string) {
	for _, one := range g.calls {
		heldUntil := one.began.Add(time.Duration(one.value) * time.Second)
		switch {
		case versions[one.key] > 1:
			all = append(all, fmt.Sprintf("the write of %q was applied %d times", one.key, versions[one.key]))
		case one.err != nil:
		case one.operation == write && versions[one.key] == 0:
			all = append(all, fmt.Sprintf("the acknowledged write of %q is lost", one.key))
		case one.operation == read && one.value < g.pulseAt(one.began):
			all = append(all, fmt.Sprintf("a linearizable read has returned revision %d after %d", one.value, g.pulseAt(one.began)))
		case one.operation == renewal && one.value > 0 && !g.rivalWon.IsZero() && g.rivalWon.Before(heldUntil):
			all = append(all, fmt.Sprint("the lock has had two holders at ", g.rivalWon.UTC()))
		}
	}
	return slices.Compact(all)
}
