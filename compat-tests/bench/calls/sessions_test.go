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
	{"200 leases", withLeases, []call{
		{"LeaseLeases", 100, linear, repeatRequest((*fixture).LeaseLeases, &pb.LeaseLeasesRequest{})},
		{"LeaseGrant", 100, constant, simpleStep(func(f *fixture, _ int) { f.grant() })},
		{"LeaseKeepAlive", 300, constant, renewals(1, 0)},
		{"LeaseTimeToLive", 300, constant, timeToLive(false)},
		{"LeaseTimeToLive, 100 keys", 200, linear, timeToLive(true)},
		{"Put to a lease with 100 keys", 100, constant, attach},
		{"LeaseRevoke, no keys", 100, constant, revocation(0)},
		{"LeaseRevoke, 100 keys", 20, linear, revocation(100)},
	}},
	{"watches", singleMember, []call{
		{"create and cancel beside 100", 200, constant, func(f *fixture) step {
			stream := f.watchers(100*f.size, &pb.WatchCreateRequest{})
			return func(i int) {
				id := f.create(stream, &pb.WatchCreateRequest{Key: key(pods, i), RangeEnd: prefixEnd(pods)})
				f.check(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}}))
				require.True(f, receive(f, stream.Recv).Canceled)
			}
		}},
		{"progress of 100", 300, linear, func(f *fixture) step {
			stream := f.watchers(100*f.size, &pb.WatchCreateRequest{})
			return func(int) {
				f.check(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}))
				receive(f, stream.Recv)
			}
		}},
		{"event for 20", 50, linear, events(20, 256, &pb.WatchCreateRequest{})},
		{"event for 20, prev_kv", 50, linear, events(20, 256, &pb.WatchCreateRequest{PrevKv: true})},
		{"event for 20, filtered", 50, linear,
			events(20, 256, &pb.WatchCreateRequest{Filters: []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}})},
		{"event of 1 MB for 1, prev_kv, fragment", 10, linear, events(1, 1e6, &pb.WatchCreateRequest{PrevKv: true, Fragment: true})},
	}},
	{"concurrency", singleMember, []call{
		{"Campaign and Resign", 50, constant, func(f *fixture) step {
			election, lease := v3electionpb.NewElectionClient(f.conn), f.grant()
			return func(int) {
				campaign := mustCall(f, election.Campaign, &v3electionpb.CampaignRequest{Name: []byte(f.callPrefix(0)), Lease: lease})
				mustCall(f, election.Resign, &v3electionpb.ResignRequest{Leader: campaign.Leader})
			}
		}},
		{"Leader of 20", 200, linear, func(f *fixture) step {
			election := v3electionpb.NewElectionClient(f.conn)
			f.fill(f.callPrefix(0), 20*f.size, 16, 0)
			return func(int) { mustCall(f, election.Leader, &v3electionpb.LeaderRequest{Name: []byte(f.callPrefix(0))}) }
		}},
		{"Proclaim, 10 Observe", 50, linear, proclaim},
	}},
	// New servers, because the locks of etcd can hang after a hundred observers have left at once.
	{"locks", singleMember, []call{{"Lock and Unlock, 20 wait", 100, linear, lock}}},
}

func withLeases(f *fixture) {
	f.start(1)
	for range 200 * f.size {
		f.grant()
	}
}

// leaseOf grants a lease with so many keys at size 1.
func (f *fixture) leaseOf(keys int) int64 {
	lease := f.grant()
	if mustCall(f, f.AuthStatus, &pb.AuthStatusRequest{}).Enabled {
		// For other users, each Put checks all keys of the lease. etcd would time out.
		f = new(*f)
		f.login(root)
	}
	f.fill(fmt.Sprint("/leased/", lease), keys*f.size, 16, lease)
	return lease
}

func renewals(concurrency, keys int) prepare {
	return func(f *fixture) step {
		request := &pb.LeaseKeepAliveRequest{ID: f.leaseOf(keys)}
		stream, err := f.LeaseKeepAlive(f.ctx)
		f.check(err)
		return func(int) {
			for range concurrency {
				f.check(stream.Send(request))
			}
			for range concurrency {
				require.Positive(f, receive(f, stream.Recv).TTL)
			}
		}
	}
}

