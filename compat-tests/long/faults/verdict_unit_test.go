package faults

// Tests of the verdict, without servers.

import (
	"io"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func singleCell(kind int, c cell) []cell {
	cells := make([]cell, len(kinds))
	cells[kind] = c
	return cells
}

func TestFaultResultMayExceedEtcdOnlyWithinAllowance(t *testing.T) {
	firewall, snapshot := row{name: "follower-restart-firewall"}, row{name: "follower-snapshot-while-running"}
	for name, tc := range map[string]struct {
		row        row
		kind       int
		ours, etcd cell
		isWorse    bool
	}{
		"calls in flight":              {row{}, goAll, cell{failed: 2}, cell{}, false},
		"a longer election":            {row{atLeader: true}, goAll, cell{slow: 20}, cell{}, false},
		"as many without an election":  {row{}, goAll, cell{slow: 20}, cell{}, true},
		"slow in place of failed":      {row{}, goOne, cell{slow: 50}, cell{failed: 50}, false},
		"failed in place of slow":      {row{}, goOne, cell{failed: 50}, cell{slow: 50}, true},
		"silent new watches":           {row{}, python, cell{silentWatches: 5}, cell{}, true},
		"late events":                  {row{}, python, cell{lateEvents: 5}, cell{}, true},
		"a lost lease":                 {row{}, python, cell{lostLeases: 1}, cell{}, true},
		"a closed stream":              {row{}, python, cell{closedStreams: 1}, cell{}, true},
		"a stream at a snapshot":       {snapshot, python, cell{closedStreams: 1}, cell{}, true},
		"old values in place of none":  {firewall, gateway, cell{old: 15}, cell{failed: 15, badSerializable: 15}, false},
		"gRPC at a hidden member":      {firewall, goOne, cell{old: 15}, cell{failed: 15, badSerializable: 15}, true},
		"old values in place of fresh": {firewall, gateway, cell{old: 15}, cell{}, true},
	} {
		complaints := evaluate(tc.row, outcomes{onEtched: singleCell(tc.kind, tc.ours), onEtcd: singleCell(tc.kind, tc.etcd)})
		require.Equal(t, tc.isWorse, len(complaints) > 0, "%s: %v", name, complaints)
	}
}

func TestOnlyComplaintsSeenInEveryRunRemain(t *testing.T) {
	var l line
	l.add(outcomes{onRedirect: singleCell(goAll, cell{settled: 1000, settledBad: 3})})
	l.add(outcomes{onRedirect: singleCell(goAll, cell{settled: 1000, settledBad: 4, lostLeases: 1})})
	require.Len(t, l.complaints, 1)
	l.add(outcomes{onRedirect: singleCell(goAll, cell{settled: 1000, settledBad: 2})})
	require.Empty(t, l.complaints)
}

func TestEveryBrokenGuaranteeIsAViolation(t *testing.T) {
	now := time.Now()
	g := &group{workload: &workload{pulses: []call{{endTime: now, value: 7}}}, rivalAcquired: now.Add(9 * time.Second)}
	versions := map[string]int64{"once": 1, "twice": 2}
	for text, pair := range map[string][2]call{
		"applied 2 times": {{operation: write, key: "once"}, {operation: write, key: "twice", err: io.EOF}},
		"is lost":         {{operation: write, key: "never", err: io.EOF}, {operation: write, key: "never"}},
		"linearizable":    {{operation: read, startTime: now, value: 7}, {operation: read, startTime: now, value: 6}},
		"two holders":     {{operation: renewal, startTime: now, value: 9}, {operation: renewal, startTime: now, value: 10}},
	} {
		g.calls = pair[:1]
		require.Empty(t, g.violations(versions))
		g.calls = pair[1:]
		require.Len(t, g.violations(versions), 1)
		require.Contains(t, g.violations(versions)[0], text)
	}
}
