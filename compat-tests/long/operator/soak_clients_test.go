//go:build load

// The clients of the long run. Their objects, guarded writes and watches are those of `load kubernetes`, but they go on
// after an error, and check what became of each write. They also write Events, whose leases expire.

package operator

import (
	"context"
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

	eventEvery, eventSeconds = 10, 30
)

var bytesOfResource = map[string]int{"/registry/leases/": 500, "/registry/pods/": 4000, "/registry/minions/": 12000}

// object is what its only writer knows of a key.
type object struct {
	key, value        string
	revision, version int64
	// pending is the value of a write without an answer. It is sent again until its result is known.
	pending string
}

type resource struct {
	prefix  string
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

func startApiserver(c *cluster, factor float64) *apiserver {
	client, err := clientv3.New(clientv3.Config{Endpoints: c.endpoints(), Logger: zap.NewNop()})
	must(err)
	ctx, cancel := context.WithCancel(client.Ctx())
	a := &apiserver{Client: client, cluster: c, stopWriters: cancel}
	for prefix := range bytesOfResource {
		r := &resource{prefix: prefix, objects: make([]object, max(1, int(objectsOfResource*factor)))}
		for number := range r.objects {
			r.objects[number].key = fmt.Sprintf("%snamespace-%02d/object-%06d", prefix, number%50, number)
		}
		a.resources = append(a.resources, r)
		go a.watch(r)
		a.writers.Go(func() { a.write(ctx, r, time.Duration(float64(time.Second)/writesPerSecond/factor)) })
	}
	return a
}

func (a *apiserver) close() {
	a.Close()
	a.writers.Wait()
}

func (a *apiserver) write(ctx context.Context, r *resource, pause time.Duration) {
	for count := 0; passes(ctx, pause); count++ {
		call, cancel := context.WithTimeout(ctx, callLimit)
		one := &r.objects[rand.IntN(len(r.objects))]
		if one.pending == "" {
			one.pending = objectText(bytesOfResource[r.prefix])
		}
		if a.update(call, one) == nil && count%eventEvery == 0 {
			if lease, err := a.Grant(call, eventSeconds); err == nil {
				_, _ = a.Put(call, fmt.Sprint("/registry/events/", lease.ID), objectText(500), clientv3.WithLease(lease.ID))
			}
		}
		cancel()
	}
}

// objectText can be compressed as real objects can: names of fields repeat, and ids do not.
func objectText(bytes int) string {
	var text []byte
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

// finish stops the writers. Each object must then have its last value, and each watch must get all events.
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
}
