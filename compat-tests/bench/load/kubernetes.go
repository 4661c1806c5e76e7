package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// resource is a kind of object. Each has a third of the objects.
type resource struct {
	prefix string
	bytes  int
}

// The sizes of a pod that -pod-bytes accepts. A value begins with a time, and is cut from objectText.
const podBytesMin, podBytesMax = 8, 1 << 19

// One write of so many reads its object first, as an apiserver does when its cache cannot answer.
const readEvery = 4

// An apiserver compacts every five minutes, to the revision of its compaction before. A run has only seconds.
const compactEvery = 4 * time.Second

// object is a key, and the revision that its next write expects. One writer at a time has it.
type object struct {
	sync.Mutex
	key      string
	revision int64
}

// apiservers write objects as those of Kubernetes do: each member has one, with a connection for each resource.
type apiservers struct {
	*bench
	resources []resource
	objects   []object
	text      []byte
	began     time.Time
	// caches has the watch cache of each connection, with -watch-cache.
	caches []*watchCache

	readsLock sync.Mutex
	reads     histogram
}

// runKubernetes creates the objects that are missing, and then updates random ones at a rate. Latency is from when a
// write was due until its answer, with the read before it. The part ends when each watch has all its events.
func runKubernetes(ctx context.Context, b *bench) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if b.podBytes < podBytesMin || b.podBytes > podBytesMax {
		return fmt.Errorf("-pod-bytes must be between %d and %d", podBytesMin, podBytesMax)
	}
	resources := []resource{{"/registry/leases/", 500}, {"/registry/pods/", b.podBytes}, {"/registry/minions/", 12000}}
	members := len(b.endpoints)
	if b.connections != members*len(resources) {
		return fmt.Errorf("kubernetes wants %d connections for each member", len(resources))
	}
	a := &apiservers{bench: b, resources: resources, objects: make([]object, b.keys), text: objectText(b.seed)}
	if err := a.create(ctx); err != nil {
		return err
	}
	revision, err := b.revisionNow(ctx)
	if err != nil {
		return err
	}
	b.streams, b.watchers = b.connections, b.connections
	streams, err := b.watchAll(ctx, func(conn int) *pb.WatchCreateRequest {
		prefix := resources[conn/members].prefix
		return &pb.WatchCreateRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix)),
			StartRevision: revision + 1, PrevKv: !b.watchCache, ProgressNotify: b.watchCache}
	})
	if err != nil {
		return err
	}
	if b.watchCache {
		for _, s := range streams {
			a.caches = append(a.caches, cacheOf(s, revision))
		}
	}
	watchResults := listen(streams)
	a.began = watchResults.began
	return b.measure("writes", func() *outcome {
		defer b.meterLeader()()
		start, stop := time.Now(), b.compactAtIntervals(ctx, compactEvery, revision)
		writes := drive(ctx, b.workload(a.update))
		writes.took = time.Since(start)
		events := &outcome{}
		watchResults.all(ctx, writes.operations*int64(members), events)
		if err := errors.Join(stop(), events.first); err != nil {
			writes.failed(err)
		}
		b.report.Values["p99 of events, ms"] = events.latency.quantile(0.99).Seconds() * 1000
		b.report.Values["p50 of reads, ms"] = a.reads.quantile(0.5).Seconds() * 1000
		b.report.Values["p99 of reads, ms"] = a.reads.quantile(0.99).Seconds() * 1000
		return writes
	})
}

// create learns the revisions of the objects that exist, and writes the others.
func (a *apiservers) create(ctx context.Context) error {
	existing, err := a.conns[0].Get(ctx, "/registry/", clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return err
	}
	revisions := map[string]int64{}
	for _, pair := range existing.Kvs {
		revisions[string(pair.Key)] = pair.ModRevision
	}
	return drive(ctx, workload{clients: a.clients, total: a.keys, request: func(ctx context.Context, worker int, n int64, _ time.Time) error {
		obj := &a.objects[n]
		obj.key = fmt.Sprintf("%snamespace-%02d/object-%06d", a.resources[int(n)%len(a.resources)].prefix, n%50, n)
		if obj.revision = revisions[obj.key]; obj.revision != 0 {
			return nil
		}
		return a.write(ctx, a.conns[a.connFor(worker, int(n))], int(n), 0)
	}}).first
}

