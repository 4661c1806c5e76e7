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
		{"LeaseKeepAlive, 20 at once", 20, linear, func(s *site) step { return renewals(20*s.size, 0)(s) }},
		{"LeaseTimeToLive, 100 keys", 100, linear, timeToLive(true)},
	}},
	// These write so little that the cost at rest during the wait for a commit would hide theirs.
	{"3 members", func(s *site) { atFollower(s); s.commitDelay = 0 }, []call{
		{"MemberList", 200, constant, same((*site).MemberList, &pb.MemberListRequest{Linearizable: true})},
		{"Downgrade, validate", 100, constant, same((*site).Downgrade, &pb.DowngradeRequest{Version: "3.6"})},
		{"MemberAdd, MemberUpdate, MemberRemove", 5, constant, func(s *site) step {
			s.connectTo(true)
			return func(int) {
				id := s.addLearner("http://" + harness.FreePort(s))
				ask(s, s.MemberUpdate, &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{"http://" + harness.FreePort(s)}})
				ask(s, s.MemberRemove, &pb.MemberRemoveRequest{ID: id})
			}
		}},
		{"MoveLeader", 10, constant, each(func(s *site, _ int) {
			follower := s.connectTo(false)
			s.connectTo(true)
			ask(s, s.MoveLeader, &pb.MoveLeaderRequest{TargetID: follower})
		})},
		{"MemberPromote", 1, constant, func(s *site) step {
			learner := s.cluster.Prepare(s, s.kind)
			id := s.addLearner(learner.PeerURL())
			s.cluster.Join(s, learner)
			s.connectTo(true)
			return same((*site).MemberPromote, &pb.MemberPromoteRequest{ID: id})(s)
		}},
	}},
}

func atFollower(s *site) {
	s.start(3, "--strict-reconfig-check=false")
	s.connectTo(false)
}

// connectTo connects to the leader or to a follower, and returns its id.
func (s *site) connectTo(leader bool) uint64 {
	for _, member := range s.cluster.Members {
		s.connect(member)
		if status := ask(s, s.Status, &pb.StatusRequest{}); (status.Leader == status.Header.MemberId) == leader {
			return status.Header.MemberId
		}
	}
	s.Fatal("there is no leader")
	return 0
}

func (s *site) addLearner(url string) uint64 {
	return ask(s, s.MemberAdd, &pb.MemberAddRequest{PeerURLs: []string{url}, IsLearner: true}).Member.ID
}
