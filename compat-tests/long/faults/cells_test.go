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
	startTime time.Time
	text      strings.Builder
}

func (l *clientLog) add(k kind, i time.Time, format string, values ...any) {
	fmt.Fprintf(&l.text, "%s: %.2f s: %s\n", k.name, i.Sub(l.startTime).Seconds(), strings.Join(strings.Fields(fmt.Sprintf(format, values...)), " "))
}

func (g *group) count(liveLeases map[int64]bool, log *clientLog) cell {
	c := g.countCalls(log)
	for i, arrivals := range g.arrivals {
		for _, pulse := range g.pulses {
			arrival, ok := arrivals[pulse.value]
			due := pulse.endTime.Add(slowAfter)
			if pulse.endTime.After(log.startTime) && (!ok || arrival.After(due)) && !machineStalls.stalled(pulse.endTime, due) {
				c.lateEvents++
				log.add(g.kind, pulse.endTime, "late event at watch %d", i)
			}
		}
	}
	for _, watch := range g.closed {
		c.closedStreams++
		log.add(g.kind, watch.endTime, "closed watch: %v", watch.err)
	}
	c.leases = len(g.leases)
	for i, lease := range g.leases {
		if lostAt, ok := g.abandonedLeases[lease]; ok {
			c.lostLeases++
			log.add(g.kind, lostAt, "lost lease %d (%x): the library has given up", i, lease)
		} else if !liveLeases[lease] {
			c.lostLeases++
			log.add(g.kind, time.Now(), "lost lease %d (%x): it has expired by now", i, lease)
		}
	}
	return c
}

func (g *group) countCalls(log *clientLog) (c cell) {
	for _, request := range g.calls {
		if request.endTime.Before(log.startTime) || machineStalls.stalled(request.startTime, request.startTime.Add(slowAfter)) {
			continue
		}
		bad, took := 0, request.endTime.Sub(request.startTime)
		if request.err != nil || took > slowAfter {
			bad = 1
			log.add(g.kind, request.startTime, "%s took %.2f s: %v", request.operation, took.Seconds(), request.err)
		}
		if request.operation == newWatch {
			c.silentWatches += bad
			continue
		}
		c.calls++
		if request.operation == serializableRead {
			c.badSerializable += bad
		}
		if request.startTime.Sub(log.startTime) >= settleTime {
			c.settled++
			c.settledBad += bad
		}
		if request.err != nil {
			c.failed++
			continue
		}
		c.slow += bad
		if request.operation == serializableRead && request.value < g.pulseAt(request.startTime.Add(-slowAfter)) {
			c.old++
			log.add(g.kind, request.startTime, "old value")
		}
	}
	return c
}

// violations takes the final version of each written key. A promise counts from before its request was sent, and a loss
// from after it was seen, so a slow machine causes no violation.
func (g *group) violations(versions map[string]int64) (violations []string) {
	for _, request := range g.calls {
		heldUntil := request.startTime.Add(time.Duration(request.value) * time.Second)
		switch {
		case versions[request.key] > 1:
			violations = append(violations, fmt.Sprintf("the write of %q was applied %d times", request.key, versions[request.key]))
		case request.err != nil:
		case request.operation == write && versions[request.key] == 0:
			violations = append(violations, fmt.Sprintf("the acknowledged write of %q is lost", request.key))
		case request.operation == read && request.value < g.pulseAt(request.startTime):
			violations = append(violations, fmt.Sprintf("a linearizable read has returned revision %d after %d", request.value, g.pulseAt(request.startTime)))
		case request.operation == renewal && request.value > 0 && !g.rivalAcquired.IsZero() && g.rivalAcquired.Before(heldUntil):
			violations = append(violations, fmt.Sprint("the lock has had two holders at ", g.rivalAcquired.UTC()))
		}
	}
	return slices.Compact(violations)
}
