package api

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"etched.local/compat-tests/support/collector"
	. "etched.local/compat-tests/support/harness"
)

// stages are spans that etcd does not have: where the time of a proposal went.
var stages = []string{"queue", "log write", "fdatasync", "quorum", "apply"}

// traced starts a server that sends its spans to a collector.
func traced(t *testing.T, kind Kind, to string, samples int) *Server {
	return Start(t, kind, "--enable-distributed-tracing", "--distributed-tracing-address="+to,
		"--distributed-tracing-service-name=store", "--distributed-tracing-instance-id=i1", fmt.Sprint("--distributed-tracing-sampling-rate=", samples))
}

const someTrace = "4bf92f3577b34da6a3ce929d0e0e4736"

// caller is the context of a client whose span has this number.
func caller(ctx context.Context, number int, sampled bool) (string, context.Context) {
	span, flags := fmt.Sprintf("%016x", number), "00"
	if sampled {
		flags = "01"
	}
	return span, metadata.AppendToOutgoingContext(ctx, "traceparent", "00-"+someTrace+"-"+span+"-"+flags)
}

type tracedCall struct {
	name string
	call func(context.Context, grpc.ClientConnInterface)
}

func op(request any) *pb.RequestOp {
	switch request := request.(type) {
	case *pb.PutRequest:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: request}}
	case *pb.RangeRequest:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: request}}
	case *pb.DeleteRangeRequest:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: request}}
	default:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{}}}
	}
}

// tracedCalls are requests of every kind that has spans of its own, and of some that do not. Whether they succeed does not
// matter here.
func tracedCalls() []tracedCall {
	var calls []tracedCall
	add := func(name string, call func(context.Context, grpc.ClientConnInterface)) {
		calls = append(calls, tracedCall{name, call})
	}
	kv := func(name string, request any) {
		add(name, func(ctx context.Context, conn grpc.ClientConnInterface) {
			client := pb.NewKVClient(conn)
			switch request := request.(type) {
			case *pb.PutRequest:
				_, _ = client.Put(ctx, request)
			case *pb.RangeRequest:
				_, _ = client.Range(ctx, request)
			case *pb.DeleteRangeRequest:
				_, _ = client.DeleteRange(ctx, request)
			case *pb.TxnRequest:
				_, _ = client.Txn(ctx, request)
			case *pb.CompactionRequest:
				_, _ = client.Compact(ctx, request)
			}
		})
	}
	key, other := []byte("a"), []byte("b")
	kv("a put", &pb.PutRequest{Key: key, Value: []byte("v")})
	kv("a put without a key", &pb.PutRequest{})
	kv("a put with a lease that is not there", &pb.PutRequest{Key: key, Lease: 7})
	kv("a put that is too large", &pb.PutRequest{Key: key, Value: make([]byte, 1572864)})
	kv("a range", &pb.RangeRequest{Key: key, RangeEnd: other, Limit: 3, KeysOnly: true})
	kv("a count", &pb.RangeRequest{Key: key, CountOnly: true, Serializable: true})
	kv("a range of the future", &pb.RangeRequest{Key: key, Revision: 100})
	kv("a deletion", &pb.DeleteRangeRequest{Key: key, RangeEnd: other})
	put, get, del := op(&pb.PutRequest{Key: other, Value: key}), op(&pb.RangeRequest{Key: other}), op(&pb.DeleteRangeRequest{Key: key})
	kv("a txn", &pb.TxnRequest{Compare: []*pb.Compare{{Key: key}}, Success: []*pb.RequestOp{put}, Failure: []*pb.RequestOp{get, get}})
	kv("a txn that reads", &pb.TxnRequest{Success: []*pb.RequestOp{get}})
	kv("a txn that deletes", &pb.TxnRequest{Success: []*pb.RequestOp{del}})
	kv("a txn in a txn", &pb.TxnRequest{Success: []*pb.RequestOp{op(nil), put}})
	kv("an empty txn", &pb.TxnRequest{})
	kv("a compaction", &pb.CompactionRequest{Revision: 2, Physical: true})
	kv("a compaction of the future", &pb.CompactionRequest{Revision: 2000})
	lease := func(name string, call func(context.Context, pb.LeaseClient)) {
		add(name, func(ctx context.Context, conn grpc.ClientConnInterface) { call(ctx, pb.NewLeaseClient(conn)) })
	}
	lease("a lease", func(ctx context.Context, client pb.LeaseClient) {
		_, _ = client.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 9, TTL: 100})
	})
	lease("renewals", func(ctx context.Context, client pb.LeaseClient) {
		stream, _ := client.LeaseKeepAlive(ctx)
		for _, id := range []int64{9, 10} {
			_ = stream.Send(&pb.LeaseKeepAliveRequest{ID: id})
			_, _ = stream.Recv()
		}
		_ = stream.CloseSend()
		_, _ = stream.Recv()
	})
	lease("the time of a lease", func(ctx context.Context, client pb.LeaseClient) {
		_, _ = client.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: 9})
	})
	lease("the end of a lease", func(ctx context.Context, client pb.LeaseClient) {
		_, _ = client.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: 9})
	})
	add("members", func(ctx context.Context, conn grpc.ClientConnInterface) {
		_, _ = pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{})
	})
	add("a user", func(ctx context.Context, conn grpc.ClientConnInterface) {
		_, _ = pb.NewAuthClient(conn).RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: "r"})
	})
	add("a lock", func(ctx context.Context, conn grpc.ClientConnInterface) {
		_, _ = v3lockpb.NewLockClient(conn).Lock(ctx, &v3lockpb.LockRequest{Name: []byte("l")})
	})
	add("a streamed range", func(ctx context.Context, conn grpc.ClientConnInterface) {
		stream, err := pb.NewKVClient(conn).RangeStream(ctx, &pb.RangeRequest{Key: key, RangeEnd: other})
		for err == nil {
			_, err = stream.Recv()
		}
	})
	add("watches", func(ctx context.Context, conn grpc.ClientConnInterface) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		stream, _ := pb.NewWatchClient(conn).Watch(ctx)
		cancelFirst := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: 0}}}
		for _, request := range []*pb.WatchRequest{
			CreateRequest(&pb.WatchCreateRequest{RangeEnd: []byte{0}, ProgressNotify: true}), // all keys
			CreateRequest(&pb.WatchCreateRequest{Key: other, RangeEnd: key}),                 // an empty range
			CreateRequest(&pb.WatchCreateRequest{Key: other, StartRevision: 3, PrevKv: true, Fragment: true}),
			cancelFirst,
		} {
			_ = stream.Send(request)
			_, _ = stream.Recv()
		}
	})
	add("an unknown method", func(ctx context.Context, conn grpc.ClientConnInterface) {
		_ = conn.Invoke(ctx, "/etcdserverpb.KV/Nope", &pb.PutRequest{}, &pb.PutResponse{})
	})
	return calls
}

