//go:build load

package kube

import (
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// phaseResult is what a phase says of itself.
type phaseResult struct {
	latencies []time.Duration
	note      string
}

// cost is what a phase took.
type cost struct {
	seconds, cpu, peakMiB float64
}

type phaseMeter struct {
	pid   int
	cpu   float64
	began time.Time
}

// startMeter begins a phase: the peak of the process's memory counts from now on.
func startMeter(t *testing.T, pid int) phaseMeter {
	t.Helper()
	require.NoError(t, process.ResetPeakMemory(pid))
	return phaseMeter{pid: pid, cpu: need(process.CPUSeconds(pid)), began: time.Now()}
}

func (m phaseMeter) stop(t *testing.T) cost {
	t.Helper()
	return cost{time.Since(m.began).Seconds(), need(process.CPUSeconds(m.pid)) - m.cpu, float64(harness.MemoryBytes(t, m.pid, "VmHWM")) / (1 << 20)}
}

// Phases with targets of their own.
const (
	coldStart        = "cold start of the apiserver"
	duringCompaction = "writes during the compaction"
)

// Targets: at most so much of what etcd takes; for the writes during a compaction, of what they took before it.
const (
	targetCPU        = 0.5
	targetMemory     = 0.5
	targetColdStart  = 1
	targetCompaction = 1.5
	noTarget         = 0
)

// report is one server's figures, a row a phase.
type report struct{ rows []row }

// row has its latencies in milliseconds, 0 where there are none.
type row struct {
	phase    string
	cost     cost
	p50, p99 float64
	// renewals is p99 of the nodes' renewals of their Leases.
	renewals float64
	note     string
}

func (r *report) add(phase string, c cost, result phaseResult, renewals []time.Duration) {
	r.rows = append(r.rows, row{phase: phase, cost: c, p50: quantile(result.latencies, 0.5), p99: quantile(result.latencies, 0.99),
		renewals: quantile(renewals, 0.99), note: result.note})
}

func quantile(latencies []time.Duration, q float64) float64 {
	if len(latencies) == 0 {
		return 0
	}
	sorted := slices.Sorted(slices.Values(latencies))
	return sorted[int(q*float64(len(sorted)-1))].Seconds() * 1000
}

func (r *report) last() string {
	l := r.rows[len(r.rows)-1]
	return fmt.Sprintf("%.1f s, CPU %.2f s, peak %.0f MiB, p50 %.2f ms, p99 %.2f ms, renewals p99 %.2f ms; %s",
		l.cost.seconds, l.cost.cpu, l.cost.peakMiB, l.p50, l.p99, l.renewals, l.note)
}

// printTable prints both servers' figures with their ratio and its target, as a table of Markdown.
func printTable(etcd, etched *report) {
	if etcd == nil || etched == nil || len(etcd.rows) != len(etched.rows) {
		return // one of them failed and has said so
	}
	fmt.Print("\netched, etcd: ratio, and its target where there is one.\n\n" +
		"| phase | time, s | server CPU, s | peak memory, MiB | p99, ms | p99 of the nodes' renewals, ms |\n" +
		"| --- | --- | --- | --- | --- | --- |\n")
	for i, other := range etcd.rows {
		own, targetTime := etched.rows[i], float64(noTarget)
		if own.phase == coldStart {
			targetTime = targetColdStart
		}
		fmt.Printf("| %s | %s | %s | %s | %s | %s |\n", own.phase,
			compared(own.cost.seconds, other.cost.seconds, targetTime),
			compared(own.cost.cpu, other.cost.cpu, targetCPU),
			compared(own.cost.peakMiB, other.cost.peakMiB, targetMemory),
			compared(own.p99, other.p99, noTarget),
			compared(own.renewals, other.renewals, noTarget))
		if own.phase == duringCompaction {
			// Here each server is held against itself in the phase before.
			fmt.Printf("| their p99 by that before it | | | | %s; etcd %.2f | |\n",
				judged(own.p99/etched.rows[i-1].p99, targetCompaction), other.p99/etcd.rows[i-1].p99)
		}
	}
	fmt.Println()
}

// compared is a cell of the table; it is empty where the phase has no such figure.
func compared(etched, etcd, target float64) string {
	if etcd == 0 {
		return ""
	}
	return fmt.Sprintf("%s, %s: %s", short(etched), short(etcd), judged(etched/etcd, target))
}

// judged is a ratio, and whether it meets its target.
func judged(ratio, target float64) string {
	text := fmt.Sprintf("%.2f", ratio)
	switch {
	case target == noTarget:
		return text
	case ratio < target+0.005: // as it is printed
		return fmt.Sprintf("%s, met (%v)", text, target)
	default:
		return fmt.Sprintf("%s, **missed** (%v)", text, target)
	}
}

// short is a number with three digits that count.
func short(value float64) string {
	rounded := need(strconv.ParseFloat(strconv.FormatFloat(value, 'g', 3, 64), 64))
	return strconv.FormatFloat(rounded, 'f', -1, 64)
}
