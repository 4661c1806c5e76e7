package api

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

//test:long
func TestAMillionWatchersWorkAndTakeWhatTheBudgetAssumes(t *testing.T) {
	NeedsEtched(t)
	const watchers = 1_000_000
	// What the server's budget assumes for a watcher, without its key and range end.
	const assumedBytes = 512
	key := func(n int) []byte { return fmt.Appendf(nil, "/registry/configmaps/default/%011d", n) }
	for _, shape := range []struct {
		streams  int
		rangeEnd string
	}{{1, ""}, {1000, ""}, {1000, "0"}} {
		t.Run(fmt.Sprint(shape), func(t *testing.T) {
			server := StartIn(t, Etched, nil)
			conn := server.Dial(t)
			request := func(n int) *pb.WatchCreateRequest {
				create := &pb.WatchCreateRequest{Key: key(n)}
				if shape.rangeEnd != "" {
					create.RangeEnd = append(key(n), shape.rangeEnd...)
				}
				return create
			}
			before := peakKiB(t, server)
			var stream pb.Watch_WatchClient
			const batch = 1000
			for first := 0; first < watchers; first += batch {
				if first%(watchers/shape.streams) == 0 {
					var err error
					stream, err = pb.NewWatchClient(conn).Watch(t.Context())
					require.NoError(t, err)
				}
				for n := range batch {
					require.NoError(t, stream.Send(CreateRequest(request(first+n))))
				}
				for range batch {
					response, err := stream.Recv()
					require.NoError(t, err)
					require.False(t, response.Canceled, response.CancelReason)
				}
			}
			each := (peakKiB(t, server)-before)<<10/watchers - len(request(0).Key) - len(request(0).RangeEnd)
			t.Logf("%d bytes per watcher, without its keys", each)

			_, err := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: key(watchers - 1)})
			require.NoError(t, err)
			response, err := stream.Recv()
			require.NoError(t, err)
			require.Len(t, response.Events, 1)
			require.InEpsilon(t, assumedBytes, each, 0.25)
		})
	}
}
