//go:build load

package calls

import (
	"fmt"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"etched.local/compat-tests/support/harness"
)

var sessionGroups = []group{
	{"200 leases", leased, []call{
		{"LeaseLeases", 100, linear, same((*site).LeaseLeases, &pb.LeaseLeasesRequest{})},
		{"LeaseGrant", 100, constant, each(func(s *site, _ int) { s.grant() })},
		{"LeaseKeepAlive", 300, constant, renewals(1, 0)},
		{"LeaseTimeToLive", 300, constant, timeToLive(false)},
		{"LeaseTimeToLive, 100 keys", 200, linear, timeToLive(true)},
		{"Put to a lease with 100 keys", 100, constant, attach},
		{"LeaseRevoke, no keys", 100, constant, revocation(0)},
		{"LeaseRevoke, 100 keys", 20, linear, revocation(100)},
	}},
	{"watches", alone, []call{
		{"create and cancel beside 100", 200, constant, func(s *site) step {
			stream := s.watchers(100*s.size, &pb.WatchCreateRequest{})
			return func(i int) {
				id := s.create(stream, &pb.WatchCreateRequest{Key: key(pods, i), RangeEnd: end(pods)})
				s.check(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}}))
				require.True(s, receive(s, stream.Recv).Canceled)
			}
		}},
		{"progress of 100", 300, linear, func(s *site) step {
			stream := s.watchers(100*s.size, &pb.WatchCreateRequest{})
			return func(int) {
				s.check(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}))
				receive(s, stream.Recv)
			}
		}},
		{"event for 20", 50, linear, events(20, 256, &pb.WatchCreateRequest{})},
		{"event for 20, prev_kv", 50, linear, events(20, 256, &pb.WatchCreateRequest{PrevKv: true})},
		{"event for 20, filtered", 50, linear,
			events(20, 256, &pb.WatchCreateRequest{Filters: []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}})},
		{"event of 1 MB for 1, prev_kv, fragment", 10, linear, events(1, 1e6, &pb.WatchCreateRequest{PrevKv: true, Fragment: true})},
	}},
	{"concurrency", alone, []call{
		{"Campaign and Resign", 50, constant, func(s *site) step {
			election, lease := v3electionpb.NewElectionClient(s.conn), s.grant()
			return func(int) {
				won := ask(s, election.Campaign, &v3electionpb.CampaignRequest{Name: []byte(s.own(0)), Lease: lease})
				ask(s, election.Resign, &v3electionpb.ResignRequest{Leader: won.Leader})
			}
		}},
		{"Leader of 20", 200, linear, func(s *site) step {
			election := v3electionpb.NewElectionClient(s.conn)
			s.fill(s.own(0), 20*s.size, 16, 0)
			return func(int) { ask(s, election.Leader, &v3electionpb.LeaderRequest{Name: []byte(s.own(0))}) }
		}},
		{"Proclaim, 10 Observe", 50, linear, proclaim},
	}},
	// New servers, because the locks of etcd can hang after a hundred observers have left at once.
	{"locks", alone, []call{{"Lock and Unlock, 20 wait", 100, linear, lock}}},
}

func leased(s *site) {
	s.start(1)
	for range 200 * s.size {
		s.grant()
	}
}

// leaseOf grants a lease with so many keys at size 1.
func (s *site) leaseOf(keys int) int64 {
	lease := s.grant()
	if ask(s, s.AuthStatus, &pb.AuthStatusRequest{}).Enabled {
		// For other users, each Put checks all keys of the lease. etcd would time out.
		s = new(*s)
		s.login(root)
	}
	s.fill(fmt.Sprint("/leased/", lease), keys*s.size, 16, lease)
	return lease
}

func renewals(atOnce, keys int) prepare {
	return func(s *site) step {
		request := &pb.LeaseKeepAliveRequest{ID: s.leaseOf(keys)}
		stream, err := s.LeaseKeepAlive(s.ctx)
		s.check(err)
		return func(int) {
			for range atOnce {
				s.check(stream.Send(request))
			}
			for range atOnce {
				require.Positive(s, receive(s, stream.Recv).TTL)
			}
		}
	}
}

