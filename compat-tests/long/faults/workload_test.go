package faults

// What the clients do. Calls begin at a fixed rate and do not wait for each other, so each server gets the same number.
//
// The pulse is one key that the test writes at the healthy members. All clients read and watch it, so its acknowledged
// writes tell which values are old and which watches are silent.

import (
	"context"
	"fmt"
	"math/rand"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

const (
	leaseTTL = 10
	// callDeadline is that of etcdctl.
	callDeadline = 5 * time.Second
	// slowAfter also makes a value old, and a watch silent.
	slowAfter       = time.Second
	pulseKey        = "pulse"
	pulsesPerSecond = 2
	writesPrefix    = "writes/"
)

type operation string

const (
	write            operation = "write"
	read             operation = "read"
	serializableRead operation = "serializable read"
	renewal          operation = "renewal"
	// newWatch connects, and waits for the event of the last pulse.
	newWatch operation = "new watch"
)

var round = []operation{write, read, serializableRead, renewal}

type call struct {
	operation          operation
	startTime, endTime time.Time
	err                error
	// key is that of a write.
	key string
	// value is the revision of a pulse or a read, or the TTL of a renewal.
	value int64
}

type workload struct {
	cluster *cluster
	groups  []*group
	// Streams outlive the calls, so that the last pulse can arrive.
	callCtx, streamCtx   context.Context
	endCalls, endStreams context.CancelFunc
	callers, streams     sync.WaitGroup
	// waiting is the context of the calls without a deadline.
	waiting    context.Context
	endWaiting context.CancelFunc
	// Until all clients have started, they only renew and watch.
	hasAllClients atomic.Bool

	// mu also guards what the groups record.
	mu     sync.Mutex
	pulses []call
}

// group is the clients of one kind, and what they saw.
type group struct {
	*workload
	kind  kind
	calls []call
	// arrivals has the time of each revision, for each standing watch.
	arrivals []map[int64]time.Time
	// closed has the ends of standing watches, and abandonedLeases those of Go's streams of renewals.
	closed          []call
	abandonedLeases map[int64]time.Time
	leases          []int64
	// rivalAcquired is when another client has got the lock, if it has.
	rivalAcquired time.Time
}

func startWorkload(c *cluster) *workload {
	w := &workload{cluster: c}
	w.callCtx, w.endCalls = context.WithCancel(c.t.Context())
	w.streamCtx, w.endStreams = context.WithCancel(c.t.Context())
	w.waiting, w.endWaiting = context.WithCancel(c.t.Context())
	c.t.Cleanup(func() { w.callers.Wait(); w.streams.Wait() })
	for _, k := range kinds {
		w.groups = append(w.groups, &group{workload: w, kind: k, abandonedLeases: map[int64]time.Time{}})
	}
	c.must("the first pulse", w.pulse)
	// Only an acknowledged pulse can be late. Without the retry, a server that loses writes in an election has fewer of them.
	w.repeat(pulsesPerSecond, func(ctx context.Context, _ int) { _ = retry(ctx, w.pulse) })
	w.startClients()
	return w
}

func (w *workload) record(change func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	change()
}

// repeat begins one call at a random moment of each interval.
func (w *workload) repeat(perSecond int, do func(ctx context.Context, n int)) {
	interval := time.Second / time.Duration(perSecond)
	w.callers.Go(func() {
		for n, start := 0, time.Now(); ; n++ {
			due := start.Add(time.Duration((float64(n) + rand.Float64()) * float64(interval)))
			if !harness.Sleep(w.callCtx, time.Until(due)) {
				return
			}
			w.callers.Go(func() {
				ctx, cancel := context.WithTimeout(w.streamCtx, callDeadline)
				defer cancel()
				do(ctx, n)
			})
		}
	})
}

// repeatCall is repeat for the calls that the table counts. These have no deadline if the row says so.
func (w *workload) repeatCall(perSecond int, do func(ctx context.Context, n int)) {
	w.repeat(perSecond, func(ctx context.Context, n int) {
		if w.cluster.row.hasNoDeadlines {
			ctx = w.waiting
		}
		do(ctx, n)
	})
}

// witness is the client of the member that keeps its links in each row.
func (w *workload) witness() *clientv3.Client { return w.cluster.others[1].admin }

func (w *workload) pulse(ctx context.Context) error {
	response, err := w.witness().Put(ctx, pulseKey, "")
	if err == nil {
		w.record(func() { w.pulses = append(w.pulses, call{endTime: time.Now(), value: response.Header.Revision}) })
	}
	return err
}

// pulseAt returns the highest revision of the pulse that was acknowledged at this time.
func (w *workload) pulseAt(when time.Time) (revision int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, pulse := range w.pulses {
		if !pulse.endTime.After(when) {
			revision = max(revision, pulse.value)
		}
	}
	return revision
}

// start gives each client a standing watch, and the first one a lock. They take turns at the calls.
func (g *group) start(newWatcher watchFunc, clients ...client) {
	for _, c := range clients {
		g.keepWatch(c)
	}
	var lease int64
	g.cluster.must(g.kind.name+" takes its lock", func(context.Context) (err error) {
		// An attempt that gives up early leaves a key, behind which the next one waits.
		ctx, cancel := context.WithTimeout(g.callCtx, stepDeadline)
		defer cancel()
		lease, err = clients[0].lock(ctx, g.kind.name)
		return err
	})
	g.leases = append(g.leases, lease)
	g.streams.Go(g.contendForLock)
	for i, op := range round {
		g.repeatCall(g.kind.rounds, func(ctx context.Context, n int) {
			if op != renewal && !g.hasAllClients.Load() {
				return
			}
			c, record := clients[(n+i)%len(clients)], call{operation: op, startTime: time.Now()}
			if g.kind.hasChoice {
				// The library takes its endpoints in turn. With a fixed order, it would send all writes to the same member.
				c = clients[rand.Intn(len(clients))]
			}
			switch op {
			case write:
				record.key = fmt.Sprint(writesPrefix, g.kind.name, "/", n)
				record.err = c.put(ctx, record.key)
			case renewal:
				record.value, record.err = clients[0].renew(ctx, lease)
			default:
				record.value, record.err = c.get(ctx, pulseKey, op == serializableRead)
			}
			g.add(record)
		})
	}
	g.repeatCall(1, func(ctx context.Context, _ int) {
		if !g.hasAllClients.Load() {
			return
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		record := call{operation: newWatch, startTime: time.Now()}
		err := newWatcher(ctx, pulseKey, g.pulseAt(record.startTime), func(e event) { record.value = e.revision; cancel() })
		if record.value == 0 {
			record.err = fmt.Errorf("no event: %v", err)
		}
		g.add(record)
	})
}

func (g *group) add(record call) {
	record.endTime = time.Now()
	g.record(func() { g.calls = append(g.calls, record) })
}

// keepWatch returns after the first event. A watch that ends is opened again behind its last event.
func (g *group) keepWatch(c client) {
	arrivals, opened := map[int64]time.Time{}, make(chan struct{})
	g.arrivals = append(g.arrivals, arrivals)
	g.streams.Go(func() {
		for last := (event{revision: g.pulseAt(time.Now()) - 1}); ; {
			before := last
			err := c.watch(g.streamCtx, pulseKey, last.revision+1, func(e event) {
				if last.version == 0 {
					close(opened)
				} else if e.version != last.version+1 {
					g.cluster.violation("%s: a watch has got version %d after %d", g.kind.name, e.version, last.version)
				}
				if e.revision > last.revision {
					last, arrivals[e.revision] = e, time.Now()
				}
			})
			if last != before && g.streamCtx.Err() == nil {
				g.record(func() { g.closed = append(g.closed, call{endTime: time.Now(), err: err}) })
			}
			if !harness.Sleep(g.streamCtx, 500*time.Millisecond) {
				return
			}
		}
	})
	select {
	case <-opened:
	case <-time.After(stepDeadline):
		g.cluster.t.Fatalf("%s: the watch gets no event", g.kind.name)
	}
}

// keepLease lets Go's library renew a new lease, and returns after the first renewal.
func (g *group) keepLease(c *clientv3.Client) {
	var lease *clientv3.LeaseGrantResponse
	g.cluster.must(g.kind.name+" gets a lease", func(ctx context.Context) (err error) {
		lease, err = c.Grant(ctx, leaseTTL)
		return err
	})
	renewals, err := c.KeepAlive(g.streamCtx, lease.ID)
	require.NoError(g.cluster.t, err)
	if <-renewals == nil {
		g.cluster.t.Fatalf("%s: the new lease is not renewed", g.kind.name)
	}
	g.leases = append(g.leases, int64(lease.ID))
	g.streams.Go(func() {
		for range renewals {
		}
		if g.streamCtx.Err() == nil {
			g.record(func() { g.abandonedLeases[int64(lease.ID)] = time.Now() })
		}
	})
}

// contendForLock takes the group's lock as soon as it has no key, which is the rule of all three kinds of locks.
func (g *group) contendForLock() {
	name := lockPrefix + g.kind.name
	isFree := clientv3.Compare(clientv3.CreateRevision(name), "=", 0).WithPrefix()
	for range g.witness().Watch(g.streamCtx, name, clientv3.WithPrefix(), clientv3.WithFilterPut(), clientv3.WithRev(1)) {
		_ = retry(g.streamCtx, func(ctx context.Context) error {
			response, err := g.witness().Txn(ctx).If(isFree).Then(clientv3.OpPut(name, "rival")).Commit()
			if err == nil && response.Succeeded {
				g.rivalAcquired = time.Now()
			}
			return err
		})
	}
}

// finish ends the clients, checks what they were promised, and returns a cell for each kind.
func (w *workload) finish() (cells []cell) {
	liveLeases, versions := map[int64]bool{}, map[string]int64{}
	w.cluster.must("the leases are listed", func(ctx context.Context) error {
		response, err := w.witness().Leases(ctx)
		if err == nil {
			for _, lease := range response.Leases {
				liveLeases[int64(lease.ID)] = true
			}
		}
		return err
	})
	w.endCalls()
	// A call without a deadline counts as failed if it still hangs so long after the recovery.
	defer time.AfterFunc(callDeadline, w.endWaiting).Stop()
	w.callers.Wait()
	time.Sleep(slowAfter)
	w.endStreams()
	w.streams.Wait()
	w.cluster.must("the writes are listed", func(ctx context.Context) error {
		response, err := w.witness().Get(ctx, writesPrefix, clientv3.WithPrefix())
		if err == nil {
			for _, kv := range response.Kvs {
				versions[string(kv.Key)] = kv.Version
			}
		}
		return err
	})
	log := &clientLog{startTime: w.cluster.faultStart}
	for _, g := range w.groups {
		for _, text := range g.violations(versions) {
			w.cluster.violation("%s: %s", g.kind.name, text)
		}
		cells = append(cells, g.count(liveLeases, log))
	}
	w.cluster.save("clients.log", fmt.Sprintf("the fault of %s began at %v\n%s", w.cluster.target.Name, log.startTime.UTC(), &log.text))
	return cells
}
