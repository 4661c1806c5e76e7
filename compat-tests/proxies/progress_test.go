package proxies

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// A client that connects again continues behind the progress that it was told. So no event may come for a revision that the
// progress has, and no progress may be behind an event that came before.
func TestProgressIsTrueForEachWatcher(t *testing.T) {
	t.Parallel()
	const keys, writes, interval = 4, 1000, 200
	server := Start(t, Etched)
	proxy := before(t, server)
	writer := connect(t, server.Client)
	first := put(t, writer, "k0", "v")
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	stream, err := pb.NewWatchClient(DialAddress(t, proxy.Address)).Watch(ctx)
	if err != nil {
		t.Fatal(err)
	}
	create := func(number int, start int64) {
		request := &pb.WatchCreateRequest{
			Key: fmt.Append(nil, "k", number%keys), WatchId: int64(number + 1), StartRevision: start,
			Fragment: number%2 == 1, // these do not share
		}
		if err := stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}}); err != nil {
			t.Error(err)
		}
	}
	for number := range 2 * keys {
		create(number, first)
	}
	written := make(chan int64, 1)
	progress := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
	go func() {
		var last int64
		for number := range writes {
			answer, err := writer.Put(t.Context(), fmt.Sprint("k", number%keys), "v")
			if err != nil {
				t.Error(err)
				break
			}
			last = answer.Header.Revision
			if err := stream.Send(progress); err != nil {
				t.Error(err)
				break
			}
			if number%interval == interval-1 {
				create(2*keys+number/interval, first)
			}
		}
		written <- last
		if err := stream.Send(progress); err != nil {
			t.Error(err)
		}
	}()
	// The revision that each watcher has.
	reached, told, end := map[int64]int64{}, 0, int64(0)
	for end == 0 || lowest(reached) <= end-keys {
		answer, err := stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		select {
		case end = <-written:
		default:
		}
		revision := answer.Header.Revision
		switch {
		case answer.Created:
			reached[answer.WatchId] = 0
		case len(answer.Events) > 0:
			if one := answer.Events[0].Kv.ModRevision; one <= reached[answer.WatchId] {
				t.Fatalf("watcher %d got an event of revision %d after it had %d", answer.WatchId, one, reached[answer.WatchId])
			}
			reached[answer.WatchId] = answer.Events[len(answer.Events)-1].Kv.ModRevision
		default:
			told++
			for id := range reached {
				if id != answer.WatchId && answer.WatchId != -1 {
					continue
				}
				if revision < reached[id] {
					t.Fatalf("watcher %d was told of revision %d after it had %d", id, revision, reached[id])
				}
				reached[id] = revision
			}
		}
	}
	if told == 0 {
		t.Error("no progress was told")
	}
}

func lowest(revisions map[int64]int64) int64 {
	lowest := int64(1 << 62)
	for _, revision := range revisions {
		lowest = min(lowest, revision)
	}
	return lowest
}

// The proxy shares one watch among its clients. So it must not get the notifications that follow a progress request.
func TestAProgressRequestBringsNoNotificationsToOtherClientsOfTheProxy(t *testing.T) {
	t.Parallel()
	proxy := before(t, Start(t, Etched))
	requester := connect(t, proxy.Address)
	requested := createdWatch(t, requester, "k", clientv3.WithProgressNotify())
	silent := createdWatch(t, connect(t, proxy.Address), "k", clientv3.WithProgressNotify())
	putUntilShared(t, proxy, requester, "k", 1, requested, silent)
	for range 20 {
		require.NoError(t, requester.RequestProgress(soon(t)))
		progress := <-requested
		require.True(t, progress.IsProgressNotify())
		put(t, requester, "other", "v")
		put(t, requester, "k", "v")
		require.Len(t, (<-silent).Events, 1)
		require.Len(t, (<-requested).Events, 1)
	}
}

func TestACompactedWatchDoesNotBlockTheProgressOfOtherWatchersBehindTheProxy(t *testing.T) {
	t.Parallel()
	client := connect(t, before(t, Start(t, Etched)).Address)
	first := put(t, client, "k", "v")
	last := put(t, client, "k", "v")
	_, err := client.Compact(soon(t), last)
	require.NoError(t, err)
	// A watcher that accepts fragments is not shared, so both watchers use the same upstream stream.
	quiet := createdWatch(t, client, "quiet", clientv3.WithFragment())
	compacted := <-client.Watch(t.Context(), "k", clientv3.WithRev(first))
	require.Equal(t, last, compacted.CompactRevision)
	require.NoError(t, client.RequestProgress(soon(t)))
	select {
	case progress := <-quiet:
		require.True(t, progress.IsProgressNotify())
		require.Equal(t, last, progress.Header.Revision)
	case <-soon(t).Done():
		t.Fatal("the progress request got no response")
	}
}