func timeToLive(keys bool) prepare {
	return func(s *site) step {
		return same((*site).LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: s.leaseOf(100), Keys: keys})(s)
	}
}

func attach(s *site) step {
	return same((*site).Put, &pb.PutRequest{Key: key(s.own(0), 0), Lease: s.leaseOf(100)})(s)
}

func revocation(keys int) prepare {
	return func(s *site) step {
		var leases []int64
		for range s.times {
			leases = append(leases, s.leaseOf(keys))
		}
		return func(i int) { ask(s, s.LeaseRevoke, &pb.LeaseRevokeRequest{ID: leases[i]}) }
	}
}

// watchers opens a stream with watchers of the call's own keys.
func (s *site) watchers(count int, request *pb.WatchCreateRequest) pb.Watch_WatchClient {
	stream, err := s.Watch(s.ctx)
	s.check(err)
	request.Key, request.RangeEnd = key(s.own(0), 0), end(s.own(0))
	for range count {
		s.create(stream, request)
	}
	return stream
}

func (s *site) create(stream pb.Watch_WatchClient, request *pb.WatchCreateRequest) int64 {
	s.check(stream.Send(harness.CreateRequest(request)))
	answer := receive(s, stream.Recv)
	require.True(s, answer.Created && !answer.Canceled, s.call)
	return answer.WatchId
}

func (s *site) await(stream pb.Watch_WatchClient, events int) {
	for events > 0 {
		events -= len(receive(s, stream.Recv).Events)
	}
}

func events(watchers, valueSize int, request *pb.WatchCreateRequest) prepare {
	return func(s *site) step {
		stream := s.watchers(watchers*s.size, request)
		put := &pb.PutRequest{Key: request.Key, Value: value(0, valueSize)}
		return func(int) {
			ask(s, s.Put, put)
			if request.Filters == nil {
				s.await(stream, watchers*s.size)
			}
		}
	}
}

func history(previous bool) prepare {
	return each(func(s *site, _ int) {
		stream, err := s.Watch(s.ctx)
		s.check(err)
		s.create(stream, &pb.WatchCreateRequest{Key: key(pods, 0), RangeEnd: end(pods), StartRevision: 1, PrevKv: previous})
		s.await(stream, 2000*s.size)
	})
}

// lock passes a lock on. Whoever has given it up asks for it again.
func lock(s *site) step {
	type turn struct {
		lease int64
		key   []byte
		err   error
	}
	locks, name, turns := v3lockpb.NewLockClient(s.conn), s.own(0), make(chan turn, 20*s.size)
	queue := func(lease int64) {
		held, err := locks.Lock(s.ctx, &v3lockpb.LockRequest{Name: []byte(name), Lease: lease})
		turns <- turn{lease, held.GetKey(), err}
	}
	for range cap(turns) {
		go queue(s.grant())
	}
	return func(int) {
		held := <-turns
		s.check(held.err)
		ask(s, locks.Unlock, &v3lockpb.UnlockRequest{Key: held.key})
		go queue(held.lease)
	}
}

func proclaim(s *site) step {
	election, name := v3electionpb.NewElectionClient(s.conn), []byte(s.own(0))
	won := ask(s, election.Campaign, &v3electionpb.CampaignRequest{Name: name, Lease: s.grant()})
	var observers []v3electionpb.Election_ObserveClient
	for range 10 * s.size {
		observer := ask(s, election.Observe, &v3electionpb.LeaderRequest{Name: name})
		receive(s, observer.Recv)
		observers = append(observers, observer)
	}
	return func(i int) {
		ask(s, election.Proclaim, &v3electionpb.ProclaimRequest{Leader: won.Leader, Value: value(i, 16)})
		for _, observer := range observers {
			receive(s, observer.Recv)
		}
	}
}
