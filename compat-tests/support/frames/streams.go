package frames

import (
	"crypto/rand"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"

	"etched.local/compat-tests/support/harness"
)

const (
	watchPath     = "/etcdserverpb.Watch/Watch"
	keepAlivePath = "/etcdserverpb.Lease/LeaseKeepAlive"
)

// Note receives the description of the frames of one step.
type Note func(step, frames string)

// Streams takes each kind of stream through its life, on an empty server.
func Streams(t testing.TB, address string, gzip bool, note Note) {
	c := Dial(t, address)
	c.Gzip = gzip
	c.succeed("/etcdserverpb.Lease/LeaseGrant", &pb.LeaseGrantRequest{ID: 7, TTL: 600})
	c.watch(note)
	c.keepAlive(note)
	c.observe(note)
	for i := range 30 {
		c.put(fmt.Sprint("many/", i), 6000)
	}
	note("large range", c.Call("/etcdserverpb.KV/Range", harness.AllKeys()))
	note("range stream", c.Call("/etcdserverpb.KV/RangeStream", harness.AllKeys()))
	note("snapshot", c.Call("/etcdserverpb.Maintenance/Snapshot", &pb.SnapshotRequest{}))
}

func (c *Conn) watch(note Note) {
	s := c.Open(watchPath)
	note("watch without a request", s.afterAnotherCall())
	const watchers = 40
	note("watchers created", s.Send(harness.CreateRequest(harness.WatchKey("a")), watchers).Messages(watchers))
	for _, size := range []int{10, 5000, 16000, 20000} {
		c.put("a", size)
		note(fmt.Sprintf("events of %d bytes", size), s.Messages(watchers))
	}
	note("watch with an invalid request", s.SendInvalid(false).Reset())
	history := harness.CreateRequest(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 2})
	note("watch from an old revision", c.Open(watchPath).SendLast(history).Messages(2))
}

func (c *Conn) keepAlive(note Note) {
	s := c.Open(keepAlivePath)
	note("keep-alive without a request", s.afterAnotherCall())
	note("renewals", s.Send(&pb.LeaseKeepAliveRequest{ID: 7}, 400).Messages(400))
	note("end of renewals", s.HalfClose().End())
	note("keep-alive that ends without a request", c.Open(keepAlivePath).HalfClose().End())
}

func (c *Conn) observe(note Note) {
	s := c.Open("/v3electionpb.Election/Observe").SendLast(&electionpb.LeaderRequest{Name: []byte("e")})
	note("observe without a leader", s.afterAnotherCall())
	c.succeed("/v3electionpb.Election/Campaign", &electionpb.CampaignRequest{Name: []byte("e"), Lease: 7})
	note("first leader", s.Messages(1))
}

// NarrowWindow checks that a connection window that many streams wait for cuts at most one message at a time, and that the
// next message starts a frame.
func NarrowWindow(t testing.TB, address string) {
	const watchers, events = 5, 3
	c := DialNarrow(t, address, 10_000)
	var streams []*Stream
	for range 30 {
		s := c.Open(watchPath).Send(harness.CreateRequest(harness.WatchKey("narrow")), watchers)
		s.Messages(watchers)
		streams = append(streams, s)
	}
	writer := Dial(t, address)
	for range events {
		writer.put("narrow", 1000)
		for _, s := range streams {
			require.Equal(t, "message", s.Messages(watchers))
		}
	}
	cuts := 0
	for _, s := range streams {
		cuts += s.Cuts
	}
	require.Positive(t, cuts)
	require.LessOrEqual(t, cuts, c.Grants)
}

// afterAnotherCall describes what has arrived once a later write on the same connection has succeeded.
func (s *Stream) afterAnotherCall() string {
	s.conn.put("other", 1)
	return s.Messages(0)
}

func (c *Conn) put(key string, size int) {
	value := make([]byte, size)
	_, _ = rand.Read(value)
	c.succeed("/etcdserverpb.KV/Put", &pb.PutRequest{Key: []byte(key), Value: value})
}
