//go:build load

package calls

import (
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"etched.local/compat-tests/support/harness"
)

const (
	pods    = "/registry/pods/default"
	ascend  = pb.RangeRequest_ASCEND
	descend = pb.RangeRequest_DESCEND
)

var keyGroups = []group{
	{"1000 keys", withStoredKeys, []call{
		{"Range of one key", 300, constant, get},
		{"Range of one key, serializable", 300, constant, repeatRequest((*fixture).Range, &pb.RangeRequest{Key: key(pods, 0), Serializable: true})},
		{"Range of one key, old revision", 300, constant, repeatRequest((*fixture).Range, &pb.RangeRequest{Key: key(pods, 0), Revision: 11})},
		{"Range of all", 30, linear, list(&pb.RangeRequest{})},
		{"Range, limit 100", 100, constant, list(&pb.RangeRequest{Limit: 100})},
		{"Range, limit 100, old revision", 100, linear, list(&pb.RangeRequest{Limit: 100, Revision: 11})},
		{"Range, keys only", 50, linear, list(&pb.RangeRequest{KeysOnly: true})},
		{"Range, count only", 100, constant, list(&pb.RangeRequest{CountOnly: true})},
		{"Range, count only, old revision", 100, linear, list(&pb.RangeRequest{CountOnly: true, Revision: 11})},
		{"Range, first key", 100, constant, list(&pb.RangeRequest{SortOrder: ascend, Limit: 1})},
		{"Range, last key", 30, linear, list(&pb.RangeRequest{SortOrder: descend, Limit: 1})},
		{"Range, descending", 20, linear, list(&pb.RangeRequest{SortOrder: descend})},
		{"Range by version", 20, linear, list(&pb.RangeRequest{SortTarget: pb.RangeRequest_VERSION})},
		{"Range by mod", 20, linear, list(&pb.RangeRequest{SortTarget: pb.RangeRequest_MOD})},
		{"Range by value", 20, linear, list(&pb.RangeRequest{SortTarget: pb.RangeRequest_VALUE})},
		{"Range by value, limit 1", 20, linear, list(&pb.RangeRequest{SortTarget: pb.RangeRequest_VALUE, SortOrder: ascend, Limit: 1})},
		{"Range by create, limit 1, keys only", 50, linear,
			list(&pb.RangeRequest{SortTarget: pb.RangeRequest_CREATE, SortOrder: descend, Limit: 1, KeysOnly: true})},
		{"Range, min mod revision", 20, linear, list(&pb.RangeRequest{MinModRevision: 3})},
		{"Range, max create revision", 20, linear, list(&pb.RangeRequest{MaxCreateRevision: 2})},
		{"RangeStream", 20, linear, simpleStep(func(f *fixture, _ int) {
			drain(f, mustCall(f, f.RangeStream, &pb.RangeRequest{Key: key(pods, 0), RangeEnd: prefixEnd(pods)}).Recv)
		})},
		{"Txn, 12 ranges", 200, linear, txnOf(func(t *pb.TxnRequest, k []byte) {
			t.Success = append(t.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: k}}})
		})},
		{"Txn, 12 compares of values", 200, linear, txnOf(func(t *pb.TxnRequest, k []byte) {
			t.Compare = append(t.Compare, isSet(pb.Compare_VALUE, k, nil))
		})},
		{"Txn, compare of all versions", 30, linear, compareAll(pb.Compare_VERSION)},
		{"Txn, compare of all values", 30, linear, compareAll(pb.Compare_VALUE)},
		{"Watch of the history", 5, linear, history(false)},
		{"Watch of the history, prev_kv", 5, linear, history(true)},
		{"Status", 300, constant, repeatRequest((*fixture).Status, &pb.StatusRequest{})},
		{"Alarm", 100, constant, repeatRequest((*fixture).Alarm, &pb.AlarmRequest{})},
		{"Hash", 30, linear, repeatRequest((*fixture).Hash, &pb.HashRequest{})},
		{"HashKV", 30, linear, repeatRequest((*fixture).HashKV, &pb.HashKVRequest{})},
		{"Snapshot", 10, linear, simpleStep(func(f *fixture, _ int) { drain(f, mustCall(f, f.Snapshot, &pb.SnapshotRequest{}).Recv) })},
		{"Defragment", 5, linear, repeatRequest((*fixture).Defragment, &pb.DefragmentRequest{})},
		{"Compact, physical", 10, linear, simpleStep(func(f *fixture, i int) {
			mustCall(f, f.Compact, &pb.CompactionRequest{Revision: f.revision() - int64((f.repetitions-1-i)*f.size), Physical: true})
		})},
	}},
	{"writes", singleMember, []call{
		{"Put of 1 kB", 200, linear, put(1000, &pb.PutRequest{})},
		{"Put of 1 kB, prev_kv", 200, linear, put(1000, &pb.PutRequest{PrevKv: true})},
		{"Put of 1 kB, ignore_value", 200, linear, put(1000, &pb.PutRequest{IgnoreValue: true, IgnoreLease: true})},
		{"Put of 100 kB", 40, linear, put(100_000, &pb.PutRequest{})},
		{"Range of 100 kB", 100, linear, func(f *fixture) step {
			f.fill(f.callPrefix(0), 1, 100_000*f.size, 0)
			return repeatRequest((*fixture).Range, &pb.RangeRequest{Key: key(f.callPrefix(0), 0)})(f)
		}},
		{"DeleteRange of 1 key", 100, linear, deletion(1, false)},
		{"DeleteRange of 500 keys", 10, linear, deletion(500, false)},
		{"DeleteRange of 500 keys, prev_kv", 10, linear, deletion(500, true)},
		{"Txn, 12 puts", 100, linear, puts},
		{"Txn, 6 levels", 100, linear, nested},
	}},
}

