package clusters

// These tests use streams that nothing reopens, as Python's etcd3 and the clients of the JSON gateway do.

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"google.golang.org/grpc"

	. "etched.local/compat-tests/support/harness"
)

// streamContext limits a stream that lasts for a whole test.
func streamContext(t *testing.T, parent context.Context) context.Context {
	ctx, cancel := context.WithTimeout(parent, 2*time.Minute)
	t.Cleanup(cancel)
	return ctx
}

func rawWatch(t *testing.T, ctx context.Context, s services, key string) pb.Watch_WatchClient {
	t.Helper()
	stream, err := s.Watch(streamContext(t, ctx))
	require.NoError(t, err)
	require.NoError(t, stream.Send(CreateRequest(WatchKey(key))))
	created, err := stream.Recv()
	require.NoError(t, err)
	require.False(t, created.Canceled, created.CancelReason)
	return stream
}

func nextValues(t *testing.T, stream pb.Watch_WatchClient, count int) (values []string) {
	t.Helper()
	for len(values) < count {
		response, err := stream.Recv()
		require.NoError(t, err)
		require.False(t, response.Canceled, response.CancelReason)
		for _, event := range response.Events {
			values = append(values, string(event.Kv.Value))
		}
	}
	return values
}

// gatewayWatch decodes the next response of a watch at the JSON gateway.
type gatewayWatch func(response any) error

// gatewayWatches watches a key over HTTP and over a WebSocket.
func gatewayWatches(t *testing.T, s *Server, key string) []gatewayWatch {
	t.Helper()
	create := fmt.Sprintf(`{"create_request":{"key":%q}}`, base64.StdEncoding.EncodeToString([]byte(key)))
	request, err := http.NewRequestWithContext(streamContext(t, t.Context()), http.MethodPost, s.URL()+"/v3/watch", strings.NewReader(create))
	require.NoError(t, err)
	response, err := http.DefaultClient.Do(request)
	require.NoError(t, err)
	t.Cleanup(func() { response.Body.Close() })
	socket, _, err := websocket.DefaultDialer.Dial("ws://"+s.Client+"/v3/watch", nil)
	require.NoError(t, err)
	t.Cleanup(func() { socket.Close() })
	require.NoError(t, socket.SetReadDeadline(time.Now().Add(2*time.Minute)))
	require.NoError(t, socket.WriteMessage(websocket.TextMessage, []byte(create)))
	watches := []gatewayWatch{json.NewDecoder(response.Body).Decode, socket.ReadJSON}
	for _, next := range watches {
		var created struct{ Result struct{ Created bool } }
		require.NoError(t, next(&created))
		require.True(t, created.Result.Created)
	}
	return watches
}

func (next gatewayWatch) values(t *testing.T, count int) (values []string) {
	t.Helper()
	for len(values) < count {
		var response struct {
			Result struct {
				Events []struct{ Kv struct{ Value []byte } }
			}
		}
		require.NoError(t, next(&response))
		for _, event := range response.Result.Events {
			values = append(values, string(event.Kv.Value))
		}
	}
	return values
}

// withFollowerOfEachKind runs a test whose last member is etcd, and then etched with several network threads.
func withFollowerOfEachKind(t *testing.T, body func(t *testing.T, members []*Server, relays map[*Server]*PeerRelay)) {
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			NeedsEtched(t)
			cluster := PrepareCluster(t, []Kind{Etched, Etched, kind}, StableLeader, "--snapshot-catchup-entries=5")
			if kind == Etched {
				cluster.Members[2].SetEnv(OnCores(t, 64)...)
			}
			relays := cluster.Relay(t)
			cluster.Begin(t)
			lead(t, cluster.Members, cluster.Members[0])
			body(t, cluster.Members, relays)
		})
	}
}

// holdsReplacedDatabase reports whether a member still has a database open that a snapshot has replaced.
func holdsReplacedDatabase(t *testing.T, s *Server) bool {
	descriptors, err := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", s.Pid()))
	require.NoError(t, err)
	return slices.ContainsFunc(descriptors, func(descriptor string) bool {
		target, _ := os.Readlink(descriptor)
		return strings.Contains(target, "/snap/db") && strings.HasSuffix(target, "(deleted)")
	})
}

