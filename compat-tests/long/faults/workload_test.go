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
	operation    operation
	began, ended time.Time
	err          error
	// key is that of a write.
	key string
	// value is the revision of a pulse or a read, or the TTL of a renewal.
	value int64
}

type workload struct {
	cluster *cluster
	groups  []*group
	// Streams outlive the calls, so that the last pulse can arrive.
	calling, streaming   context.Context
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
	// closed has the ends of standing watches, and givenUp those of Go's streams of renewals.
	closed  []call
	givenUp map[int64]time.Time
	leases  []int64
	// rivalWon is when another client has got the lock, if it has.
	rivalWon time.Time
}

func startWorkload(c *cluster) *workload {
	w := &workload{cluster: c}
	w.calling, w.endCalls = context.WithCancel(c.t.Context())
	w.streaming, w.endStreams = context.WithCancel(c.t.Context())
	w.waiting, w.endWaiting = context.WithCancel(c.t.Context())
	c.t.Cleanup(func() { w.callers.Wait(); w.streams.Wait() })
	for _, k := range kinds {
		w.groups = append(w.groups, &group{workload: w, kind: k, givenUp: map[int64]time.Time{}})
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
		for n, began := 0, time.Now(); ; n++ {
			due := began.Add(time.Duration((float64(n) + rand.Float64()) * float64(interval)))
			if !pause(w.calling, time.Until(due)) {
				return
			}
			w.callers.Go(func() {
				ctx, cancel := context.WithTimeout(w.streaming, callDeadline)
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
		w.record(func() { w.pulses = append(w.pulses, call{ended: time.Now(), value: response.Header.Revision}) })
	}
	return err
}

// pulseAt returns the highest revision of the pulse that was acknowledged at this time.
func (w *workload) pulseAt(moment time.Time) (revision int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, one := range w.pulses {
		if !one.ended.After(moment) {
			revision = max(revision, one.value)
		}
	}
	return revision
}

// start gives each client a standing watch, and the first one a lock. They take turns at the calls.
func (g *group) start(watchAnew watchFunc, clients ...client) {
	for _, one := range clients {
		g.keepWatch(one)
	}
	var lease int64
	g.cluster.must(g.kind.name+" takes its lock", func(context.Context) (err error) {
		// An attempt that gives up early leaves a key, behind which the next one waits.
		ctx, cancel := context.WithTimeout(g.calling, stepDeadline)
		defer cancel()
		lease, err = clients[0].lock(ctx, g.kind.name)
		return err
	})
	g.leases = append(g.leases, lease)
	g.streams.Go(g.contendForLock)
	for at, what := range round {
		g.repeatCall(g.kind.rounds, func(ctx context.Context, n int) {
			if what != renewal && !g.hasAllClients.Load() {
				return
			}
			by, one := clients[(n+at)%len(clients)], call{operation: what, began: time.Now()}
			if g.kind.hasChoice {
				// The library takes its endpoints in turn. With a fixed order, it would send all writes to the same member.
				by = clients[rand.Intn(len(clients))]
			}
			switch what {
			case write:
				one.key = fmt.Sprint(writesPrefix, g.kind.name, "/", n)
				one.err = by.put(ctx, one.key)
			case renewal:
				one.value, one.err = clients[0].renew(ctx, lease)
			default:
				one.value, one.err = by.get(ctx, pulseKey, what == serializableRead)
			}
			g.add(one)
		})
	}
	g.repeatCall(1, func(ctx context.Context, _ int) {
		if !g.hasAllClients.Load() {
			return
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		one := call{operation: newWatch, began: time.Now()}
		err := watchAnew(ctx, pulseKey, g.pulseAt(one.began), func(e event) { one.value = e.revision; cancel() })
		if one.value == 0 {
			one.err = fmt.Errorf("no event: %v", err)
		}
		g.add(one)
	})
}

func (g *group) add(one call) {
	one.ended = time.Now()
	g.record(func() { g.calls = append(g.calls, one) })
}

// keepWatch returns after the first event. A watch that ends is opened again behind its last event.
func (g *group) keepWatch(by client) {
	arrivals, opened := map[int64]time.Time{}, make(chan struct{})
	g.arrivals = append(g.arrivals, arrivals)
	g.streams.Go(func() {
		for last := (event{revision: g.pulseAt(time.Now()) - 1}); ; {
			before := last
			err := by.watch(g.streaming, pulseKey, last.revision+1, func(e event) {
				if last.version == 0 {
					close(opened)
				} else if e.version != last.version+1 {
					g.cluster.violation("%s: a watch has got version %d after %d", g.kind.name, e.version, last.version)
				}
				if e.revision > last.revision {
					last, arrivals[e.revision] = e, time.Now()
				}
			})
			if last != before && g.streaming.Err() == nil {
				g.record(func() { g.closed = append(g.closed, call{ended: time.Now(), err: err}) })
			}
			if !pause(g.streaming, 500*time.Millisecond) {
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
func (g *group) keepLease(by *clientv3.Client) {
	var lease *clientv3.LeaseGrantResponse
	g.cluster.must(g.kind.name+" gets a lease", func(ctx context.Context) (err error) {
		lease, err = by.Grant(ctx, leaseTTL)
		return err
	})
	renewals, err := by.KeepAlive(g.streaming, lease.ID)
	require.NoError(g.cluster.t, err)
	if <-renewals == nil {
		g.cluster.t.Fatalf("%s: the new lease is not renewed", g.kind.name)
	}
	g.leases = append(g.leases, int64(lease.ID))
	g.streams.Go(func() {
		for range renewals {
		}
		if g.streaming.Err() == nil {
			g.record(func() { g.givenUp[int64(lease.ID)] = time.Now() })
		}
	})
}

// contendForLock takes the group's lock as soon as it has no key, which is the rule of all three kinds of locks.
func (g *group) contendForLock() {
	name := lockPrefix + g.kind.name
	isFree := clientv3.Compare(clientv3.CreateRevision(name), "=", 0).WithPrefix()
	for range g.witness().Watch(g.streaming, name, clientv3.WithPrefix(), clientv3.WithFilterPut(), clientv3.WithRev(1)) {
		_ = retry(g.streaming, func(ctx context.Context) error {
			response, err := g.witness().Txn(ctx).If(isFree).Then(clientv3.OpPut(name, "rival")).Commit()
			if err == nil && response.Succeeded {
				g.rivalWon = time.Now()
			}
			return err
		})
	}
}

// finish ends the clients, checks what they were promised, and returns a cell for each kind.
func (w *workload) finish() (cells []cell) {
	living, versions := map[int64]bool{}, map[string]int64{}
	w.cluster.must("the leases are listed", func(ctx context.Context) error {
		response, err := w.witness().Leases(ctx)
		if err == nil {
			for _, lease := range response.Leases {
				living[int64(lease.ID)] = true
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
	log := &clientLog{began: w.cluster.faultBegan}
	for _, g := range w.groups {
		for _, text := range g.violations(versions) {
			w.cluster.violation("%s: %s", g.kind.name, text)
		}
		cells = append(cells, g.count(living, log))
	}
	w.cluster.save("clients.log", fmt.Sprintf("the fault of %s began at %v\n%s", w.cluster.target.name, log.began.UTC(), &log.text))
	return cells
}