var (
	get  = repeatRequest((*fixture).Range, &pb.RangeRequest{Key: key(pods, 0)})
	puts = txnOf(func(t *pb.TxnRequest, k []byte) {
		t.Success = append(t.Success, harness.OpPutWith(&pb.PutRequest{Key: k, Value: value(0, 256)}))
	})
)

// withStoredKeys gives each key two versions. After the restart, they come from the store's file.
func withStoredKeys(f *fixture) {
	f.start(1)
	f.fill(pods, 1000*f.size, 256, 0)
	f.fill(pods, 1000*f.size, 256, 0)
	f.server.Stop(f)
	f.server.Restart(f)
	f.connect(f.server)
	list(&pb.RangeRequest{})(f)(0)
}

func list(request *pb.RangeRequest) prepare {
	request.Key, request.RangeEnd = key(pods, 0), prefixEnd(pods)
	return simpleStep(func(f *fixture, _ int) { require.Positive(f, mustCall(f, f.Range, request).Count, f.call) })
}

func put(size int, request *pb.PutRequest) prepare {
	return func(f *fixture) step {
		f.fill(f.callPrefix(0), 1, size*f.size, 0)
		request := proto.CloneOf(request)
		request.Key = key(f.callPrefix(0), 0)
		if !request.IgnoreValue {
			request.Value = value(0, size*f.size)
		}
		return repeatRequest((*fixture).Put, request)(f)
	}
}

func deletion(keys int, prevKV bool) prepare {
	return func(f *fixture) step {
		keys, prefix := keys*f.size, f.callPrefix(0)
		f.fill(prefix, keys*f.repetitions, 256, 0)
		return func(i int) {
			request := &pb.DeleteRangeRequest{Key: key(prefix, i*keys), RangeEnd: key(prefix, (i+1)*keys), PrevKv: prevKV}
			require.EqualValues(f, keys, mustCall(f, f.DeleteRange, request).Deleted)
		}
	}
}

func isSet(target pb.Compare_CompareTarget, key, end []byte) *pb.Compare {
	return &pb.Compare{Key: key, RangeEnd: end, Target: target, Result: pb.Compare_GREATER}
}

func succeeds(txn *pb.TxnRequest) prepare {
	return simpleStep(func(f *fixture, _ int) { require.True(f, mustCall(f, f.Txn, txn).Succeeded, f.call) })
}

func compareAll(target pb.Compare_CompareTarget) prepare {
	return succeeds(&pb.TxnRequest{Compare: []*pb.Compare{isSet(target, key(pods, 0), prefixEnd(pods))}})
}

func txnOf(add func(txn *pb.TxnRequest, key []byte)) prepare {
	return func(f *fixture) step {
		txn := &pb.TxnRequest{}
		for n := range 12 * f.size {
			add(txn, key(pods, n))
		}
		return succeeds(txn)(f)
	}
}

func nested(f *fixture) step {
	txn := &pb.TxnRequest{}
	for n := range 6 * f.size {
		inner := &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: txn}}
		txn = &pb.TxnRequest{
			Compare: []*pb.Compare{{Key: key(f.callPrefix(0), n)}},
			Success: []*pb.RequestOp{harness.OpPutWith(&pb.PutRequest{Key: key(pods, n)}), inner},
		}
	}
	return succeeds(txn)(f)
}