func timeToLive(keys bool) prepare {
	return func(f *fixture) step {
		return repeatRequest((*fixture).LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: f.leaseOf(100), Keys: keys})(f)
	}
}

func attach(f *fixture) step {
	return repeatRequest((*fixture).Put, &pb.PutRequest{Key: key(f.callPrefix(0), 0), Lease: f.leaseOf(100)})(f)
}

func revocation(keys int) prepare {
	return func(f *fixture) step {
		var leases []int64
		for range f.repetitions {
			leases = append(leases, f.leaseOf(keys))
		}
		return func(i int) { mustCall(f, f.LeaseRevoke, &pb.LeaseRevokeRequest{ID: leases[i]}) }
	}
}

// watchers opens a stream with watchers of the call's own keys.
func (f *fixture) watchers(count int, request *pb.WatchCreateRequest) pb.Watch_WatchClient {
	stream, err := f.Watch(f.ctx)
	f.check(err)
	request.Key, request.RangeEnd = key(f.callPrefix(0), 0), prefixEnd(f.callPrefix(0))
	for range count {
		f.create(stream, request)
	}
	return stream
}

func (f *fixture) create(stream pb.Watch_WatchClient, request *pb.WatchCreateRequest) int64 {
	f.check(stream.Send(harness.CreateRequest(request)))
	response := receive(f, stream.Recv)
	require.True(f, response.Created && !response.Canceled, f.call)
	return response.WatchId
}

func (f *fixture) await(stream pb.Watch_WatchClient, events int) {
	for events > 0 {
		events -= len(receive(f, stream.Recv).Events)
	}
}

func events(watchers, valueSize int, request *pb.WatchCreateRequest) prepare {
	return func(f *fixture) step {
		stream := f.watchers(watchers*f.size, request)
		put := &pb.PutRequest{Key: request.Key, Value: value(0, valueSize)}
		return func(int) {
			mustCall(f, f.Put, put)
			if request.Filters == nil {
				f.await(stream, watchers*f.size)
			}
		}
	}
}

func history(prevKV bool) prepare {
	return simpleStep(func(f *fixture, _ int) {
		stream, err := f.Watch(f.ctx)
		f.check(err)
		f.create(stream, &pb.WatchCreateRequest{Key: key(pods, 0), RangeEnd: prefixEnd(pods), StartRevision: 1, PrevKv: prevKV})
		f.await(stream, 2000*f.size)
	})
}

// lock passes a lock on. Whoever has given it up asks for it again.
func lock(f *fixture) step {
	type turn struct {
		lease int64
		key   []byte
		err   error
	}
	locks, name, turns := v3lockpb.NewLockClient(f.conn), f.callPrefix(0), make(chan turn, 20*f.size)
	queue := func(lease int64) {
		held, err := locks.Lock(f.ctx, &v3lockpb.LockRequest{Name: []byte(name), Lease: lease})
		turns <- turn{lease, held.GetKey(), err}
	}
	for range cap(turns) {
		go queue(f.grant())
	}
	return func(int) {
		held := <-turns
		f.check(held.err)
		mustCall(f, locks.Unlock, &v3lockpb.UnlockRequest{Key: held.key})
		go queue(held.lease)
	}
}

func proclaim(f *fixture) step {
	election, name := v3electionpb.NewElectionClient(f.conn), []byte(f.callPrefix(0))
	campaign := mustCall(f, election.Campaign, &v3electionpb.CampaignRequest{Name: name, Lease: f.grant()})
	var observers []v3electionpb.Election_ObserveClient
	for range 10 * f.size {
		observer := mustCall(f, election.Observe, &v3electionpb.LeaderRequest{Name: name})
		receive(f, observer.Recv)
		observers = append(observers, observer)
	}
	return func(i int) {
		mustCall(f, election.Proclaim, &v3electionpb.ProclaimRequest{Leader: campaign.Leader, Value: value(i, 16)})
		for _, observer := range observers {
			receive(f, observer.Recv)
		}
	}
}
