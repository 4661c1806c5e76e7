//go:build load

package calls

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

var clusterGroups = []group{
	{"follower", atFollower, []call{
		{"Range", 200, constant, get},
		{"Put of 1 kB", 300, linear, put(1000, &pb.PutRequest{})},
		{"Put of 100 kB", 20, linear, put(100_000, &pb.PutRequest{})},
		{"LeaseKeepAlive", 200, constant, renewals(1, 0)},
		{"LeaseKeepAlive, 20 at once", 20, linear, func(f *fixture) step { return renewals(20*f.size, 0)(f) }},
		{"LeaseTimeToLive, 100 keys", 100, linear, timeToLive(true)},
	}},
	// These write so little that the cost at rest during the wait for a commit would hide theirs.
	{"3 members", func(f *fixture) { atFollower(f); f.commitDelay = 0 }, []call{
		{"MemberList", 200, constant, repeatRequest((*fixture).MemberList, &pb.MemberListRequest{Linearizable: true})},
		{"Downgrade, validate", 100, constant, repeatRequest((*fixture).Downgrade, &pb.DowngradeRequest{Version: "3.6"})},
		{"MemberAdd, MemberUpdate, MemberRemove", 5, constant, func(f *fixture) step {
			f.connectTo(true)
			return func(int) {
				id := f.addLearner("http://" + harness.FreePort(f))
				mustCall(f, f.MemberUpdate, &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{"http://" + harness.FreePort(f)}})
				mustCall(f, f.MemberRemove, &pb.MemberRemoveRequest{ID: id})
			}
		}},
		{"MoveLeader", 10, constant, simpleStep(func(f *fixture, _ int) {
			follower := f.connectTo(false)
			f.connectTo(true)
			mustCall(f, f.MoveLeader, &pb.MoveLeaderRequest{TargetID: follower})
		})},
		{"MemberPromote", 1, constant, func(f *fixture) step {
			learner := f.cluster.Prepare(f, f.kind)
			id := f.addLearner(learner.PeerURL())
			f.cluster.Join(f, learner)
			f.connectTo(true)
			return repeatRequest((*fixture).MemberPromote, &pb.MemberPromoteRequest{ID: id})(f)
		}},
	}},
}

func atFollower(f *fixture) {
	f.start(3, "--strict-reconfig-check=false")
	f.connectTo(false)
}

// connectTo connects to the leader or to a follower, and returns its id.
func (f *fixture) connectTo(leader bool) uint64 {
	for _, member := range f.cluster.Members {
		f.connect(member)
		if status := mustCall(f, f.Status, &pb.StatusRequest{}); (status.Leader == status.Header.MemberId) == leader {
			return status.Header.MemberId
		}
	}
	f.Fatal("there is no leader")
	return 0
}

func (f *fixture) addLearner(url string) uint64 {
	return mustCall(f, f.MemberAdd, &pb.MemberAddRequest{PeerURLs: []string{url}, IsLearner: true}).Member.ID
}
