package promises

// A lock client takes turns:
//
//	grant ─> call ─> give up, and repeat at another member ─> hold ─> "do I still hold it?" ─> release ─> revoke
//
// Each turn has a new lease, because a release without a response can be applied at any later time.

import (
	"context"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// The kinds of clients. Lock and Go's mutex contend for the same lock.
const (
	lockCall     = "Lock"
	campaignCall = "Campaign"
	goMutex      = "Go's mutex"
	pythonLock   = "Python's lock"
)

// contenders has the kind of each client.
func contenders(hasPython bool) []string {
	kinds := []string{lockCall, lockCall, goMutex, campaignCall, campaignCall}
	if hasPython {
		kinds = append(kinds, pythonLock, pythonLock)
	}
	return kinds
}

const lockName, electionName = "/lock", "/election"

// A holder waits at most so long for the members at which it gave up.
const returnWait = 4 * time.Second

type contender struct {
	*caller
	kind   string
	python *python
	// failures counts the calls since the last win.
	failures int
}

// turn is the use of one lease.
type turn struct {
	Hold
	// abandoned are the members at which the client gave up.
	abandoned []Member
	release   func(ctx context.Context) error
}

func (c *contender) run(ctx context.Context) {
	if c.kind == pythonLock {
		var err error
		if c.python, err = startPython(ctx, c.config); err != nil {
			c.fail("Python does not start: %v", err)
			return
		}
		defer c.python.Kill()
	}
	for ctx.Err() == nil {
		c.switchMember()
		t := &turn{Hold: Hold{Kind: c.kind}}
		if c.acquire(ctx, t) {
			c.failures = 0
			c.hold(ctx, t)
		}
		if t.Lease != 0 {
			c.revoke(ctx, t.Lease)
		}
		c.pause(ctx, 100*time.Millisecond)
	}
}

// acquire returns whether the client has won.
func (c *contender) acquire(ctx context.Context, t *turn) bool {
	if c.kind != pythonLock {
		ttl := int64(LongTTL)
		if c.rng.Intn(8) == 0 {
			ttl = c.shortestTTL()
		}
		granted := c.grant(ctx, ttl)
		t.Lease, t.Until = granted.Lease, granted.until()
	}
	for m := c.member(); ctx.Err() == nil; {
		if c.call(ctx, m, t) == nil {
			t.Member, t.Won, t.Repeats = m.Name, c.now(), len(t.abandoned)
			return true
		}
		c.failures++
		c.switchMember()
		// The libraries clean up by themselves, and do not tell whether that is still under way.
		next, byServer := c.member(), c.kind == lockCall || c.kind == campaignCall
		if !byServer || !m.Strict || !next.Strict || c.now() > t.Until {
			break
		}
		t.abandoned, m = append(t.abandoned, m), next
		c.pause(ctx, time.Duration(c.failures)*10*time.Millisecond)
	}
	return false
}

// call asks one member for the lock, and gives up after a random time.
func (c *contender) call(ctx context.Context, m Member, t *turn) error {
	timeout := time.Duration((0.05 + c.rng.Float64()) * float64(c.timeout(0)<<min(c.failures, 6)))
	if c.kind == pythonLock {
		return c.lockInPython(ctx, m, t, timeout)
	}
	if c.kind == goMutex {
		// It loses its place in the queue when it gives up.
		timeout += 10 * c.config.Latency
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	// With a deadline, the member would know beforehand when its client leaves.
	defer time.AfterFunc(timeout, cancel).Stop()
	switch c.kind {
	case lockCall:
		return t.lock(ctx, m.Client)
	case campaignCall:
		return t.campaign(ctx, m.Client)
	}
	return t.lockMutex(ctx, m.Client)
}

func (t *turn) lock(ctx context.Context, client *clientv3.Client) error {
	service := lockpb.NewLockClient(client.ActiveConnection())
	response, err := service.Lock(ctx, &lockpb.LockRequest{Name: []byte(lockName), Lease: t.Lease})
	if err != nil {
		return err
	}
	t.Name, t.Key, t.Revision = lockName, string(response.Key), response.Header.Revision
	t.release = func(ctx context.Context) error {
		_, err := service.Unlock(ctx, &lockpb.UnlockRequest{Key: response.Key})
		return err
	}
	return nil
}

func (t *turn) campaign(ctx context.Context, client *clientv3.Client) error {
	service := electionpb.NewElectionClient(client.ActiveConnection())
	// Some repeated calls have the value of the one before, and some have another.
	value := []byte{byte(len(t.abandoned) / 2)}
	response, err := service.Campaign(ctx, &electionpb.CampaignRequest{Name: []byte(electionName), Lease: t.Lease, Value: value})
	if err != nil {
		return err
	}
	t.Name, t.Key, t.Revision = electionName, string(response.Leader.Key), response.Leader.Rev
	t.release = func(ctx context.Context) error {
		_, err := service.Resign(ctx, &electionpb.ResignRequest{Leader: response.Leader})
		return err
	}
	return nil
}

func (t *turn) lockMutex(ctx context.Context, client *clientv3.Client) error {
	// A failed Lock cleans up within the context of its client, and would wait for a member that never returns.
	limited := clientv3.NewCtxClient(ctx)
	limited.KV, limited.Lease, limited.Watcher = client.KV, client.Lease, client.Watcher
	session, err := concurrency.NewSession(limited, concurrency.WithLease(clientv3.LeaseID(t.Lease)))
	if err != nil {
		return err
	}
	mutex := concurrency.NewMutex(session, lockName)
	if err := mutex.Lock(ctx); err != nil {
		return err
	}
	t.Name, t.Key, t.Revision, t.release = lockName, mutex.Key(), mutex.Header().Revision, mutex.Unlock
	return nil
}

// hold keeps the lock until the members that the client has left respond again, because they clean up then.
func (c *contender) hold(ctx context.Context, t *turn) {
	c.update(func(r *Record) { r.Holds = append(r.Holds, &t.Hold) })
	waitCtx, cancel := context.WithTimeout(ctx, returnWait)
	defer cancel()
	for i, m := range t.abandoned {
		isDuplicate := slices.ContainsFunc(t.abandoned[:i], func(other Member) bool { return other.Name == m.Name })
		for !isDuplicate && c.confirm(waitCtx, m, t) != nil && waitCtx.Err() == nil {
			c.pause(waitCtx, 100*time.Millisecond)
		}
	}
	c.pause(ctx, 200*time.Millisecond)
	c.retry(ctx, func(ctx context.Context, m Member) error { return c.confirm(ctx, m, t) })
	t.Released = c.now()
	releaseCtx, cancel := context.WithTimeout(ctx, c.timeout(0))
	defer cancel()
	// If this fails, the revocation of the lease releases the lock.
	if t.release(releaseCtx) != nil {
		c.switchMember()
	}
}

// confirm asks a member whether the holder still has its key.
func (c *contender) confirm(ctx context.Context, m Member, t *turn) error {
	txn := m.Client.Txn(ctx).If(clientv3.Compare(clientv3.LeaseValue(t.Key), "=", t.Lease))
	if !m.Strict {
		txn = txn.Then(clientv3.OpGet(t.Key))
	}
	response, err := txn.Commit()
	if err == nil && !response.Succeeded && t.DeniedBy == "" {
		t.DeniedBy, t.Denied = m.Name, c.now()
	}
	return err
}