// picked are ids that a server picks, and the transaction by which it takes a lock.
var picked = regexp.MustCompile(`\d{15,}|l/[0-9a-f]+|compare_len=1 failure_len=\d (.*l/.*) success_len=\d`)

func TestARequestHasTheSpansThatItHasInEtcd(t *testing.T) {
	calls := tracedCalls()
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		spans := collector.Start(t)
		server := traced(t, kind, spans.Address, 0)
		conn, parents := server.Dial(t), map[string]string{}
		for number, call := range calls {
			span, ctx := caller(t.Context(), number+1, true)
			parents[call.name] = span
			call.call(ctx, conn)
		}
		roots := func(all []collector.Span) int {
			return len(slices.DeleteFunc(slices.Clone(all), func(span collector.Span) bool { return !strings.HasPrefix(span.Parent, "00000000") }))
		}
		// Only the unknown method has none. Watches end when their client has gone, a moment later.
		all := spans.Await(t, "a span of each call", func(all []collector.Span) bool {
			return roots(all) == len(calls)-1 && len(collector.Named(all, "watch")) == 2
		})
		if kind == Etched {
			eachEndsWithinItsParent(t, all)
		}
		all = slices.DeleteFunc(all, func(span collector.Span) bool { return slices.Contains(stages, span.Name) })
		said := strings.Builder{}
		for _, call := range calls {
			fmt.Fprintf(&said, "%s\n%s", call.name, collector.Tree(all, parents[call.name]))
		}
		fmt.Fprintln(&said, all[0].Resource, all[0].Scope, all[0].Trace)
		_, port, _ := net.SplitHostPort(server.Client)
		return picked.ReplaceAllString(strings.ReplaceAll(said.String(), "server.port="+port, "server.port=<port>"), "<picked>")
	})
	if etcd != etched {
		theirs, ours := strings.Split(etcd, "\n"), strings.Split(etched, "\n")
		for number := range max(len(theirs), len(ours)) {
			if number >= len(theirs) || number >= len(ours) || theirs[number] != ours[number] {
				t.Fatalf("DIFFERENCE at line %d\netcd\n%s\netched\n%s", number+1, etcd, etched)
			}
		}
	}
}

