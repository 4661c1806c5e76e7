package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	mvccpb "go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Few keys, so that clients meet at them.
const (
	keysFrom, keysEnd = "k", "l"
	keyCount          = 5
	clientCount       = 7
	// Some clients wait longer than a member is paused, because its later answers must be checked. The others give up earlier,
	// so that there are requests during the pause.
	patience, hurry = 4 * time.Second, 700 * time.Millisecond
	// Longer than servers themselves wait: where every failure is asked for its reason, none is the client's own.
	calmPatience = 20 * time.Second
)

// worker is one client: it asks one member after the other, as chance wants, and waits for each answer.
type worker struct {
	lane    int
	cluster *cluster
	history *history
	rng     *rand.Rand
	// shared is a client that knows all members, in a round in which they only restart: some use it, as most clients do,
	// and the others stay with one member, and wait for it.
	shared *clientv3.Client
	values int
	leases []int64
	// known is what this client last read of each key.
	known map[string]kv
	// newest is the last revision it was told of.
	newest int64
}

func (w *worker) run(ctx context.Context) {
	for ctx.Err() == nil {
		if w.once() {
			time.Sleep(time.Duration(w.rng.Intn(12)) * time.Millisecond)
		} else {
			time.Sleep(time.Duration(50+w.rng.Intn(150)) * time.Millisecond)
		}
	}
}

func (w *worker) key() string { return fmt.Sprintf("%s%d", keysFrom, w.rng.Intn(keyCount)) }

func (w *worker) put() request {
	w.values++
	return request{Kind: "put", Key: w.key(), Value: fmt.Sprintf("%d.%d", w.lane, w.values)}
}

func (w *worker) lease() int64 { return w.leases[w.rng.Intn(len(w.leases))] }

// once does one thing; false if it had no answer.
func (w *worker) once() bool {
	switch chance := w.rng.Intn(115); {
	case chance >= 100:
		return w.call(w.anyTxn())
	case chance < 24:
		return w.call(w.put())
	case chance < 32 && len(w.leases) > 0:
		put := w.put()
		put.Lease = w.lease()
		return w.call(put)
	case chance < 40:
		return w.call(request{Kind: "delete", Key: w.key()})
	case chance < 41:
		return w.call(request{Kind: "delete", Key: keysFrom, End: keysEnd})
	case chance < 58:
		return w.swap()
	case chance < 62:
		return w.call(w.several())
	case chance < 65:
		return w.grant()
	case chance < 67 && len(w.leases) > 0:
		return w.revoke()
	case chance < 70 && len(w.leases) > 0:
		return w.renew()
	case chance < 74:
		return w.call(request{Kind: "get", Key: keysFrom, End: keysEnd, Serializable: true})
	case chance < 77 && w.newest > 1:
		return w.call(request{Kind: "get", Key: keysFrom, End: keysEnd, Rev: max(1, w.newest-w.rng.Int63n(30))})
	case chance < 85:
		return w.call(request{Kind: "get", Key: keysFrom, End: keysEnd})
	}
	return w.call(request{Kind: "get", Key: w.key()})
}

// swap changes a key only if it is what this client last read.
func (w *worker) swap() bool {
	put := w.put()
	known, was := w.known[put.Key]
	if !was {
		return w.call(request{Kind: "get", Key: put.Key})
	}
	if len(w.leases) > 0 && w.rng.Intn(5) == 0 {
		put.Lease = w.lease()
	}
	on := compare{Key: put.Key, Mod: known.Mod}
	if known.Mod != 0 && w.rng.Intn(2) == 0 {
		on = compare{Key: put.Key, ByValue: true, Value: known.Value}
	}
	then := []request{put}
	if w.rng.Intn(6) == 0 {
		then = []request{{Kind: "delete", Key: put.Key}}
	}
	return w.call(request{Kind: "txn", Compares: []compare{on}, Then: then, Else: []request{{Kind: "get", Key: put.Key}}})
}

// several changes several keys at one revision, and reads what it wrote.
func (w *worker) several() request {
	first, second := w.put(), w.put()
	then := []request{first, {Kind: "get", Key: keysFrom, End: keysEnd}}
	if second.Key != first.Key {
		then = append(then, second, request{Kind: "delete", Key: keysFrom, End: min(first.Key, second.Key)})
	}
	return request{Kind: "txn", Then: then}
}

