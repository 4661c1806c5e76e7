//go:build load

package calls

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"

	"etched.local/compat-tests/support/harness"
)

// fixture is the servers of a group at one size, and their client. Each call has a copy of it.
type fixture struct {
	*testing.T
	kind harness.Kind
	size int
	// The name of the call, and the number of its steps.
	call        string
	repetitions int
	ctx         context.Context
	// The index of the log at the last awaitCommit.
	committed   *uint64
	commitDelay time.Duration

	cluster *harness.Cluster
	server  *harness.Server
	conn    *grpc.ClientConn
	pb.KVClient
	pb.WatchClient
	pb.LeaseClient
	pb.AuthClient
	pb.ClusterClient
	pb.MaintenanceClient
}

func singleMember(f *fixture) { f.start(1) }

func (f *fixture) start(members int, flags ...string) {
	f.cluster = harness.StartCluster(f, slices.Repeat([]harness.Kind{f.kind}, members), flags...)
	f.connect(f.cluster.Members[0])
}

func (f *fixture) connect(server *harness.Server) {
	conn := server.Dial(f)
	f.server, f.conn = server, conn
	f.KVClient, f.WatchClient, f.LeaseClient = pb.NewKVClient(conn), pb.NewWatchClient(conn), pb.NewLeaseClient(conn)
	f.AuthClient, f.ClusterClient = pb.NewAuthClient(conn), pb.NewClusterClient(conn)
	f.MaintenanceClient = pb.NewMaintenanceClient(conn)
	f.revision()
}

// commitDelays are a little longer than each server waits before it writes changes to its store's file.
var commitDelays = map[harness.Kind]time.Duration{harness.Etcd: 200 * time.Millisecond, harness.Etched: 2200 * time.Millisecond}

// awaitCommit makes that work a part of the cost of a write. The cost at rest during the longer wait counts against etched.
func (f *fixture) awaitCommit() {
	if index := mustCall(f, f.Status, &pb.StatusRequest{}).RaftIndex; index != *f.committed {
		*f.committed = index
		time.Sleep(f.commitDelay)
	}
}

func (f *fixture) cpu() time.Duration {
	var total time.Duration
	for _, member := range f.cluster.Members {
		// This is the id that clock_getcpuclockid(3) returns. The figures in /proc have steps of 10 ms.
		var cpuTime unix.Timespec
		f.check(unix.ClockGettime(int32(^member.Pid()<<3|2), &cpuTime))
		total += time.Duration(cpuTime.Nano())
	}
	return total
}

func (f *fixture) check(err error) { require.NoError(f, err, "%s on %s", f.call, f.kind) }

type method[Q, A any] = func(context.Context, Q, ...grpc.CallOption) (A, error)

func mustCall[Q, A any](f *fixture, call method[Q, A], request Q) A {
	response, err := call(f.ctx, request)
	f.check(err)
	return response
}

// repeatRequest makes one request again and again.
func repeatRequest[Q, A any](call func(*fixture, context.Context, Q, ...grpc.CallOption) (A, error), request Q) prepare {
	return simpleStep(func(f *fixture, _ int) {
		_, err := call(f, f.ctx, request)
		f.check(err)
	})
}

// simpleStep is for a step that needs no preparation.
func simpleStep(do func(f *fixture, i int)) prepare {
	return func(f *fixture) step { return func(i int) { do(f, i) } }
}

func receive[A any](f *fixture, next func() (A, error)) A {
	response, err := next()
	f.check(err)
	return response
}

func drain[A any](f *fixture, next func() (A, error)) {
	for _, err := next(); err != io.EOF; _, err = next() {
		f.check(err)
	}
}

// key is below a prefix, which end gives the end of.
func key(prefix string, number int) []byte { return fmt.Appendf(nil, "%s/%08d", prefix, number) }

func prefixEnd(prefix string) []byte { return []byte(prefix + "0") }

// callPrefix is a prefix that no other call uses.
func (f *fixture) callPrefix(number int) string { return fmt.Sprint("/", f.call, number) }

func value(seed, size int) []byte {
	bytes := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8)}).Read(bytes)
	return bytes
}

// fill writes keys in a random order, so that neighbours lie apart in the store's file.
func (f *fixture) fill(prefix string, keys, valueSize int, lease int64) {
	for numbers := range slices.Chunk(rand.New(rand.NewPCG(1, 1)).Perm(keys), 100) {
		txn := &pb.TxnRequest{}
		for _, n := range numbers {
			txn.Success = append(txn.Success, harness.OpPutWith(&pb.PutRequest{Key: key(prefix, n), Value: value(n, valueSize), Lease: lease}))
		}
		mustCall(f, f.Txn, txn)
	}
}

func (f *fixture) revision() int64 {
	return mustCall(f, f.Range, &pb.RangeRequest{Key: key(pods, 0)}).Header.Revision
}

func (f *fixture) grant() int64 {
	return mustCall(f, f.LeaseGrant, &pb.LeaseGrantRequest{TTL: 3600}).ID
}
