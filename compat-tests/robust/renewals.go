package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Each member has a stream with so many leases: too many to renew one in each round trip.
const leasesPerMember = 100

// Leases are renewed this often, whether or not earlier renewals have their answers.
const renewInterval = time.Second

// keptLeases are renewed in time during a round of progress, so none may end. They have no keys, and are not in the history.
type keptLeases struct {
	*round
	ttl time.Duration
	ids []int64
}

// keepLeases grants leases at these members, and renews them there until the context ends.
func (r *round) keepLeases(ctx context.Context, members []*member) (*keptLeases, error) {
	// A renewal goes to the leader in one trip, but the one before it may still wait for its answer there.
	ttl := renewInterval + r.plan.requestBound() + time.Second
	k := &keptLeases{round: r, ttl: max(ttl, 2*r.plan.election()).Truncate(time.Second)}
	failures := make([]error, len(members)*leasesPerMember)
	var wg sync.WaitGroup
	for i, m := range members {
		// Known beforehand, so that a lease is renewed from its first second on, however long the others take.
		ids := make([]int64, leasesPerMember)
		for number := range ids {
			index := i*leasesPerMember + number
			ids[number] = int64(index + 1)
			wg.Go(func() { failures[index] = k.grant(m, ids[number]) })
		}
		k.ids = append(k.ids, ids...)
		go k.renew(ctx, m, ids)
	}
	wg.Wait()
	return k, errors.Join(failures...)
}

func (k *keptLeases) grant(m *member, id int64) error {
	leases := pb.NewLeaseClient(m.kv.ActiveConnection())
	return k.plan.within(func(ctx context.Context) error {
		_, err := leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: int64(k.ttl / time.Second)})
		if rpctypes.Error(err) == rpctypes.ErrLeaseExist {
			return nil
		}
		return err
	})
}

// renew keeps a stream open at the member, and sends renewals on it.
func (k *keptLeases) renew(ctx context.Context, m *member, ids []int64) {
	expiring := make(chan int64)
	go k.expireShortLeases(ctx, m, expiring)
	for ctx.Err() == nil {
		k.renewOnOneStream(ctx, m, ids, expiring)
		time.Sleep(20 * time.Millisecond)
	}
}

func (k *keptLeases) renewOnOneStream(ctx context.Context, m *member, ids []int64, expiring <-chan int64) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewLeaseClient(m.kv.ActiveConnection()).LeaseKeepAlive(ctx)
	if err != nil {
		return
	}
	go func() {
		defer cancel()
		for err := error(nil); err == nil; {
			_, err = stream.Recv()
		}
	}()
	tick := time.NewTicker(renewInterval)
	defer tick.Stop()
	for batch := ids; ; {
		for _, id := range batch {
			if stream.Send(&pb.LeaseKeepAliveRequest{ID: id}) != nil {
				return
			}
		}
		select {
		case <-tick.C:
			batch = ids
		case expiringID := <-expiring:
			batch = append([]int64{expiringID}, ids...)
		case <-ctx.Done():
			return
		}
	}
}

// expireShortLeases grants short leases, and tells each one at about the time when it ends. A renewal of it then finds
// a lease that has expired but is not revoked yet, which must not hold up the renewals behind it.
func (k *keptLeases) expireShortLeases(ctx context.Context, m *member, expiring chan<- int64) {
	for ctx.Err() == nil {
		granted, err := m.kv.Grant(ctx, 1)
		if err != nil {
			time.Sleep(100 * time.Millisecond)
			continue
		}
		time.Sleep(time.Duration(granted.TTL)*time.Second - time.Duration(rand.Float64()*float64(k.plan.RoundTrip)))
		select {
		case expiring <- int64(granted.ID):
		case <-ctx.Done():
		}
	}
}

// checkNoneExpired fails if a lease has ended, unless this program was too slow to renew it in time.
func (k *keptLeases) checkNoneExpired() error {
	var listed *clientv3.LeaseLeasesResponse
	err := k.plan.within(func(ctx context.Context) (err error) {
		listed, err = k.cluster.list()[0].kv.Leases(ctx)
		return err
	})
	if err != nil || time.Duration(k.stalls.longest.Load()) > loadAllowance/2 {
		return err
	}
	ended := slices.DeleteFunc(slices.Clone(k.ids), func(id int64) bool {
		return slices.Contains(listed.Leases, clientv3.LeaseStatus{ID: clientv3.LeaseID(id)})
	})
	if len(ended) > 0 {
		return fmt.Errorf("no progress: %d of %d leases of %v have ended, although each was renewed every %v; the first is %x",
			len(ended), len(k.ids), k.ttl, renewInterval, ended[0])
	}
	return nil
}