// connFor is the index of the connection for an object, at the member of this worker.
func (a *apiservers) connFor(worker, object int) int {
	members := len(a.endpoints)
	return object%len(a.resources)*members + worker%members
}

func (a *apiservers) update(ctx context.Context, worker int, n int64, due time.Time) error {
	number := int(a.mixed(n) % uint64(len(a.objects)))
	obj := &a.objects[number]
	conn := a.connFor(worker, number)
	obj.Lock()
	defer obj.Unlock()
	if n%readEvery == 0 {
		if err := a.timedRead(ctx, conn, obj); err != nil {
			return err
		}
	}
	return a.write(ctx, a.conns[conn], number, due.Sub(a.began))
}

func (a *apiservers) timedRead(ctx context.Context, conn int, obj *object) error {
	read := a.readFromStore
	if a.watchCache {
		read = a.readFromCache
	}
	start := time.Now()
	err := read(ctx, conn, obj)
	took := time.Since(start)
	a.readsLock.Lock()
	defer a.readsLock.Unlock()
	a.reads.add(took)
	return err
}

func (a *apiservers) readFromStore(ctx context.Context, conn int, obj *object) error {
	read, err := a.conns[conn].Get(ctx, obj.key)
	if err != nil {
		return err
	}
	if len(read.Kvs) != 1 || read.Kvs[0].ModRevision != obj.revision {
		return fmt.Errorf("a read of %s does not show revision %d", obj.key, obj.revision)
	}
	return nil
}

// readFromCache gets the store's revision by reading a key that does not exist, and waits for the watch to reach it.
func (a *apiservers) readFromCache(ctx context.Context, conn int, obj *object) error {
	read, err := a.conns[conn].Get(ctx, "/registry/")
	if err != nil {
		return err
	}
	if read.Header.Revision < obj.revision {
		return fmt.Errorf("a read shows revision %d after a write at %d", read.Header.Revision, obj.revision)
	}
	return a.caches[conn].await(ctx, read.Header.Revision)
}

// write replaces an object if nobody else has changed it. The value begins with the time when it was due, for watchers.
func (a *apiservers) write(ctx context.Context, conn *clientv3.Client, number int, due time.Duration) error {
	obj, size := &a.objects[number], a.resources[number%len(a.resources)].bytes
	offset := int(a.mixed(obj.revision+int64(number)) % uint64(len(a.text)-size))
	value := string(binary.LittleEndian.AppendUint64(nil, uint64(due))) + string(a.text[offset+8:offset+size])
	response, err := conn.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(obj.key), "=", obj.revision)).
		Then(clientv3.OpPut(obj.key, value)).Else(clientv3.OpGet(obj.key)).Commit()
	if err != nil {
		return err
	}
	if !response.Succeeded {
		return fmt.Errorf("%s is not at revision %d", obj.key, obj.revision)
	}
	obj.revision = response.Header.Revision
	return nil
}

// objectText is a megabyte that values are cut from. As in real objects, names of fields repeat and ids do not.
func objectText(seed int64) []byte {
	names := strings.Fields(`apiVersion annotations app.kubernetes.io/name conditions containerStatuses creationTimestamp
		imagePullPolicy kube-controller-manager lastHeartbeatTime lastTransitionTime managedFields mountPath ownerReferences
		resourceVersion securityContext serviceAccountName terminationMessagePath tolerations topology.kubernetes.io/zone volumeMounts`)
	rng := rand.New(rand.NewSource(seed))
	var text []byte
	for len(text) < 1<<20 {
		text = fmt.Appendf(text, `"f:%s":{"%s":"%012x"},`, names[rng.Intn(len(names))], names[rng.Intn(len(names))], rng.Int63n(1<<48))
	}
	return text
}
