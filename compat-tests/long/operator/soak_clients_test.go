//go:build load

// The clients of the long run. Their objects, guarded writes and watches are those of `load kubernetes`, but they go on
// after an error, and check what became of each write. They also write Events, whose leases expire.

package operator

import (
	"context"
	"crypto/tls"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"etched.local/compat-tests/support/harness"
)

const (
	// These two are for each resource, at scale 1.
	objectsPerResource = 1000
	writesPerSecond    = 30

	// writesPerWriter is the most that one writer sends in a second. Each waits for its answer.
	writesPerWriter = 25

	writesPerEvent = 10
	eventPrefix    = "/registry/events/"
	// leaseSeconds is less than the time between two steps, because each leader change extends all leases.
	leaseSeconds = 5
)

// object is what its only writer knows of a key.
type object struct {
	key, value        string
	revision, version int64
	// pending is the value of a write without an answer. It is sent again until its result is known.
	pending string
}

type resource struct {
	prefix string
	bytes  int
	// rate is in writes per second.
	rate    float64
	objects []object
	// received counts the events of the objects.
	received atomic.Int64
}

type apiserver struct {
	*clientv3.Client
	cluster        *cluster
	resources      []*resource
	stopWriters    context.CancelFunc
	writers        sync.WaitGroup
	writes, events atomic.Int64
}

// resourcesFor divides a rate of writes. What exceeds the usual rate goes to the smallest objects, as it does in a
// cluster with many nodes. Otherwise, the backup of a fast run would fill the disk.
func resourcesFor(factor, rate float64) []*resource {
	largeRate := min(writesPerSecond*factor, rate/3)
	return []*resource{
		{prefix: "/registry/leases/", bytes: 500, rate: rate - 2*largeRate},
		{prefix: "/registry/pods/", bytes: 4000, rate: largeRate},
		{prefix: "/registry/minions/", bytes: 12000, rate: largeRate},
	}
}

func startApiserver(c *cluster, identity *tls.Config, factor, rate float64) *apiserver {
	client, err := clientv3.New(clientv3.Config{Endpoints: c.endpoints(), TLS: identity, Logger: zap.NewNop()})
	must(err)
	ctx, cancel := context.WithCancel(client.Ctx())
	a := &apiserver{Client: client, cluster: c, resources: resourcesFor(factor, rate), stopWriters: cancel}
	for _, r := range a.resources {
		r.objects = make([]object, max(1, int(objectsPerResource*factor)))
		for number := range r.objects {
			r.objects[number].key = fmt.Sprintf("%snamespace-%02d/object-%06d", r.prefix, number%50, number)
		}
		go a.watch(r)
		writers := min(len(r.objects), 1+int(r.rate/writesPerWriter))
		period := time.Duration(float64(writers) / r.rate * float64(time.Second))
		for number := range writers {
			objects := r.objects[number*len(r.objects)/writers : (number+1)*len(r.objects)/writers]
			a.writers.Go(func() { a.write(ctx, objects, r.bytes, period) })
		}
	}
	return a
}

func (a *apiserver) close() {
	a.Close()
	a.writers.Wait()
}

func (a *apiserver) write(ctx context.Context, objects []object, bytes int, period time.Duration) {
	every(ctx, period, func() {
		a.cluster.writesPaused.RLock()
		defer a.cluster.writesPaused.RUnlock()
		callCtx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		obj := &objects[rand.IntN(len(objects))]
		if obj.pending == "" {
			obj.pending = objectText(bytes)
		}
		if a.update(callCtx, obj) == nil && rand.IntN(writesPerEvent) == 0 {
			if lease, err := a.Grant(callCtx, leaseSeconds); err == nil {
				_, _ = a.Put(callCtx, fmt.Sprint(eventPrefix, lease.ID), objectText(500), clientv3.WithLease(lease.ID))
			}
		}
	})
}

// every repeats an action until the context ends. It does not make up for the turns that a slow action has missed.
func every(ctx context.Context, period time.Duration, action func()) {
	ticker := time.NewTicker(period)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			action()
		}
	}
}

// objectText can be compressed as real objects can: names of fields repeat, and ids do not.
func objectText(bytes int) string {
	text := make([]byte, 0, bytes+64)
	for len(text) < bytes {
		text = fmt.Appendf(text, `"f:containerStatuses":{"resourceVersion":"%016x"},`, rand.Uint64())
	}
	return string(text)
}

// update writes the pending value. If the guard fails, an earlier attempt must have written it, and only once.
func (a *apiserver) update(ctx context.Context, obj *object) error {
	response, err := a.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(obj.key), "=", obj.revision)).
		Then(clientv3.OpPut(obj.key, obj.pending)).Else(clientv3.OpGet(obj.key)).Commit()
	if err != nil {
		return err
	}
	a.writes.Add(1)
	*obj = object{key: obj.key, value: obj.pending, revision: response.Header.Revision, version: obj.version + 1}
	if !response.Succeeded {
		obj.revision = a.compare(obj, response.Responses[0].GetResponseRange().Kvs)
	}
	return nil
}

// compare checks the result of a read of the object, and returns its revision.
func (a *apiserver) compare(obj *object, kvs []*mvccpb.KeyValue) int64 {
	kv := &mvccpb.KeyValue{}
	if len(kvs) > 0 {
		kv = kvs[0]
	}
	if kv.Version != obj.version || string(kv.Value) != obj.value {
		a.cluster.recordViolation("a lost write", fmt.Errorf("%s lacks its write number %d: it has version %d of revision %d",
			obj.key, obj.version, kv.Version, kv.ModRevision))
	}
	return kv.ModRevision
}

// watch must get each version of each object once, and in order.
func (a *apiserver) watch(r *resource) {
	versions := map[string]int64{}
	for next := int64(1); harness.Sleep(a.Ctx(), writePause); {
		ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(a.Ctx()))
		for response := range a.Watch(ctx, r.prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(next)) {
			for _, event := range response.Events {
				kv := event.Kv
				if last := versions[string(kv.Key)]; kv.Version != last+1 {
					a.cluster.recordViolation("a wrong event", fmt.Errorf("version %d of %s follows version %d", kv.Version, kv.Key, last))
				}
				versions[string(kv.Key)], next = kv.Version, kv.ModRevision+1
				r.received.Add(1)
				a.events.Add(1)
			}
		}
		cancel()
	}
}

// finish stops the writers. Each object must then have its last value, each watch must get all events, and each
// Event must expire.
func (a *apiserver) finish() {
	a.stopWriters()
	a.writers.Wait()
	for _, r := range a.resources {
		var written int64
		for _, obj := range r.objects {
			if obj.pending != "" {
				a.cluster.mustRetry("put "+obj.key, func(ctx context.Context) error { return a.update(ctx, &obj) })
			}
			a.cluster.mustRetry("get "+obj.key, func(ctx context.Context) error {
				response, err := a.Get(ctx, obj.key)
				if err == nil {
					a.compare(&obj, response.Kvs)
				}
				return err
			})
			written += obj.version
		}
		if err := retry(etchedTimeout, func(context.Context) error {
			if received := r.received.Load(); received < written {
				return fmt.Errorf("the watch of %s has %d of %d events", r.prefix, received, written)
			}
			return nil
		}); err != nil {
			a.cluster.recordViolation("lost events", err)
		}
	}
	a.cluster.mustRetry("the expiry of Events", func(ctx context.Context) error {
		response, err := a.Get(ctx, eventPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err == nil && response.Count > 0 {
			return fmt.Errorf("%d remain", response.Count)
		}
		return err
	})
}