func (w *worker) grant() bool {
	ttl := int64(600)
	if w.rng.Intn(3) == 0 {
		ttl = 1
	}
	op := operation{Request: request{Kind: "grant"}}
	granted := w.do(&op, func(ctx context.Context, c *clientv3.Client) error {
		answer, err := c.Grant(ctx, ttl)
		if err == nil {
			op.Request.Lease, ttl, op.Response.Term = int64(answer.ID), answer.TTL, answer.RaftTerm
		}
		return err
	})
	if !granted {
		return false
	}
	w.leases = append(w.leases, op.Request.Lease)
	w.history.lives(op.Request.Lease, op.Call, ttl)
	return true
}

func (w *worker) renew() bool {
	op := operation{Request: request{Kind: "renew", Lease: w.lease()}}
	var left int64
	renewed := w.do(&op, func(ctx context.Context, c *clientv3.Client) error {
		answer, err := c.KeepAliveOnce(ctx, clientv3.LeaseID(op.Request.Lease))
		if err == nil {
			op.Response.Term, left = answer.RaftTerm, answer.TTL
		}
		return err
	})
	if renewed && !op.Response.NoLease {
		w.history.lives(op.Request.Lease, op.Call, left)
	}
	return renewed
}

func (w *worker) revoke() bool {
	at := w.rng.Intn(len(w.leases))
	id := w.leases[at]
	// Sometimes it is used once more, in vain.
	if w.rng.Intn(4) > 0 {
		w.leases = append(w.leases[:at], w.leases[at+1:]...)
	}
	op := operation{Request: request{Kind: "revoke", Lease: id}}
	return w.do(&op, func(ctx context.Context, c *clientv3.Client) error {
		_, err := c.Revoke(ctx, clientv3.LeaseID(id))
		return err
	})
}

// address is by way of whom the next call goes, and how long it may take.
func (w *worker) address() (string, *clientv3.Client, time.Duration) {
	members := w.cluster.without(w.cluster.away.Load())
	at, limit := w.lane, hurry
	switch {
	case w.shared != nil && w.lane >= len(members):
		return everyone, w.shared, calmPatience
	case w.shared != nil:
		return members[at].name, members[at].load, calmPatience
	case w.rng.Intn(2) == 0:
		at = w.rng.Intn(len(members))
	}
	if w.rng.Intn(4) == 0 {
		limit = patience
	}
	to := members[at%len(members)]
	p := w.cluster.plan
	return to.name, to.load, limit + 3*p.RoundTrip + 4*p.Progress.logTime()
}

// do asks some member, and records what came of it; false without an answer. A read that failed is not recorded.
func (w *worker) do(op *operation, ask func(ctx context.Context, c *clientv3.Client) error) bool {
	name, kv, limit := w.address()
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	op.Client, op.Lane, op.Member, op.Call = fmt.Sprint("client ", w.lane), w.lane, name, w.history.now()
	if op.Request.onlyCompares() {
		// etcd responds from the member's own state.
		op.Request.Serializable = !slices.ContainsFunc(w.cluster.list(), func(m *member) bool { return m.name == name && w.cluster.isStrict(m.is()) })
	}
	err := ask(ctx, kv)
	switch {
	case err == nil:
	case errors.Is(err, rpctypes.ErrLeaseNotFound):
		op.Response.NoLease = true
	case errors.Is(err, rpctypes.ErrCompacted):
		return true
	case errors.Is(err, rpctypes.ErrNoSpace):
		return false // and it never has an effect
	default:
		w.history.failed(*op, err)
		if op.Request.onlyReads() || slices.Contains([]string{"grant", "renew"}, op.Request.Kind) {
			return false
		}
		op.Response = response{Unknown: true, Err: err.Error()}
	}
	w.history.add(*op)
	return err == nil || op.Response.NoLease
}