func eachEndsWithinItsParent(t *testing.T, all []collector.Span) {
	ends := map[string]time.Time{}
	for _, span := range all {
		ends[span.ID] = span.End
	}
	for _, span := range all {
		if end, ok := ends[span.Parent]; ok && span.End.After(end) {
			t.Errorf("%s ends %v after its parent", span.Name, span.End.Sub(end))
		}
	}
}

// halfRead is a connection that notes when its client has read some of a large answer.
type halfRead struct {
	net.Conn
	bytes int
	at    *atomic.Int64
}

func (c *halfRead) Read(into []byte) (int, error) {
	count, err := c.Conn.Read(into)
	if c.bytes += count; c.bytes > 100_000 {
		c.at.CompareAndSwap(0, time.Now().UnixNano())
	}
	return count, err
}

func TestTheSpanOfALargeRangeLastsUntilAllIsRead(t *testing.T) {
	t.Parallel()
	spans, at := collector.Start(t), atomic.Int64{}
	conn := traced(t, Etched, spans.Address, 1000000).Dial(t, grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
		return &halfRead{Conn: conn, at: &at}, err
	}))
	client := pb.NewKVClient(conn)
	for number := range 8 {
		if _, err := client.Put(t.Context(), &pb.PutRequest{Key: fmt.Append(nil, "a", number), Value: make([]byte, 1<<20)}); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := client.Range(t.Context(), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("b")}); err != nil {
		t.Fatal(err)
	}
	all := spans.Await(t, "the range", func(all []collector.Span) bool { return len(collector.Named(all, "range")) > 0 })
	if read := time.Unix(0, at.Load()); collector.Named(all, "range")[0].End.Before(read) {
		t.Errorf("it ended before the client had read 100 kB")
	}
}

func TestTheSpanOfAPutSaysThatItsTokenIsInvalid(t *testing.T) {
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		spans := collector.Start(t)
		conn := traced(t, kind, spans.Address, 0).Dial(t)
		auth := pb.NewAuthClient(conn)
		_, added := auth.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "root", Password: "r"})
		_, granted := auth.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
		_, enabled := auth.AuthEnable(t.Context(), &pb.AuthEnableRequest{})
		if err := errors.Join(added, granted, enabled); err != nil {
			t.Fatal(err)
		}
		_, ctx := caller(t.Context(), 1, true)
		_, err := pb.NewKVClient(conn).Put(metadata.AppendToOutgoingContext(ctx, "token", "none"), &pb.PutRequest{Key: []byte("a")})
		all := spans.Await(t, "a put", func(all []collector.Span) bool { return len(collector.Named(all, "put")) > 0 })
		return fmt.Sprint(err, collector.Named(all, "put")[0].Events)
	})
	if etcd != etched {
		t.Errorf("DIFFERENCE\n    etcd   %s\n    etched %s", etcd, etched)
	}
}

func TestACollectorMayListenOnAUnixSocket(t *testing.T) {
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		path := filepath.Join(t.TempDir(), "s")
		listener, err := net.Listen("unix", path)
		if err != nil {
			t.Fatal(err)
		}
		spans := collector.Serve(t, listener, "unix://"+path)
		_, ctx := caller(t.Context(), 1, true)
		_, _ = pb.NewKVClient(traced(t, kind, spans.Address, 0).Dial(t)).Range(ctx, &pb.RangeRequest{Key: []byte("a")})
		all := spans.Await(t, "a range", func(all []collector.Span) bool { return len(collector.Named(all, "range")) > 0 })
		return fmt.Sprint(len(collector.Named(all, "range")))
	})
	if etcd != etched {
		t.Errorf("DIFFERENCE\n    etcd   %s\n    etched %s", etcd, etched)
	}
}

