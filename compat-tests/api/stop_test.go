package api

import (
	"context"
	"fmt"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	. "etched.local/compat-tests/support/harness"
)

//test:timed
func TestWhatWasAcceptedIsAnsweredWhenTheServerEnds(t *testing.T) {
	OnBoth(t, func(c *Case) {
		put, err := c.Conn.NewStream(c.Context(), &grpc.StreamDesc{ClientStreams: true}, "/etcdserverpb.KV/Put")
		require.NoError(c, err)
		c.Put("other", "1") // It came later on the same connection, so the server has the call.
		var watch *Stream
		if !c.Server.Real() { // etcd keeps watches to the last, and itself with them.
			watch = c.OpenWatch()
			watch.Send(CreateRequest(WatchAll()))
			watch.Take("watch")
		}
		began := time.Now()
		require.NoError(c, syscall.Kill(c.Server.Pid(), syscall.SIGTERM))
		if watch != nil {
			if err := watch.Ended("watch"); status.Code(err) != codes.Unavailable || time.Since(began) > 2*time.Second {
				c.Errorf("the watch ended with %v after %v", err, time.Since(began))
			}
		}
		c.Eventually("no more connections", func() bool {
			conn, err := net.Dial("tcp", c.Server.Client)
			if err == nil {
				conn.Close()
			}
			return err != nil
		})
		// A slow client. A request may take seven seconds, and has them also when the server ends.
		time.Sleep(3*time.Second - time.Since(began))
		answer := &pb.PutResponse{}
		err = put.SendMsg(&pb.PutRequest{Key: []byte("k"), Value: []byte("v")})
		if err == nil {
			err = put.CloseSend()
		}
		if err == nil {
			err = put.RecvMsg(answer)
		}
		if err != nil {
			c.Fatalf("a call that the server had accepted: %v", err)
		}
		c.Eventually("the end of the server", func() bool { return !c.Server.Alive() })
		c.Server.Restart(c)
		c.Reconnect()
		c.Everything("afterwards")
	})
}

// A call that could wait forever gets an error at once, so that its client can use another member.
//
//test:timed
func TestWaitingCallsDoNotHoldUpTheEndOfTheServer(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Grant(7, 600)
		c.Grant(8, 600)
		locks, name := lockpb.NewLockClient(c.Conn), []byte("n")
		Call(c, locks.Lock, &lockpb.LockRequest{Name: name, Lease: 7})
		ended := make(chan string)
		follow := func(what string, open func(ctx context.Context) (func() error, error)) {
			c.Helper()
			next, err := open(c.T.Context())
			if err != nil {
				c.Fatalf("%s: %v", what, err)
			}
			go func() {
				ended <- fmt.Sprintf("%s: %s", what, status.Code(next()))
			}()
		}
		follow("lock", func(ctx context.Context) (func() error, error) {
			waiting, _ := begin(c, locks.Lock, &lockpb.LockRequest{Name: name, Lease: 8})
			c.AwaitKeys("n/", 2)
			return func() error { return (<-waiting).err }, nil
		})
		follow("renewals", func(ctx context.Context) (func() error, error) {
			stream, err := c.Lease.LeaseKeepAlive(ctx)
			if err == nil {
				err = stream.Send(&pb.LeaseKeepAliveRequest{ID: 7})
			}
			if err == nil {
				_, err = stream.Recv()
			}
			return func() error { _, err := stream.Recv(); return err }, err
		})
		follow("health", func(ctx context.Context) (func() error, error) {
			stream, err := healthpb.NewHealthClient(c.Conn).Watch(ctx, &healthpb.HealthCheckRequest{})
			if err == nil {
				_, err = stream.Recv()
			}
			return func() error { _, err := stream.Recv(); return err }, err
		})
		follow("observation", func(ctx context.Context) (func() error, error) {
			stream, err := electionpb.NewElectionClient(c.Conn).Observe(ctx, &electionpb.LeaderRequest{Name: name})
			if err == nil {
				_, err = stream.Recv()
			}
			return func() error { _, err := stream.Recv(); return err }, err
		})
		began := time.Now()
		c.Server.Stop(c)
		if took := time.Since(began); took > 4*time.Second && !c.Server.Real() { // etcd waits for them for as long as a request may take
			c.Errorf("the server took %v to end", took)
		}
		for range 4 {
			c.NoteUnder(<-ended, "")
		}
	})
}
