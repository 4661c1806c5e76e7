package ctl

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"etched.local/compat-tests/support/harness"
)

// laggingBalancer is one address for a cluster. It chooses a member for each request, and can play one that lags.
type laggingBalancer struct {
	sync.Mutex
	url    string
	server *grpc.ClientConn
	// oldSnapshot is the answer to the next request for a snapshot.
	oldSnapshot []*pb.SnapshotResponse
	// Watches with a number below lagging get no more events.
	watches, lagging int
}

func laggingBalancerTo(t *testing.T, target *Case) *laggingBalancer {
	t.Helper()
	b := &laggingBalancer{server: target.Conn}
	b.url = "http://" + harness.ServeGRPC(t, grpc.NewServer(grpc.UnknownServiceHandler(b.pass)))
	return b
}

func (b *laggingBalancer) switchTo(target *Case) {
	b.Lock()
	defer b.Unlock()
	b.server, b.oldSnapshot = target.Conn, nil
}

// lagSnapshot makes the next snapshot that of this moment.
func (b *laggingBalancer) lagSnapshot(src *Case) {
	src.Helper()
	stream, err := src.Maintenance.Snapshot(src.T.Context(), &pb.SnapshotRequest{})
	require.NoError(src, err)
	var parts []*pb.SnapshotResponse
	for part, err := stream.Recv(); !errors.Is(err, io.EOF); part, err = stream.Recv() {
		require.NoError(src, err)
		parts = append(parts, part)
	}
	b.Lock()
	defer b.Unlock()
	b.oldSnapshot = parts
}

// lagWatches leaves the open watches at their present revision. They still report progress.
func (b *laggingBalancer) lagWatches() {
	b.Lock()
	defer b.Unlock()
	b.lagging = b.watches
}

func (b *laggingBalancer) pass(_ any, downstream grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(downstream)
	b.Lock()
	server, number := b.server, b.watches
	var old []*pb.SnapshotResponse
	if strings.HasSuffix(method, "/Snapshot") {
		old, b.oldSnapshot = b.oldSnapshot, nil
	}
	b.watches++
	b.Unlock()
	if old != nil {
		for _, part := range old {
			if err := downstream.SendMsg(part); err != nil {
				return err
			}
		}
		return nil
	}
	headers, _ := metadata.FromIncomingContext(downstream.Context())
	upstream, err := server.NewStream(metadata.NewOutgoingContext(downstream.Context(), headers),
		&grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, method)
	if err != nil {
		return err
	}
	go func() {
		// An empty message keeps all fields that it does not know.
		for request := new(emptypb.Empty); downstream.RecvMsg(request) == nil && upstream.SendMsg(request) == nil; {
			request = new(emptypb.Empty)
		}
		_ = upstream.CloseSend()
	}()
	return b.forwardResponses(downstream, upstream, strings.HasSuffix(method, "/Watch"), number)
}

func (b *laggingBalancer) forwardResponses(downstream grpc.ServerStream, upstream grpc.ClientStream, isWatch bool, number int) error {
	var reached int64
	for {
		var response proto.Message = new(emptypb.Empty)
		if isWatch {
			response = new(pb.WatchResponse)
		}
		if err := upstream.RecvMsg(response); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if watch, ok := response.(*pb.WatchResponse); ok {
			b.Lock()
			isLagging := number < b.lagging
			b.Unlock()
			switch {
			case isLagging && len(watch.Events) > 0:
				continue
			case isLagging:
				watch.Header.Revision = reached
			case len(watch.Events) > 0:
				reached = watch.Events[len(watch.Events)-1].Kv.ModRevision
			}
		}
		if err := downstream.SendMsg(response); err != nil {
			return err
		}
	}
}

// A library that moves the time of the system by two hours while a file exists.
const steppedClock = `
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t id, struct timespec *t) {
	int result = syscall(SYS_clock_gettime, id, t);
	if (id == CLOCK_REALTIME && access(FOLDER "/forward", F_OK) == 0) t->tv_sec += 7200;
	if (id == CLOCK_REALTIME && access(FOLDER "/back", F_OK) == 0) t->tv_sec -= 7200;
	return result;
}`

// withClock returns the same place for a writer whose clock `set` moves "forward" or "back" until `restore` is called.
func (b backups) withClock(t *testing.T) (writer backups, set func(direction string) (restore func())) {
	t.Helper()
	folder := t.TempDir()
	preload := harness.Preload(t, steppedClock, `-DFOLDER="`+folder+`"`)
	return backups{place: b.place, env: []string{preload}}, func(direction string) func() {
		require.NoError(t, os.WriteFile(filepath.Join(folder, direction), nil, 0o600))
		return func() { require.NoError(t, os.Remove(filepath.Join(folder, direction))) }
	}
}
