package api

import (
	"context"
	"fmt"
	"io"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"

	. "etched.local/compat-tests/support/harness"
)

// counted makes a call and gives the code by which the server counts it.
func counted(c *Case, path string, call func()) string {
	c.Helper()
	before, code := Handled(c, c.Server, path), ""
	call()
	c.Eventually("the end of "+path, func() bool {
		for name, count := range Handled(c, c.Server, path) {
			if count > before[name] {
				code = name
			}
		}
		return code != ""
	})
	return code
}

func TestCallsAreCountedByTheCodeThatEndsThem(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Grant(7, 600)
		c.Grant(8, 600)
		c.Grant(9, 600)
		name := []byte("n")
		if _, err := lockpb.NewLockClient(c.Conn).Lock(c.Context(), &lockpb.LockRequest{Name: name, Lease: 7}); err != nil {
			c.Fatal(err)
		}
		for _, call := range []struct {
			path    string
			request proto.Message
			// Whether more requests could follow, and whether an answer comes before the end.
			streams, answers bool
		}{
			{"etcdserverpb.Watch/Watch", CreateRequest(&pb.WatchCreateRequest{Key: []byte("other")}), true, true},
			{"etcdserverpb.Lease/LeaseKeepAlive", &pb.LeaseKeepAliveRequest{ID: 7}, true, true},
			{"v3electionpb.Election/Observe", &electionpb.LeaderRequest{Name: name}, false, true},
			{"grpc.health.v1.Health/Watch", &healthpb.HealthCheckRequest{}, false, true},
			{"v3lockpb.Lock/Lock", &lockpb.LockRequest{Name: name, Lease: 8}, false, false},
		} {
			body, err := proto.Marshal(call.request)
			require.NoError(c, err)
			heard := ""
			code := counted(c, call.path, func() {
				raw := openRaw(c, c.Server)
				raw.headers(1, false, grpcFields("/"+call.path, field{Name: "grpc-timeout", Value: "300m"}))
				raw.data(1, !call.streams, message(0, body))
				heard = raw.outcome(1)
			})
			// etcd's library sometimes only resets the stream, and says no code then.
			if _, status, ok := strings.Cut(heard, "grpc-status "); ok {
				number, _ := strconv.Atoi(strings.Fields(status)[0])
				if codes.Code(number).String() != code {
					c.Errorf("%s: the deadline counts as %s, its client heard %q", call.path, code, heard)
				}
			}
			if lock, ok := call.request.(*lockpb.LockRequest); ok {
				// The key of the call above may linger, or be put late. Only another key shows that the next call has arrived.
				lock.Lease = 9
			}
			c.NoteUnder("cancelled "+call.path, counted(c, call.path, func() {
				ctx, cancel := context.WithCancel(c.Context())
				defer cancel()
				stream, err := c.Conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, "/"+call.path)
				if err == nil {
					err = stream.SendMsg(call.request)
				}
				if err == nil && !call.streams {
					err = stream.CloseSend()
				}
				if err == nil && call.answers {
					err = stream.RecvMsg(&pb.ResponseHeader{})
				}
				require.NoError(c, err)
				if !call.answers {
					c.AwaitKeys("n/9", 1)
				}
			}))
		}
		c.Note("all is sent", counted(c, "etcdserverpb.Lease/LeaseKeepAlive", func() {
			stream, err := c.Lease.LeaseKeepAlive(c.Context())
			if err == nil {
				err = stream.CloseSend()
			}
			if err == nil {
				_, err = stream.Recv()
			}
			if err != io.EOF {
				c.Fatal(err)
			}
		}))
		c.Note("refused", counted(c, "etcdserverpb.KV/Put", func() {
			_, err := c.KV.Put(c.Context(), &pb.PutRequest{})
			c.Note("put without a key", fmt.Sprint(err))
		}))
	})
}
