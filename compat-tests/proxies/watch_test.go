package proxies

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// metric is the value of a metric without labels.
func metric(t *testing.T, address, path, name string) int {
	t.Helper()
	return int(Sample(t, Page(t, "http://"+address+path), name))
}

func TestWatchersOfOneRangeShareAWatch(t *testing.T) {
	each(t, func(t *testing.T, kind Kind) {
		const watchers = 50
		server := Start(t, kind)
		proxy := before(t, server)
		client := connect(t, proxy.Address)
		hasFewWatches := func() bool {
			// etcd's proxy has two watches of its own.
			return metric(t, server.Client, "/metrics", "etcd_debugging_mvcc_watcher_total") <= 3
		}
		var channels []clientv3.WatchChan
		for range watchers {
			events := client.Watch(t.Context(), "k", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
			if answer := <-events; !answer.Created {
				t.Fatal(answer)
			}
			channels = append(channels, events)
			// etcd's proxy merges watches in the background, and never merges two that have five watchers each.
			if server.Real() {
				Eventually(t, "the proxy has merged the new watch", hasFewWatches)
			}
		}
		for number := range 3 {
			revision := put(t, client, fmt.Sprint("k", number), "v")
			for _, events := range channels {
				answer := <-events
				if len(answer.Events) != 1 || answer.Events[0].Kv.ModRevision != revision {
					t.Fatalf("%v at revision %d", answer, revision)
				}
			}
		}
		Eventually(t, "the server has few watches", hasFewWatches)
		// etcd does not count watchers that find together later.
		saved := metric(t, proxy.Address, "/proxy/metrics", "etcd_grpc_proxy_watchers_coalescing_total")
		if saved < watchers-3 && !server.Real() {
			t.Errorf("%d watches are saved", saved)
		}
	})
}

// Each watcher must see each event once and in order: those that begin at any revision while others write, those that read
// slowly, and all of them when the server restarts.
func TestNoEventIsLostOrDoubledThroughAProxy(t *testing.T) {
	t.Parallel()
	server := Start(t, Etched)
	proxy := before(t, server)
	const keys, writes, watchers = 3, 1000, 60
	writer := connect(t, server.Client)
	var revisions [keys][]int64
	var mu sync.Mutex
	last := func() int64 {
		mu.Lock()
		defer mu.Unlock()
		return revisions[0][len(revisions[0])-1]
	}
	write := func(key int) {
		mu.Lock()
		defer mu.Unlock()
		answer, err := writer.Put(soon(t), fmt.Sprint("k", key), string(make([]byte, rand.IntN(500))))
		if err != nil {
			t.Error(err)
			return
		}
		revisions[key] = append(revisions[key], answer.Header.Revision)
	}
	for len(revisions[0]) == 0 {
		write(rand.IntN(keys))
	}
	first := revisions[0][0]
	done, stuck := make(chan error, watchers), make(chan struct{})
	written := make(chan struct{})
	client := connect(t, proxy.Address)
	for number := range watchers {
		key := number % keys
		go func() {
			time.Sleep(time.Duration(rand.IntN(1500)) * time.Millisecond)
			start := first + rand.Int64N(last()-first+1)
			var seen []int64
			end, written := int64(0), written
			events := client.Watch(t.Context(), fmt.Sprint("k", key), clientv3.WithRev(start))
			for end == 0 || len(seen) == 0 || seen[len(seen)-1] < end {
				select {
				case <-stuck:
					done <- fmt.Errorf("watcher %d from %d waits for revision %d, and has %d events up to %v",
						number, start, end, len(seen), seen[max(0, len(seen)-1):])
					return
				case <-written:
					end, written = revisions[key][len(revisions[key])-1], nil
				case answer, more := <-events:
					if err := answer.Err(); err != nil || !more {
						done <- fmt.Errorf("watcher %d ended: %v", number, err)
						return
					}
					for _, event := range answer.Events {
						seen = append(seen, event.Kv.ModRevision)
					}
					if number%10 == 0 {
						time.Sleep(5 * time.Millisecond) // it reads slowly
					}
				}
			}
			mu.Lock()
			defer mu.Unlock()
			var expected []int64
			for _, revision := range revisions[key] {
				if revision >= start {
					expected = append(expected, revision)
				}
			}
			if fmt.Sprint(expected) != fmt.Sprint(seen) {
				done <- fmt.Errorf("watcher %d from %d:\nexpected %v\ngot      %v", number, start, expected, seen)
				return
			}
			done <- nil
		}()
	}
	for number := range writes {
		write(rand.IntN(keys))
		if number == writes/2 {
			server.Stop(t)
			server.Restart(t)
		}
	}
	// A late watcher can start at the last revision of key 0. It still needs an event to end with.
	for key := range keys {
		write(key)
	}
	close(written)
	time.AfterFunc(30*time.Second, func() { close(stuck) })
	for range watchers {
		if err := <-done; err != nil {
			t.Error(err)
		}
	}
}

// The others go on while a client does not read, and it gets everything when it does.
func TestAClientThatDoesNotReadGetsAllEventsLater(t *testing.T) {
	t.Parallel()
	const writes = 400
	server := Start(t, Etched)
	proxy := before(t, server)
	connection := DialAddress(t, proxy.Address)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	slow, err := pb.NewWatchClient(connection).Watch(ctx)
	if err != nil {
		t.Fatal(err)
	}
	create := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}}
	if err := slow.Send(create); err != nil {
		t.Fatal(err)
	}
	if answer, err := slow.Recv(); err != nil || !answer.Created {
		t.Fatal(answer, err)
	}
	writer := connect(t, server.Client)
	fast := connect(t, proxy.Address).Watch(ctx, "k")
	value := strings.Repeat("v", 64<<10)
	var expected []int64
	for range writes {
		expected = append(expected, put(t, writer, "k", value))
		if answer := <-fast; len(answer.Events) != 1 || answer.Events[0].Kv.ModRevision != expected[len(expected)-1] {
			t.Fatalf("the other client got %v", answer.Events)
		}
	}
	var seen []int64
	for len(seen) < writes {
		answer, err := slow.Recv()
		if err != nil {
			t.Fatal(err)
		}
		for _, event := range answer.Events {
			seen = append(seen, event.Kv.ModRevision)
		}
	}
	if !slices.Equal(seen, expected) {
		t.Errorf("expected %v\ngot      %v", expected, seen)
	}
}

