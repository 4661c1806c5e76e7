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
)

const (
	// These two are for each resource, at scale 1.
	objectsOfResource = 1000
	writesPerSecond   = 30

	// writesOfWriter is the most that one writer sends in a second. Each waits for its answer.
	writesOfWriter = 25

	eventEvery  = 10
	eventPrefix = "/registry/events/"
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
	// heard counts the events of the objects.
	heard atomic.Int64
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
	ofLarge := min(writesPerSecond*factor, rate/3)
	return []*resource{
		{prefix: "/registry/leases/", bytes: 500, rate: rate - 2*ofLarge},
		{prefix: "/registry/pods/", bytes: 4000, rate: ofLarge},
		{prefix: "/registry/minions/", bytes: 12000, rate: ofLarge},
	}
}

func startApiserver(c *cluster, identity *tls.Config, factor, rate float64) *apiserver {
	client, err := clientv3.New(clientv3.Config{Endpoints: c.endpoints(), TLS: identity, Logger: zap.NewNop()})
	must(err)
	ctx, cancel := context.WithCancel(client.Ctx())
	a := &apiserver{Client: client, cluster: c, resources: resourcesFor(factor, rate), stopWriters: cancel}
	for _, r := range a.resources {
		r.objects = make([]object, max(1, int(objectsOfResource*factor)))
		for number := range r.objects {
			r.objects[number].key = fmt.Sprintf("%snamespace-%02d/object-%06d", r.prefix, number%50, number)
		}
		go a.watch(r)
		writers := min(len(r.objects), 1+int(r.rate/writesOfWriter))
		period := time.Duration(float64(writers) / r.rate * float64(time.Second))
		for number := range writers {
			own := r.objects[number*len(r.objects)/writers : (number+1)*len(r.objects)/writers]
			a.writers.Go(func() { a.write(ctx, own, r.bytes, period) })
		}
	}
	return a
}

func (a *apiserver) close() {
	a.Close()
	a.writers.Wait()
}

func (a *apiserver) write(ctx context.Context, own []object, bytes int, period time.Duration) {
	every(ctx, period, func() {
		a.cluster.writesPaused.RLock()
		defer a.cluster.writesPaused.RUnlock()
		call, cancel := context.WithTimeout(ctx, callLimit)
		defer cancel()
		one := &own[rand.IntN(len(own))]
		if one.pending == "" {
			one.pending = objectText(bytes)
		}
		if a.update(call, one) == nil && rand.IntN(eventEvery) == 0 {
			if lease, err := a.Grant(call, leaseSeconds); err == nil {
				_, _ = a.Put(call, fmt.Sprint(eventPrefix, lease.ID), objectText(500), clientv3.WithLease(lease.ID))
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
func (a *apiserver) update(ctx context.Context, one *object) error {
	answer, err := a.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(one.key), "=", one.revision)).
		Then(clientv3.OpPut(one.key, one.pending)).Else(clientv3.OpGet(one.key)).Commit()
	if err != nil {
		return err
	}
	a.writes.Add(1)
	*one = object{key: one.key, value: one.pending, revision: answer.Header.Revision, version: one.version + 1}
	if !answer.Succeeded {
		one.revision = a.compare(one, answer.Responses[0].GetResponseRange().Kvs)
	}
	return nil
}

// compare checks the result of a read of the object, and returns its revision.
func (a *apiserver) compare(one *object, found []*mvccpb.KeyValue) int64 {
	kv := &mvccpb.KeyValue{}
	if len(found) > 0 {
		kv = found[0]
	}
	if kv.Version != one.version || string(kv.Value) != one.value {
		a.cluster.noteHarm("a lost write", fmt.Errorf("%s lacks its write number %d: it has version %d of revision %d",
			one.key, one.version, kv.Version, kv.ModRevision))
	}
	return kv.ModRevision
}

// watch must get each version of each object once, and in order.
func (a *apiserver) watch(r *resource) {
	versions := map[string]int64{}
	for next := int64(1); passes(a.Ctx(), writePause); {
		ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(a.Ctx()))
		for answer := range a.Watch(ctx, r.prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(next)) {
			for _, event := range answer.Events {
				kv := event.Kv
				if last := versions[string(kv.Key)]; kv.Version != last+1 {
					a.cluster.noteHarm("a wrong event", fmt.Errorf("version %d of %s follows version %d", kv.Version, kv.Key, last))
				}
				versions[string(kv.Key)], next = kv.Version, kv.ModRevision+1
				r.heard.Add(1)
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
		for _, one := range r.objects {
			if one.pending != "" {
				a.cluster.insist("put "+one.key, func(ctx context.Context) error { return a.update(ctx, &one) })
			}
			a.cluster.insist("get "+one.key, func(ctx context.Context) error {
				answer, err := a.Get(ctx, one.key)
				if err == nil {
					a.compare(&one, answer.Kvs)
				}
				return err
			})
			written += one.version
		}
		if err := retry(patienceWithEtched, func(context.Context) error {
			if heard := r.heard.Load(); heard < written {
				return fmt.Errorf("the watch of %s has %d of %d events", r.prefix, heard, written)
			}
			return nil
		}); err != nil {
			a.cluster.noteHarm("lost events", err)
		}
	}
	a.cluster.insist("the expiry of Events", func(ctx context.Context) error {
		answer, err := a.Get(ctx, eventPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err == nil && answer.Count > 0 {
			return fmt.Errorf("%d remain", answer.Count)
		}
		return err
	})
}
