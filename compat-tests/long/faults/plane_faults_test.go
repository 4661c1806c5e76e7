package faults

// A long run that takes a control plane on each variant through the rows in turn, and writes plane.md.
//
//	ETCHED_FAULTS_KUBE       the directory of kube-apiserver, kube-controller-manager and kube-scheduler
//	ETCHED_FAULTS_KUBE_ROWS  a regular expression for the names of the rows

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

const planeRequestsPerSecond = 6

type planeCell struct{ requests, failed, slow, exits int }

// planeTable has the cells by row and variant.
type planeTable struct {
	mu       sync.Mutex
	variants []variant
	cells    map[string]map[string]planeCell
}

func TestControlPlaneSurvivesFaults(t *testing.T) {
	harness.Needs(t, "$ETCHED_FAULTS_KUBE", "namespaces", "ip", "tc", "nft", "nsenter")
	harness.NeedsEtched(t)
	pattern, err := regexp.Compile(os.Getenv("ETCHED_FAULTS_KUBE_ROWS"))
	require.NoError(t, err, "ETCHED_FAULTS_KUBE_ROWS")
	// The control plane has its own clients and three members, so other setups do not apply.
	remaining := slices.DeleteFunc(rows(), func(r row) bool { return r.setup != setup{} || !pattern.MatchString(r.name) })
	require.NotEmpty(t, remaining, "ETCHED_FAULTS_KUBE_ROWS matches no row")
	createBridges(t)
	table := &planeTable{variants: chosenVariants(t), cells: map[string]map[string]planeCell{}}
	// Rows with the same flags share a cluster.
	for number := 1; len(remaining) > 0; number++ {
		shared := row{name: fmt.Sprint("plane-", number), flags: remaining[0].flags, delaysSyncs: true}
		hasSameFlags := func(r row) bool { return slices.Equal(r.flags, shared.flags) }
		lockstep := newBarrier(len(table.variants))
		var wg sync.WaitGroup
		for _, v := range table.variants {
			wg.Go(func() {
				defer lockstep.leave()
				t.Run(shared.name+"/"+v.name, func(t *testing.T) {
					p := startPlane(startCluster(t, shared, v, lockstep))
					for _, r := range remaining {
						if hasSameFlags(r) {
							table.add(t, r, v, p.play(r))
						}
					}
				})
			})
		}
		wg.Wait()
		remaining = slices.DeleteFunc(remaining, hasSameFlags)
	}
	t.Log("\n" + table.markdown())
	table.evaluate(t)
}

func (p *plane) play(r row) (result planeCell) {
	c := p.cluster
	if r.prepare != nil {
		r.prepare(c)
	}
	c.lockstep.wait()
	c.chooseTarget(r.atLeader)
	w, failures := &workload{streamCtx: c.t.Context()}, ""
	w.callCtx, w.endCalls = context.WithCancel(c.t.Context())
	c.faultStart = time.Now()
	w.repeat(planeRequestsPerSecond, func(ctx context.Context, n int) {
		start := time.Now()
		err := p.request(ctx, n)
		w.record(func() {
			if result.requests++; err != nil {
				result.failed++
				failures += fmt.Sprintf("%.1f s: %v\n", start.Sub(c.faultStart).Seconds(), err)
			} else if time.Since(start) > slowAfter {
				result.slow++
			}
		})
	})
	r.inject(c)
	c.waitUntil(faultDuration)
	r.heal(c)
	c.waitUntilAllServe()
	time.Sleep(recoveryPeriod)
	w.endCalls()
	w.callers.Wait()
	c.save(r.name+".log", failures)
	result.exits = p.restore()
	p.awaitConnections()
	if c.variant.name == onRedirect && !r.isUnmaskable {
		assert.Zero(c.t, result.exits, "exits of controllers in the row %s", r.name)
	}
	return result
}

// awaitConnections waits until the apiserver writes to each member again. gRPC's backoff would otherwise hide the next fault.
func (p *plane) awaitConnections() {
	counter := regexp.MustCompile(`grpc_server_started_total\{grpc_method="Txn".*`)
	for _, m := range p.members {
		p.must("the apiserver uses "+m.Name, func(ctx context.Context) error {
			_, before := fetch(ctx, m.metricsURL+"/metrics")
			for range p.members {
				if err := p.request(ctx, 0); err != nil {
					return err
				}
			}
			if _, after := fetch(ctx, m.metricsURL+"/metrics"); counter.FindString(after) != counter.FindString(before) {
				return nil
			}
			harness.Sleep(ctx, time.Second)
			return fmt.Errorf("%s gets no transaction", m.Name)
		})
	}
}

func (table *planeTable) add(t *testing.T, r row, v variant, result planeCell) {
	table.mu.Lock()
	defer table.mu.Unlock()
	if table.cells[r.name] == nil {
		table.cells[r.name] = map[string]planeCell{}
	}
	table.cells[r.name][v.name] = result
	save(t, "plane.md", table.markdown())
}

// sums has the rows that all variants have played.
func (table *planeTable) sums() map[string]planeCell {
	sums := map[string]planeCell{}
	for _, cells := range table.cells {
		for name, c := range cells {
			if sum := sums[name]; len(cells) == len(table.variants) {
				sums[name] = planeCell{sum.requests + c.requests, sum.failed + c.failed, sum.slow + c.slow, sum.exits + c.exits}
			}
		}
	}
	return sums
}

// evaluate compares sums, with a margin.
// Chance decides which member has the apiserver's watch, and that can cost all lists of a row.
func (table *planeTable) evaluate(t *testing.T) {
	sums := table.sums()
	if etcd, hasRun := sums[onEtcd]; hasRun {
		listsOfRow := planeRequestsPerSecond * int(faultDuration.Seconds()) / 3
		for name, sum := range sums {
			assert.LessOrEqual(t, sum.failed, etcd.failed*5/4+listsOfRow, "failed requests on %s", name)
			assert.LessOrEqual(t, sum.exits, etcd.exits*3/2+2, "exits of controllers on %s", name)
		}
	}
}

func (table *planeTable) markdown() string {
	sideBySide := func(field func(name string) string) string {
		var texts []string
		for _, v := range table.variants {
			texts = append(texts, field(v.name))
		}
		return strings.Join(texts, " / ")
	}
	format := func(title string, cells map[string]planeCell) string {
		fields := []string{title}
		for i := range 4 {
			fields = append(fields, sideBySide(func(name string) string {
				if c, hasRun := cells[name]; hasRun {
					return fmt.Sprint([]int{c.requests, c.failed, c.slow, c.exits}[i])
				}
				return "?"
			}))
		}
		return tableRow(fields...)
	}
	text := "## A control plane with all endpoints\n\nEach field is " + sideBySide(func(name string) string { return name }) +
		". A controller that exits is started again after the fault.\n\n" +
		tableHead("fault", "requests", "failed, or over 5 s", "others over 1 s", "exits, of 2 controllers")
	for _, r := range rows() {
		if cells := table.cells[r.name]; cells != nil {
			text += format(r.name, cells)
		}
	}
	return text + format("**all**", table.sums())
}
