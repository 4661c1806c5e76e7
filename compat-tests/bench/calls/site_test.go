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

// site is the servers of a group at one size, and their client. Each call has a copy of it.
type site struct {
	*testing.T
	kind harness.Kind
	size int
	// The name of the call, and the number of its steps.
	call  string
	times int
	ctx   context.Context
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

func alone(s *site) { s.start(1) }

func (s *site) start(members int, flags ...string) {
	s.cluster = harness.StartCluster(s, slices.Repeat([]harness.Kind{s.kind}, members), flags...)
	s.connect(s.cluster.Members[0])
}

func (s *site) connect(server *harness.Server) {
	conn := server.Dial(s)
	s.server, s.conn = server, conn
	s.KVClient, s.WatchClient, s.LeaseClient = pb.NewKVClient(conn), pb.NewWatchClient(conn), pb.NewLeaseClient(conn)
	s.AuthClient, s.ClusterClient = pb.NewAuthClient(conn), pb.NewClusterClient(conn)
	s.MaintenanceClient = pb.NewMaintenanceClient(conn)
	s.revision()
}

// commitDelays are a little longer than each server waits before it writes changes to its store's file.
var commitDelays = map[harness.Kind]time.Duration{harness.Etcd: 200 * time.Millisecond, harness.Etched: 2200 * time.Millisecond}

// awaitCommit makes that work a part of the cost of a write. The cost at rest during the longer wait counts against etched.
func (s *site) awaitCommit() {
	if index := ask(s, s.Status, &pb.StatusRequest{}).RaftIndex; index != *s.committed {
		*s.committed = index
		time.Sleep(s.commitDelay)
	}
}

func (s *site) cpu() time.Duration {
	var all time.Duration
	for _, member := range s.cluster.Members {
		// This is the id that clock_getcpuclockid(3) returns. The figures in /proc have steps of 10 ms.
		var spent unix.Timespec
		s.check(unix.ClockGettime(int32(^member.Pid()<<3|2), &spent))
		all += time.Duration(spent.Nano())
	}
	return all
}

func (s *site) check(err error) { require.NoError(s, err, "%s on %s", s.call, s.kind) }

type method[Q, A any] = func(context.Context, Q, ...grpc.CallOption) (A, error)

func ask[Q, A any](s *site, call method[Q, A], request Q) A {
	answer, err := call(s.ctx, request)
	s.check(err)
	return answer
}

// same makes one request again and again.
func same[Q, A any](call func(*site, context.Context, Q, ...grpc.CallOption) (A, error), request Q) prepare {
	return each(func(s *site, _ int) {
		_, err := call(s, s.ctx, request)
		s.check(err)
	})
}

// each is for a step that needs no preparation.
func each(do func(s *site, i int)) prepare {
	return func(s *site) step { return func(i int) { do(s, i) } }
}

func receive[A any](s *site, next func() (A, error)) A {
	answer, err := next()
	s.check(err)
	return answer
}

func drain[A any](s *site, next func() (A, error)) {
	for _, err := next(); err != io.EOF; _, err = next() {
		s.check(err)
	}
}

// key is below a prefix, which end gives the end of.
func key(prefix string, number int) []byte { return fmt.Appendf(nil, "%s/%08d", prefix, number) }

func end(prefix string) []byte { return []byte(prefix + "0") }

// own is a prefix that no other call uses.
func (s *site) own(number int) string { return fmt.Sprint("/", s.call, number) }

func value(seed, size int) []byte {
	bytes := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8)}).Read(bytes)
	return bytes
}

func putOp(put *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
}

// fill writes keys in a random order, so that neighbours lie apart in the store's file.
func (s *site) fill(prefix string, keys, valueSize int, lease int64) {
	for numbers := range slices.Chunk(rand.New(rand.NewPCG(1, 1)).Perm(keys), 100) {
		txn := &pb.TxnRequest{}
		for _, n := range numbers {
			txn.Success = append(txn.Success, putOp(&pb.PutRequest{Key: key(prefix, n), Value: value(n, valueSize), Lease: lease}))
		}
		ask(s, s.Txn, txn)
	}
}

func (s *site) revision() int64 {
	return ask(s, s.Range, &pb.RangeRequest{Key: key(pods, 0)}).Header.Revision
}

func (s *site) grant() int64 { return ask(s, s.LeaseGrant, &pb.LeaseGrantRequest{TTL: 3600}).ID }
