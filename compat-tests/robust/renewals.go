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
const leasesOfMember = 100

// Leases are renewed this often, whether or not earlier renewals have their answers.
const renewEvery = time.Second

// keptLeases are renewed in time during a round of progress, so none may end. They have no keys, and are not in the history.
type keptLeases struct {
	*round
	ttl time.Duration
	ids []int64
}

// keepLeases grants leases at these members, and renews them there until the context ends.
func (r *round) keepLeases(ctx context.Context, members []*member) (*keptLeases, error) {
	// A renewal goes to the leader in one trip, but the one before it may still wait for its answer there.
	ttl := renewEvery + r.plan.requestBound() + time.Second
	k := &keptLeases{round: r, ttl: max(ttl, 2*r.plan.election()).Truncate(time.Second)}
	failures := make([]error, len(members)*leasesOfMember)
	var granting sync.WaitGroup
	for at, m := range members {
		// Known beforehand, so that a lease is renewed from its first second on, however long the others take.
		ids := make([]int64, leasesOfMember)
		for number := range ids {
			place := at*leasesOfMember + number
			ids[number] = int64(place + 1)
			granting.Go(func() { failures[place] = k.grant(m, ids[number]) })
		}
		k.ids = append(k.ids, ids...)
		go k.renew(ctx, m, ids)
	}
	granting.Wait()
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
	ending := make(chan int64)
	go k.letLeasesEnd(ctx, m, ending)
	for ctx.Err() == nil {
		k.renewOnOneStream(ctx, m, ids, ending)
		time.Sleep(20 * time.Millisecond)
	}
}

func (k *keptLeases) renewOnOneStream(ctx context.Context, m *member, ids []int64, ending <-chan int64) {
	ctx, broken := context.WithCancel(ctx)
	defer broken()
	stream, err := pb.NewLeaseClient(m.kv.ActiveConnection()).LeaseKeepAlive(ctx)
	if err != nil {
		return
	}
	go func() {
		defer broken()
		for err := error(nil); err == nil; {
			_, err = stream.Recv()
		}
	}()
	tick := time.NewTicker(renewEvery)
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
		case late := <-ending:
			batch = append([]int64{late}, ids...)
		case <-ctx.Done():
			return
		}
	}
}

// letLeasesEnd grants short leases, and tells each one at about the time when it ends. A renewal of it then finds a lease that
// has expired but is not revoked yet, which must not hold up the renewals behind it.
func (k *keptLeases) letLeasesEnd(ctx context.Context, m *member, ending chan<- int64) {
	for ctx.Err() == nil {
		granted, err := m.kv.Grant(ctx, 1)
		if err != nil {
			time.Sleep(100 * time.Millisecond)
			continue
		}
		time.Sleep(time.Duration(granted.TTL)*time.Second - time.Duration(rand.Float64()*float64(k.plan.RoundTrip)))
		select {
		case ending <- int64(granted.ID):
		case <-ctx.Done():
		}
	}
}

// allStayed fails if a lease has ended, unless this program was too slow to renew it in time.
func (k *keptLeases) allStayed() error {
	var there *clientv3.LeaseLeasesResponse
	err := k.plan.within(func(ctx context.Context) (err error) {
		there, err = k.cluster.list()[0].kv.Leases(ctx)
		return err
	})
	if err != nil || time.Duration(k.stalls.longest.Load()) > busy/2 {
		return err
	}
	ended := slices.DeleteFunc(slices.Clone(k.ids), func(id int64) bool {
		return slices.Contains(there.Leases, clientv3.LeaseStatus{ID: clientv3.LeaseID(id)})
	})
	if len(ended) > 0 {
		return fmt.Errorf("no progress: %d of %d leases of %v have ended, although each was renewed every %v; the first is %x",
			len(ended), len(k.ids), k.ttl, renewEvery, ended[0])
	}
	return nil
}
