package harness

// Requests and small histories that several suites use.

import pb "go.etcd.io/etcd/api/v3/etcdserverpb"

// The errors for a revision that cannot be read.
const (
	CompactedText      = "etcdserver: mvcc: required revision has been compacted"
	FutureRevisionText = "etcdserver: mvcc: required revision is a future revision"
)

// OpPut puts a value.
func OpPut(key, value string) *pb.RequestOp {
	return OpPutWith(&pb.PutRequest{Key: []byte(key), Value: []byte(value)})
}

// OpPutWith wraps a put for a transaction.
func OpPutWith(r *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
}

// OpGet reads one key.
func OpGet(key string) *pb.RequestOp { return OpGetWith(&pb.RangeRequest{Key: []byte(key)}) }

// OpGetWith wraps a range for a transaction.
func OpGetWith(r *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

// OpDelete deletes a key, or a range if end is not empty.
func OpDelete(key, end string) *pb.RequestOp {
	return OpDeleteWith(&pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)})
}

// OpDeleteWith wraps a deletion for a transaction.
func OpDeleteWith(r *pb.DeleteRangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}}
}

// OpTxn nests a transaction in another one.
func OpTxn(r *pb.TxnRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: r}}
}

// TxnOf is a transaction without comparisons.
func TxnOf(ops ...*pb.RequestOp) *pb.TxnRequest { return &pb.TxnRequest{Success: ops} }

// CompareVersion compares the version of a key.
func CompareVersion(key string, result pb.Compare_CompareResult, version int64) *pb.Compare {
	return &pb.Compare{Key: []byte(key), Result: result, Target: pb.Compare_VERSION,
		TargetUnion: &pb.Compare_Version{Version: version}}
}

// AllKeys reads every key.
func AllKeys() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}} }

// WatchAll watches every key.
func WatchAll() *pb.WatchCreateRequest {
	return &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}}
}

// WatchKey watches one key.
func WatchKey(key string) *pb.WatchCreateRequest { return &pb.WatchCreateRequest{Key: []byte(key)} }

// LeasedPut puts a key with a lease.
func LeasedPut(c *Case, key string, lease int64) {
	c.Helper()
	Call(c, c.KV.Put, &pb.PutRequest{Key: []byte(key), Value: []byte("x"), Lease: lease})
}

// PutFruits leaves keys whose orders by key, version, create, mod revision and value all differ, some
// with a lease, one deleted and one created again.
func PutFruits(c *Case) {
	lease := c.Grant(77, 600)
	for _, key := range []string{"fig", "apple", "date", "cherry", "banana"} {
		c.Put(key, "v-"+key[1:])
	}
	for _, key := range []string{"date", "apple", "date", "banana"} {
		c.Put(key, "w-"+key[2:])
	}
	Call(c, c.KV.Put, &pb.PutRequest{Key: []byte("cherry"), Value: []byte("leased"), Lease: lease})
	c.Delete("fig")
	c.Put("fig", "again")
}

// AwaitSettled waits for the cluster and storage version, the last a fresh server writes by itself.
// It also waits for the applied index, which etcd raises only after it has answered a write.
func AwaitSettled(c *Case) {
	c.Helper()
	c.Eventually("storage version and four entries", func() bool {
		s, err := c.Maintenance.Status(c.Context(), &pb.StatusRequest{})
		// older/compare.py also runs releases that have another storage version, or none.
		return err == nil && (s.StorageVersion == s.Version[:3]+".0" || s.Version < "3.6") && s.RaftAppliedIndex >= max(4, s.RaftIndex)
	})
}
