package api

import (
	"context"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

var progressRequest = &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}

// progressStream has three watchers. Only the first sets progress_notify, and only the last gets events.
type progressStream struct {
	t      *testing.T
	ctx    context.Context
	stream pb.Watch_WatchClient
	writer pb.KVClient
	// notified holds the watch id of each notification that was not requested.
	notified []int64
}

func openProgressStream(t *testing.T, watched, written *Server) *progressStream {
	ctx, cancel := context.WithTimeout(t.Context(), 4*Deadline)
	t.Cleanup(cancel)
	stream, err := pb.NewWatchClient(watched.Dial(t)).Watch(ctx)
	require.NoError(t, err)
	s := &progressStream{t: t, ctx: ctx, stream: stream, writer: pb.NewKVClient(written.Dial(t))}
	for _, create := range []*pb.WatchCreateRequest{
		{WatchId: 1, Key: []byte("quiet"), ProgressNotify: true},
		{WatchId: 2, Key: []byte("quiet")},
		{WatchId: 3, Key: []byte("marker")},
	} {
		require.NoError(t, stream.Send(CreateRequest(create)))
		s.receiveUntil(func(response *pb.WatchResponse) bool { return response.Created })
	}
	return s
}

func (s *progressStream) receiveUntil(isLast func(*pb.WatchResponse) bool) {
	for {
		response, err := s.stream.Recv()
		require.NoError(s.t, err)
		if isLast(response) {
			return
		}
		s.notified = append(s.notified, response.WatchId)
	}
}

func (s *progressStream) requestProgress() {
	require.NoError(s.t, s.stream.Send(progressRequest))
	s.receiveUntil(func(response *pb.WatchResponse) bool { return response.WatchId == -1 })
}

// write changes a key that nobody watches, and receives what follows from that.
func (s *progressStream) write() {
	for _, key := range []string{"other", "marker"} {
		_, err := s.writer.Put(s.ctx, &pb.PutRequest{Key: []byte(key)})
		require.NoError(s.t, err)
	}
	s.receiveUntil(func(response *pb.WatchResponse) bool { return len(response.Events) > 0 })
}

func TestProgressRequestEnablesNotificationsOnEveryMember(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	members := StartCluster(t, []Kind{Etched, Etched, Etched}).Members
	for _, watched := range members {
		s := openProgressStream(t, watched, members[0])
		for range 5 {
			s.write()
		}
		require.Empty(t, s.notified, "before the first request")
		// On a busy machine, a write can come after the window has closed.
		Eventually(t, "three notifications", func() bool {
			s.requestProgress()
			s.write()
			return len(s.notified) >= 3
		})
		require.Equal(t, []int64{1}, slices.Compact(s.notified))
	}
}

func TestProgressRequestGetsOneResponseWithoutEagerProgress(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	server := Start(t, Etched, "--feature-gates=EagerWatchProgress=false")
	s := openProgressStream(t, server, server)
	for range 20 {
		s.requestProgress()
		s.write()
	}
	require.Empty(t, s.notified)
}

func TestProgressRequestDuringCatchUpIsAnsweredAfterEvents(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	const writes = 50
	conn := Start(t, Etched).Dial(t)
	ctx, cancel := context.WithTimeout(t.Context(), Deadline)
	defer cancel()
	for range writes {
		_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 60_000)})
		require.NoError(t, err)
	}
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	require.NoError(t, err)
	require.NoError(t, stream.Send(CreateRequest(&pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 2})))
	require.NoError(t, stream.Send(progressRequest))
	for events := 0; ; {
		response, err := stream.Recv()
		require.NoError(t, err)
		events += len(response.Events)
		if response.WatchId == -1 {
			require.Equal(t, writes, events)
			require.EqualValues(t, 1+writes, response.Header.Revision)
			return
		}
	}
}