// call does a request on keys.
func (w *worker) call(r request) bool {
	op := operation{Request: r}
	answered := w.do(&op, func(ctx context.Context, c *clientv3.Client) error {
		answer, err := c.Do(ctx, wire(r))
		if err == nil {
			op.Response = answerOf(answer)
		}
		return err
	})
	if answered {
		w.learn(op)
	}
	return answered
}

// learn keeps what a read of the newest said, for compares.
func (w *worker) learn(op operation) {
	w.newest = max(w.newest, op.Response.Revision)
	if op.Request.Kind != "get" || op.Request.Rev != 0 {
		return
	}
	if op.Request.End == "" {
		w.known[op.Request.Key] = kv{Key: op.Request.Key}
	}
	for _, one := range op.Response.KVs {
		w.known[one.Key] = one
	}
}

// wire is the request as the client library takes it.
func wire(r request) clientv3.Op {
	var options []clientv3.OpOption
	if r.End != "" {
		options = append(options, clientv3.WithRange(r.End))
	}
	switch r.Kind {
	case "put":
		return clientv3.OpPut(r.Key, r.Value, clientv3.WithPrevKV(), clientv3.WithLease(clientv3.LeaseID(r.Lease)))
	case "delete":
		return clientv3.OpDelete(r.Key, append(options, clientv3.WithPrevKV())...)
	case "get":
		if r.Serializable {
			options = append(options, clientv3.WithSerializable())
		}
		return clientv3.OpGet(r.Key, append(options, clientv3.WithRev(r.Rev))...)
	}
	var compares []clientv3.Cmp
	for _, one := range r.Compares {
		if one.ByValue {
			compares = append(compares, clientv3.Compare(clientv3.Value(one.Key), "=", one.Value))
		} else {
			compares = append(compares, clientv3.Compare(clientv3.ModRevision(one.Key), "=", one.Mod))
		}
	}
	return clientv3.OpTxn(compares, wires(r.Then), wires(r.Else))
}

func wires(all []request) []clientv3.Op {
	var ops []clientv3.Op
	for _, r := range all {
		ops = append(ops, wire(r))
	}
	return ops
}

// answerOf is the answer as the model has it.
func answerOf(answer clientv3.OpResponse) response {
	switch {
	case answer.Put() != nil:
		return responseOf(answer.Put().Header, 0, answer.Put().PrevKv)
	case answer.Get() != nil:
		return responseOf(answer.Get().Header, 0, answer.Get().Kvs...)
	case answer.Del() != nil:
		return responseOf(answer.Del().Header, answer.Del().Deleted, answer.Del().PrevKvs...)
	}
	return txnResponse(answer.Txn().Header, (*pb.TxnResponse)(answer.Txn()))
}

func txnResponse(header *pb.ResponseHeader, txn *pb.TxnResponse) response {
	r := response{Revision: header.GetRevision(), Term: header.GetRaftTerm(), Succeeded: txn.Succeeded}
	for _, inner := range txn.Responses {
		var one response
		switch {
		case inner.GetResponsePut() != nil:
			one = responseOf(nil, 0, inner.GetResponsePut().PrevKv)
		case inner.GetResponseTxn() != nil:
			one = txnResponse(nil, inner.GetResponseTxn())
		case inner.GetResponseRange() != nil:
			one = responseOf(nil, 0, inner.GetResponseRange().Kvs...)
		default:
			one = responseOf(nil, inner.GetResponseDeleteRange().Deleted, inner.GetResponseDeleteRange().PrevKvs...)
		}
		r.Inner = append(r.Inner, one)
	}
	return r
}

// responseOf has no header where the answer is one of several in a transaction's.
func responseOf(header *pb.ResponseHeader, deleted int64, all ...*mvccpb.KeyValue) response {
	r := response{Revision: header.GetRevision(), Term: header.GetRaftTerm(), Deleted: deleted}
	for _, one := range all {
		if one != nil {
			r.KVs = append(r.KVs, kvOf(one))
		}
	}
	return r
}

func kvOf(one *mvccpb.KeyValue) kv {
	return kv{Key: strings.Clone(string(one.Key)), Value: string(one.Value), Create: one.CreateRevision,
		Mod: one.ModRevision, Version: one.Version, Lease: one.Lease}
}
