package clusters

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

const (
	// Of one client; one that has to wait for each renewal by itself asks for more than it gets answered.
	manyLeases  = 4000
	manySeconds = 15
	// A client asks after each third of that time: with so many answers a lease has outlived its first time.
	manyRenewals = 5
)

// granted makes leases, many at a time. It calls `then`, unless that is nil, with each new lease and its number.
func granted(t *testing.T, c *clientv3.Client, seconds int64, then func(int, clientv3.LeaseID) error) []clientv3.LeaseID {
	t.Helper()
	leases, failed := make([]clientv3.LeaseID, manyLeases), make(chan error, manyLeases)
	var all sync.WaitGroup
	for worker := range 50 {
		all.Go(func() {
			for i := worker; i < len(leases); i += 50 {
				lease, err := c.Grant(t.Context(), seconds)
				if err == nil && then != nil {
					err = then(i, lease.ID)
				}
				if err != nil {
					failed <- err
					return
				}
				leases[i] = lease.ID
			}
		})
	}
	all.Wait()
	if len(failed) > 0 {
		t.Fatal(<-failed)
	}
	return leases
}

// lost waits until each lease has been renewed some times, and gives how many their client has given up, because no renewal
// was answered in time.
func lost(alive []<-chan *clientv3.LeaseKeepAliveResponse) (count int) {
	for _, answers := range alive {
		for range manyRenewals {
			if _, open := <-answers; !open {
				count++
				break
			}
		}
	}
	return count
}

//test:timed
func TestAClientWithThousandsOfLeasesKeepsThemAll(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			members := StartCluster(t, []Kind{kind, kind, kind}, StableLeader).Members
			first := leader(t, members)
			kept := map[string][]<-chan *clientv3.LeaseKeepAliveResponse{}
			by := map[string]*Server{"the leader": first}
			if !first.Real() { // etcd's followers ask the leader for one lease after the other, and lose these.
				by["a follower"] = without(members, first)[0]
			}
			for name, s := range by {
				c := client(t, s)
				kept[name] = make([]<-chan *clientv3.LeaseKeepAliveResponse, manyLeases)
				// On a busy machine, the first leases could expire before the last ones are granted.
				granted(t, c, manySeconds, func(number int, id clientv3.LeaseID) (err error) {
					kept[name][number], err = c.KeepAlive(t.Context(), id)
					return err
				})
			}
			for name, alive := range kept {
				if count := lost(alive); count > 0 {
					t.Errorf("by way of %s: %d of %d leases are given up", name, count, manyLeases)
				}
			}
		})
	}
}

// renewedInOrder asks for all at once on one stream, some times over, and gives the answers a second.
func renewedInOrder(t *testing.T, s *Server, leases []clientv3.LeaseID, times int) float64 {
	t.Helper()
	stream, err := pb.NewLeaseClient(s.Dial(t)).LeaseKeepAlive(t.Context())
	require.NoError(t, err)
	sent := make(chan error, 1)
	began := time.Now()
	go func() {
		var all error
		for range times {
			for _, id := range leases {
				all = errors.Join(all, stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)}))
			}
		}
		sent <- errors.Join(all, stream.CloseSend())
	}()
	for range times {
		for _, id := range leases {
			answer, err := stream.Recv()
			require.NoError(t, err)
			if answer.ID != int64(id) || (answer.TTL == 0) != (id == 1) {
				t.Fatalf("%v for lease %d", answer, id)
			}
		}
	}
	require.NoError(t, <-sent)
	return float64(times*len(leases)) / time.Since(began).Seconds()
}

// The rates are noted, for a look at both servers side by side: `run -v --only RenewalsOfOneStream clusters`.
func TestRenewalsOfOneStreamAreAnsweredInTheirOrder(t *testing.T) {
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		members := StartCluster(t, []Kind{kind, kind, kind}, StableLeader).Members
		first := leader(t, members)
		leases := granted(t, client(t, first), 600, nil)
		leases[len(leases)/2] = 1 // There is none of that name.
		leader := renewedInOrder(t, first, leases, 5)
		follower := renewedInOrder(t, without(members, first)[0], leases, 1)
		return fmt.Sprintf("%.0f a second by way of the leader, %.0f of a follower", leader, follower)
	})
	// A follower of ours asks for many at a time, which an etcd that leads does not know.
	members := StartCluster(t, []Kind{Etcd, Etcd, Etched}, StableLeader).Members
	lead(t, members, members[0])
	leases := granted(t, client(t, members[0]), 600, nil)[:1000]
	leases[0], leases[500] = 1, 1
	t.Logf("etched below etcd: %.0f a second", renewedInOrder(t, members[2], leases, 1))
	t.Logf("etcd: %s\netched: %s", etcd, etched)
}