// Not behind etcd's proxy: it chooses the numbers itself.
func TestTheNumberOfACancelledWatchIsFreeAtOnce(t *testing.T) {
	t.Parallel()
	for name, address := range map[string]string{
		"etcd":      Start(t, Etcd).Client,
		"the proxy": before(t, Start(t, Etched)).Address,
	} {
		stream, err := pb.NewWatchClient(DialAddress(t, address)).Watch(soon(t))
		if err != nil {
			t.Fatal(err)
		}
		create := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
			CreateRequest: &pb.WatchCreateRequest{Key: []byte("k"), WatchId: 5},
		}}
		cancel := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{
			CancelRequest: &pb.WatchCancelRequest{WatchId: 5},
		}}
		for _, request := range []*pb.WatchRequest{create, cancel, cancel, create} {
			if err := stream.Send(request); err != nil {
				t.Fatal(err)
			}
		}
		for _, want := range []string{"created", "canceled", "created", "event"} {
			if want == "event" {
				put(t, connect(t, address), "k", "v")
			}
			answer, err := stream.Recv()
			if err != nil {
				t.Fatalf("%s: %s: %v", name, want, err)
			}
			got := "event"
			if answer.Canceled {
				got = "canceled"
			} else if answer.Created {
				got = "created"
			}
			if got != want || answer.WatchId != 5 {
				t.Errorf("%s: %v instead of %s", name, answer, want)
			}
		}
	}
}