// The client decides. If it says nothing, the sampling rate does.
func TestOnlySampledRequestsHaveSpans(t *testing.T) {
	for _, kind := range []Kind{Etcd, Etched} {
		for _, samples := range []int{0, 1000000} {
			t.Run(fmt.Sprint(samples, "/", kind), func(t *testing.T) {
				t.Parallel()
				spans := collector.Start(t)
				client := pb.NewKVClient(traced(t, kind, spans.Address, samples).Dial(t))
				_, unsampled := caller(t.Context(), 1, false)
				_, sampled := caller(t.Context(), 2, true)
				malformed := metadata.AppendToOutgoingContext(t.Context(), "traceparent", "00-1-1-01")
				for key, ctx := range map[string]context.Context{"unsampled": unsampled, "nothing said": t.Context(), "malformed": malformed} {
					_, _ = client.Range(ctx, &pb.RangeRequest{Key: []byte(key)})
				}
				_, _ = client.Range(sampled, &pb.RangeRequest{Key: []byte("last")})
				named := func(all []collector.Span, key string) bool {
					return slices.ContainsFunc(all, func(span collector.Span) bool { return span.Attributes["range_begin"] == fmt.Sprintf("%q", key) })
				}
				all := spans.Await(t, "the last range", func(all []collector.Span) bool { return named(all, "last") })
				if named(all, "unsampled") || named(all, "nothing said") != (samples > 0) || named(all, "malformed") != (samples > 0) {
					t.Errorf("there are\n%s", collector.Tree(all, ""))
				}
			})
		}
	}
}

func TestTheGatewayPassesOnTheTraceOfItsCaller(t *testing.T) {
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		spans := collector.Start(t)
		server := traced(t, kind, spans.Address, 0)
		for number, header := range []string{"traceparent", "Grpc-Metadata-Traceparent"} {
			request, err := http.NewRequestWithContext(t.Context(), http.MethodPost, server.URL()+"/v3/kv/range", strings.NewReader(`{"key":"YQ=="}`))
			if err != nil {
				t.Fatal(err)
			}
			request.Header.Set(header, fmt.Sprintf("00-%s-%016x-01", someTrace, number+1))
			answer, err := http.DefaultClient.Do(request)
			if err != nil {
				t.Fatal(err)
			}
			answer.Body.Close()
		}
		all := spans.Await(t, "a range", func(all []collector.Span) bool { return len(collector.Named(all, "range")) > 0 })
		return fmt.Sprintf("%d %s", len(all), all[0].Parent)
	})
	if etcd != etched || etched != "2 0000000000000002" {
		t.Errorf("DIFFERENCE\n    etcd   %s\n    etched %s", etcd, etched)
	}
}

func TestAProposalsSpansSayWhereItsTimeWent(t *testing.T) {
	t.Parallel()
	spans := collector.Start(t)
	conn := traced(t, Etched, spans.Address, 1000000).Dial(t)
	if _, err := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("a")}); err != nil {
		t.Fatal(err)
	}
	all := spans.Await(t, "the put", func(all []collector.Span) bool { return len(collector.Named(all, "etcdserverpb.KV/Put")) > 0 })
	put := collector.Named(all, "put")[0]
	var names []string
	last := put.Start
	for _, span := range collector.Named(all, stages...) {
		if span.Parent != put.ID || span.Start.Before(last) || span.End.Before(span.Start) || span.End.After(put.End) {
			t.Errorf("%s is from %v to %v", span.Name, span.Start.Sub(put.Start), span.End.Sub(put.Start))
		}
		names, last = append(names, span.Name), span.End
	}
	if fmt.Sprint(names) != "[queue log write fdatasync apply]" {
		t.Errorf("the parts are %q", names)
	}
}

// Neither requests nor the stop wait for a collector, and the log tells once that spans are lost.
//
//test:timed
func TestNobodyWaitsForACollector(t *testing.T) {
	for name, answers := range map[string]bool{"that is not there": false, "that does not answer": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			listener, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			if answers {
				defer listener.Close()
			} else {
				listener.Close()
			}
			server := traced(t, Etched, listener.Addr().String(), 1000000)
			client := pb.NewKVClient(server.Dial(t))
			const reads, lost = 6000, "spans are dropped"
			slowest := time.Duration(0)
			for range reads {
				began := time.Now()
				if _, err := client.Range(t.Context(), &pb.RangeRequest{Key: []byte("a"), Serializable: true}); err != nil {
					t.Fatal(err)
				}
				slowest = max(slowest, time.Since(began))
			}
			if slowest > time.Second {
				t.Errorf("a read took %v", slowest)
			}
			Eventually(t, "a line about lost spans", func() bool { return strings.Contains(server.Log(), lost) })
			began := time.Now()
			server.Stop(t)
			if took := time.Since(began); took > 3*time.Second {
				t.Errorf("the stop took %v", took)
			}
			if count := strings.Count(server.Log(), lost); count != 1 {
				t.Errorf("%d lines say it\n%s", count, server.Log())
			}
		})
	}
}