func TestStreamsAndPendingLocksSurviveSnapshotInstall(t *testing.T) {
	t.Parallel()
	withFollowerOfEachKind(t, func(t *testing.T, members []*Server, relays map[*Server]*PeerRelay) {
		follower, writer := members[2], client(t, members[0])
		var queues []*lockQueue
		var acquisitions []<-chan error
		for _, name := range []string{"released-lock", "lock", "election"} {
			q := newLockQueue(t, members[0], name)
			acquired, _ := q.call(follower, q.waiter)
			Eventually(t, "a waiting call", func() bool { return q.version() > 0 })
			queues, acquisitions = append(queues, q), append(acquisitions, acquired)
		}
		// The calls must have learned that their keys exist, because a pending proposal would fail.
		sameHash(t, members)
		// Further connections make the member start further network threads.
		var watches []pb.Watch_WatchClient
		for range 12 {
			watches = append(watches, rawWatch(t, t.Context(), dialServices(t, follower), "config"))
		}
		gateway := gatewayWatches(t, follower, "config")
		renewals, err := dialServices(t, follower).LeaseKeepAlive(streamContext(t, t.Context()))
		require.NoError(t, err)
		renew := func() {
			require.NoError(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: int64(queues[1].waiter)}))
			renewed, err := renewals.Recv()
			require.NoError(t, err)
			require.EqualValues(t, 600, renewed.TTL)
		}
		renew()
		leaders, err := electionpb.NewElectionClient(follower.Dial(t)).Observe(streamContext(t, t.Context()), &electionpb.LeaderRequest{Name: []byte("election")})
		require.NoError(t, err)
		leaderLease := func() int64 {
			leader, err := leaders.Recv()
			require.NoError(t, err)
			return leader.Kv.Lease
		}
		require.EqualValues(t, queues[2].holder, leaderLease())

		reconnect := partition(t, relays, follower, id(t, follower))
		put(t, writer, "config", "first")
		put(t, writer, "config", "second")
		queues[0].release()
		rejoinBySnapshot(t, t.Context(), members, reconnect)
		put(t, writer, "config", "third")

		expected := []string{"first", "second", "third"}
		for _, watch := range watches {
			require.Equal(t, expected, nextValues(t, watch, 3))
		}
		for _, watch := range gateway {
			require.Equal(t, expected, watch.values(t, 3))
		}
		renew()
		require.NoError(t, <-acquisitions[0])
		if follower.Kind == Etched {
			Within(t, time.Minute, "the release of the old database", func() bool { return !holdsReplacedDatabase(t, follower) })
		}
		for i, q := range queues[1:] {
			require.Empty(t, acquisitions[1+i], "a call ends before its turn")
			q.release()
			require.NoError(t, <-acquisitions[1+i])
		}
		require.EqualValues(t, queues[2].waiter, leaderLease())
	})
}

func TestWatchIsCanceledIfSnapshotCompactedItsEvents(t *testing.T) {
	t.Parallel()
	withFollowerOfEachKind(t, func(t *testing.T, members []*Server, relays map[*Server]*PeerRelay) {
		first := dialServices(t, members[0])
		watch := rawWatch(t, t.Context(), dialServices(t, members[2]), "config")
		reconnect := partition(t, relays, members[2], id(t, members[2]))
		var revision int64
		for range 3 {
			revision = mustCall(t, soon(t), first.Put, &pb.PutRequest{Key: []byte("config")}).Header.Revision
		}
		mustCall(t, soon(t), first.Compact, &pb.CompactionRequest{Revision: revision, Physical: true})
		rejoinBySnapshot(t, t.Context(), members, reconnect)
		response, err := watch.Recv()
		require.NoError(t, err)
		require.True(t, response.Canceled)
		require.Equal(t, revision, response.CompactRevision)
		require.Empty(t, response.Events)
	})
}

func TestSlowSnapshotDownloadSurvivesSnapshotInstall(t *testing.T) {
	t.Parallel()
	withFollowerOfEachKind(t, func(t *testing.T, members []*Server, relays map[*Server]*PeerRelay) {
		follower := members[2]
		value := make([]byte, 1<<20)
		for number := range 4 {
			_, _ = rand.Read(value)
			put(t, client(t, follower), fmt.Sprint("large", number), string(value))
		}
		// A fixed window keeps the client from buffering the whole download.
		connection := follower.Dial(t, grpc.WithInitialWindowSize(1<<16), grpc.WithInitialConnWindowSize(1<<16))
		download, err := pb.NewMaintenanceClient(connection).Snapshot(streamContext(t, t.Context()), &pb.SnapshotRequest{})
		require.NoError(t, err)
		part, err := download.Recv()
		require.NoError(t, err)

		rejoinBySnapshot(t, t.Context(), members, partition(t, relays, follower, id(t, follower)))
		if follower.Kind == Etched {
			require.True(t, holdsReplacedDatabase(t, follower))
		}
		var file bytes.Buffer
		for ; err == nil; part, err = download.Recv() {
			file.Write(part.Blob)
		}
		require.ErrorIs(t, err, io.EOF)
		sum := sha256.Sum256(file.Next(file.Len() - sha256.Size))
		require.Equal(t, sum[:], file.Bytes())
		Within(t, time.Minute, "the release of the old database", func() bool { return !holdsReplacedDatabase(t, follower) })
	})
}
