package harness

import (
	"context"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Grow adds a voter as kubeadm does: it adds a learner, starts it, and promotes it. The client is that of a voter.
func (c *Cluster) Grow(t testing.TB, member *Server, client pb.ClusterClient) (id uint64) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	// The list also shows a change whose response was lost.
	listed := func() *pb.Member {
		list, _ := client.MemberList(ctx, &pb.MemberListRequest{})
		for _, entry := range list.GetMembers() {
			if slices.Contains(entry.PeerURLs, member.PeerURL()) {
				return entry
			}
		}
		return nil
	}
	Within(t, time.Minute, "a new learner", func() bool {
		_, _ = client.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{member.PeerURL()}, IsLearner: true})
		id = listed().GetID()
		return id != 0
	})
	c.Members = append(c.Members, member)
	c.introduce([]*Server{member}, "existing")
	// It exits if it asks a member that has not applied the addition yet.
	Within(t, time.Minute, "the start of the learner", func() bool { return member.run() == nil })
	Within(t, time.Minute, "the promotion", func() bool {
		_, _ = client.MemberPromote(ctx, &pb.MemberPromoteRequest{ID: id})
		entry := listed()
		return entry != nil && !entry.IsLearner
	})
	return id
}

// SetPeer gives the member another peer address for its next starts.
func (s *Server) SetPeer(address string) {
	s.Peer = address
	s.flags = append(s.flags, "--listen-peer-urls", s.PeerURL(), "--initial-advertise-peer-urls", s.PeerURL())
}
