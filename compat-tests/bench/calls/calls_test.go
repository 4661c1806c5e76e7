//go:build load

// Package calls is `cargo xtask bench calls`: it searches for calls that cost more in etched than in etcd, or whose cost
// grows faster than their work.
//
//	each group, at size 1 and 10, on etcd and on etched:  start ──> fill ──> each call: prepare, measure
//
// One client makes one call after the other. The processor time is that of all threads of all members. A call that fails
// is an error, but a bad figure is not. ETCHED_CALLS is a regular expression for the names of the calls to run.
package calls

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"regexp"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

// group is calls that share a server. A call finds what the earlier ones have left, but it must not need that.
type group struct {
	name  string
	start func(f *fixture)
	calls []call
}

// call is a row of the result. The numbers in its name are those of size 1.
type call struct {
	name string
	// repetitions is how often it is made at size 1.
	repetitions int
	// work says how much more there is to do at size 10.
	work    int
	prepare prepare
}

// prepare is not measured. It returns the step that is, which gets the number of the repetition.
type (
	prepare func(f *fixture) step
	step    func(i int)
)

// The values of call.work.
const (
	constant = 1
	linear   = 10
)

// cost is that of one step, in microseconds.
type cost struct{ cpu, wall float64 }

// row has the costs of a call at both sizes.
type row struct {
	call
	costs map[harness.Kind][]cost
}

func TestCallCosts(t *testing.T) {
	filter, err := regexp.Compile(os.Getenv("ETCHED_CALLS"))
	require.NoError(t, err)
	var rows []row
	for _, g := range slices.Concat(keyGroups, sessionGroups, authGroups, clusterGroups, clientGroups) {
		g.calls = slices.DeleteFunc(g.calls, func(c call) bool { return !filter.MatchString(g.name + ": " + c.name) })
		if len(g.calls) > 0 {
			t.Run(g.name, func(t *testing.T) {
				fixtures := g.fixtures(t)
				for _, c := range g.calls {
					c.name = g.name + ": " + c.name
					rows = append(rows, c.measure(slices.Clone(fixtures)))
				}
			})
		}
	}
	require.NotEmpty(t, rows, "no call was measured")
	show("Highest ratio of processor time first", rows, len(rows), func(r row) float64 {
		return max(r.ratio(0).cpu, r.ratio(1).cpu)
	})
	show("Highest growth for their work first", rows, 10, func(r row) float64 {
		return r.growth(harness.Etched) / float64(r.work)
	})
}

// fixtures starts both servers at both sizes.
func (g group) fixtures(t *testing.T) (fixtures []fixture) {
	for _, size := range []int{1, 10} {
		for _, kind := range []harness.Kind{harness.Etcd, harness.Etched} {
			f := fixture{T: t, kind: kind, size: size, ctx: t.Context(), committed: new(uint64), commitDelay: commitDelays[kind]}
			g.start(&f)
			fixtures = append(fixtures, f)
		}
	}
	return fixtures
}

// measure lets the fixtures take turns, and waits for their commits together.
func (c call) measure(fixtures []fixture) row {
	var commits sync.WaitGroup
	defer commits.Wait()
	steps, costs := make([]step, len(fixtures)), make([]cost, len(fixtures))
	for n := range fixtures {
		f := &fixtures[n]
		f.call, f.repetitions = c.name, c.repetitions
		if f.size > 1 && c.work == linear {
			f.repetitions = (c.repetitions + 4) / 5
		}
		var cancel context.CancelFunc
		f.ctx, cancel = context.WithTimeout(f.ctx, 2*time.Minute)
		defer cancel()
		steps[n] = c.prepare(f)
		commits.Go(f.awaitCommit)
	}
	commits.Wait()
	for n := range fixtures {
		f := &fixtures[n]
		perCall := func(total time.Duration) float64 { return total.Seconds() * 1e6 / float64(f.repetitions) }
		before, start := f.cpu(), time.Now()
		for i := range f.repetitions {
			steps[n](i)
		}
		costs[n].wall = perCall(time.Since(start))
		commits.Go(func() {
			f.awaitCommit()
			costs[n].cpu = perCall(f.cpu() - before)
		})
	}
	commits.Wait()
	r := row{c, map[harness.Kind][]cost{}}
	for n, f := range fixtures {
		r.costs[f.kind] = append(r.costs[f.kind], costs[n])
	}
	return r
}

func (r row) ratio(size int) cost {
	etched, etcd := r.costs[harness.Etched][size], r.costs[harness.Etcd][size]
	return cost{etched.cpu / etcd.cpu, etched.wall / etcd.wall}
}

func (r row) growth(kind harness.Kind) float64 { return r.costs[kind][1].cpu / r.costs[kind][0].cpu }

func show(title string, rows []row, limit int, score func(row) float64) {
	slices.SortStableFunc(rows, func(a, b row) int { return cmp.Compare(score(b), score(a)) })
	fmt.Printf("\n%s. Ratios are etched / etcd, at size 1 and 10.\n", title)
	fmt.Println("  CPU ratio   wall ratio   etched's CPU, us   growth of CPU")
	fmt.Println("    1    10      1    10        1        10   etched  etcd work")
	for _, r := range rows[:min(limit, len(rows))] {
		etched := r.costs[harness.Etched]
		fmt.Printf("%5.2f %5.2f  %5.2f %5.2f %8.0f %9.0f   %6.1f %5.1f %4d  %s\n",
			r.ratio(0).cpu, r.ratio(1).cpu, r.ratio(0).wall, r.ratio(1).wall, etched[0].cpu, etched[1].cpu,
			r.growth(harness.Etched), r.growth(harness.Etcd), r.work, r.name)
	}
}
