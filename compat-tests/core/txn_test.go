package core

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"

	. "etched.local/compat-tests/support/harness"
)

const (
	duplicate  = "etcdserver: duplicate key given in txn request"
	tooManyOps = "etcdserver: too many operations in txn request"
)

func TestTxnWritesShareOneRevisionAndReadWhatWasWrittenBefore(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Put("a", "0")
		c.Put("b", "0")
		Ask(c, "reads and writes in order", c.KV.Txn, TxnOf(
			OpGet("a"), OpPut("a", "1"), OpGet("a"), OpDelete("b", ""), OpGet("b"), OpPut("c", "1"), OpGetWith(AllKeys())))
		Ask(c, "prev_kv inside", c.KV.Txn, TxnOf(
			OpPutWith(&pb.PutRequest{Key: []byte("a"), Value: []byte("2"), PrevKv: true}),
			OpDeleteWith(&pb.DeleteRangeRequest{Key: []byte("c"), PrevKv: true}),
			OpPutWith(&pb.PutRequest{Key: []byte("d"), PrevKv: true})))
		Ask(c, "nested writes in place", c.KV.Txn, TxnOf(
			OpPut("n1", ""), OpTxn(TxnOf(OpPut("n2", ""), OpTxn(TxnOf(OpPut("n3", ""), OpGetWith(AllKeys()))), OpGet("n3"))),
			OpPut("n4", ""), OpTxn(&pb.TxnRequest{Failure: []*pb.RequestOp{OpPut("no", "")}})))
		Ask(c, "deletes of one revision", c.KV.Txn, TxnOf(OpDelete("n1", ""), OpDelete("n2", "n4"), OpGet("n2")))
		Ask(c, "deletes that overlap", c.KV.Txn, TxnOf(OpDelete("a", "b"), OpDelete("a", "")))
		c.Everything("end")
		Ask(c, "within the revision of the txn", c.KV.Range, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Revision: 6})
	})
}

func TestTxnThatChangesNothingKeepsTheRevision(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Put("a", "0")
		for name, request := range map[string]*pb.TxnRequest{
			"empty": {}, "compare only": {Compare: []*pb.Compare{CompareVersion("a", pb.Compare_EQUAL, 1)}},
			"false compare only": {Compare: []*pb.Compare{CompareVersion("a", pb.Compare_EQUAL, 9)}},
			"delete of nothing":  TxnOf(OpDelete("zz", "")), "read": TxnOf(OpGet("a")),
			"nested empty": TxnOf(OpTxn(&pb.TxnRequest{})), "nested read": TxnOf(OpTxn(TxnOf(OpGet("a")))),
			"write in the other branch": {Failure: []*pb.RequestOp{OpPut("a", "1")}},
			"serializable":              TxnOf(OpGetWith(&pb.RangeRequest{Key: []byte("a"), Serializable: true})),
		} {
			answer, err := c.KV.Txn(c.Context(), request)
			if err != nil {
				c.Fatal(err)
			}
			if answer.Header.Revision != 2 {
				c.Errorf("%s moved the revision to %d", name, answer.Header.Revision)
			}
			c.RecordUnder(name, answer)
		}
	})
}

func TestTxnRangeOptionsWorkAsOutside(t *testing.T) {
	OnBoth(t, func(c *Case) {
		PutFruits(c)
		sorted := AllKeys()
		sorted.SortTarget, sorted.SortOrder, sorted.Limit = pb.RangeRequest_VALUE, pb.RangeRequest_DESCEND, 3
		counted := AllKeys()
		counted.CountOnly = true
		keys := AllKeys()
		keys.KeysOnly, keys.MinModRevision = true, 8
		old := AllKeys()
		old.Revision = 5
		Ask(c, "read only", c.KV.Txn, TxnOf(OpGetWith(sorted), OpGetWith(counted), OpGetWith(keys), OpGetWith(old)))
		Ask(c, "beside a write", c.KV.Txn, TxnOf(OpGetWith(sorted), OpPut("grape", "z"), OpGetWith(sorted), OpGetWith(counted), OpGetWith(keys), OpGetWith(old)))
		bad := AllKeys()
		bad.SortOrder = 7
		Refuse(c, "bad sort", c.KV.Txn, TxnOf(OpGetWith(bad)), codes.InvalidArgument, badSort)
		Refuse(c, "bad sort in the other branch", c.KV.Txn, &pb.TxnRequest{Failure: []*pb.RequestOp{OpGetWith(bad)}}, codes.InvalidArgument, badSort)
		Refuse(c, "bad sort in a nested txn", c.KV.Txn, TxnOf(OpTxn(TxnOf(OpGetWith(bad)))), codes.InvalidArgument, badSort)
	})
}

func TestTxnChecksEverythingAgainstTheStateBefore(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Put("a", "0")
		at := func(revision int64) *pb.RequestOp {
			return OpGetWith(&pb.RangeRequest{Key: []byte("a"), Revision: revision})
		}
		keep := OpPutWith(&pb.PutRequest{Key: []byte("new"), IgnoreValue: true})
		keepLease := OpPutWith(&pb.PutRequest{Key: []byte("new"), Value: []byte("x"), IgnoreLease: true})
		leased := OpPutWith(&pb.PutRequest{Key: []byte("b"), Lease: 404})
		for _, r := range []struct {
			name    string
			request *pb.TxnRequest
			code    codes.Code
			text    string
		}{
			{"range at the revision of the txn itself", TxnOf(OpPut("a", "1"), at(3)), codes.OutOfRange, FutureRevisionText},
			{"range in the future", TxnOf(at(9)), codes.OutOfRange, FutureRevisionText},
			{"negative range on a store never compacted", TxnOf(at(-2)), codes.OutOfRange, CompactedText},
			{"the same beside a write", TxnOf(OpPut("b", ""), at(-2)), codes.OutOfRange, CompactedText},
			{"ignore_value of a missing key", TxnOf(OpPut("b", "1"), keep), codes.InvalidArgument, keyNotFound},
			{"ignore_lease of a missing key", TxnOf(keepLease), codes.InvalidArgument, keyNotFound},
			{"ignore_value after a nested put of the key", TxnOf(OpTxn(TxnOf(OpPut("m", ""))), keep), codes.InvalidArgument, keyNotFound},
			{"unknown lease", TxnOf(OpPut("a", "1"), leased), codes.NotFound, leaseNotFound},
			{"unknown lease in a nested txn", TxnOf(OpPut("a", "1"), OpTxn(TxnOf(leased))), codes.NotFound, leaseNotFound},
			{"empty key of a put", TxnOf(OpPut("", "1")), codes.InvalidArgument, emptyKey},
			{"empty key of a range", TxnOf(OpGet("")), codes.InvalidArgument, emptyKey},
			{"empty key of a delete", TxnOf(OpDelete("", "")), codes.InvalidArgument, emptyKey},
			{"empty key of a compare", &pb.TxnRequest{Compare: []*pb.Compare{CompareVersion("", 0, 0)}}, codes.InvalidArgument, emptyKey},
			{"empty key in the branch not taken", &pb.TxnRequest{Failure: []*pb.RequestOp{OpPut("", "")}}, codes.InvalidArgument, emptyKey},
			{"empty key in a nested txn", TxnOf(OpTxn(TxnOf(OpGet("")))), codes.InvalidArgument, emptyKey},
			{"empty key of a nested compare", TxnOf(OpTxn(&pb.TxnRequest{Compare: []*pb.Compare{CompareVersion("", 0, 0)}})), codes.InvalidArgument, emptyKey},
			{"value with ignore_value", TxnOf(OpPutWith(&pb.PutRequest{Key: []byte("a"), Value: []byte("v"), IgnoreValue: true})), codes.InvalidArgument, valueProvided},
			{"lease with ignore_lease", TxnOf(OpPutWith(&pb.PutRequest{Key: []byte("a"), Lease: 1, IgnoreLease: true})), codes.InvalidArgument, leaseProvided},
			{"op without a request", TxnOf(&pb.RequestOp{}), codes.InvalidArgument, keyNotFound},
			{"op without a request after a put", TxnOf(OpPut("x", ""), &pb.RequestOp{}), codes.InvalidArgument, keyNotFound},
			{"nested op without a request", TxnOf(OpTxn(TxnOf(&pb.RequestOp{}))), codes.InvalidArgument, keyNotFound},
		} {
			Refuse(c, r.name, c.KV.Txn, r.request, r.code, r.text)
		}
		Ask(c, "revision -1 is not below the floor", c.KV.Txn, TxnOf(at(-1)))
		Ask(c, "checks of the branch not taken do not count", c.KV.Txn, &pb.TxnRequest{Failure: []*pb.RequestOp{leased, keep, at(9)}})
		Ask(c, "a nested compare does not see the put before", c.KV.Txn, TxnOf(OpPut("n", "1"), OpTxn(&pb.TxnRequest{
			Compare: []*pb.Compare{CompareVersion("n", pb.Compare_EQUAL, 0)}, Success: []*pb.RequestOp{OpGet("n")}})))
		c.Everything("only the last txn wrote")
	})
}

func TestTxnRefusesMoreOperationsThanAllowed(t *testing.T) {
	many := func(n int) (ops []*pb.RequestOp) {
		for i := range n {
			ops = append(ops, OpPut(fmt.Sprintf("k%04d", i), ""))
		}
		return ops
	}
	gets := func(n int) (ops []*pb.RequestOp) {
		for range n {
			ops = append(ops, OpGet("a"))
		}
		return ops
	}
	compares := func(n int) (list []*pb.Compare) {
		for range n {
			list = append(list, CompareVersion("a", pb.Compare_GREATER, -1))
		}
		return list
	}
	OnBoth(t, func(c *Case) {
		Ask(c, "128 of each", c.KV.Txn, &pb.TxnRequest{Compare: compares(128), Success: many(128), Failure: many(128)})
		Refuse(c, "129 compares", c.KV.Txn, &pb.TxnRequest{Compare: compares(129)}, codes.InvalidArgument, tooManyOps)
		Refuse(c, "129 in then", c.KV.Txn, TxnOf(many(129)...), codes.InvalidArgument, tooManyOps)
		Refuse(c, "129 in else", c.KV.Txn, &pb.TxnRequest{Failure: many(129)}, codes.InvalidArgument, tooManyOps)
		Ask(c, "nested gets what is left", c.KV.Txn, TxnOf(OpPut("a", ""), OpTxn(TxnOf(many(126)...))))
		Refuse(c, "nested above what is left", c.KV.Txn, TxnOf(OpPut("a", ""), OpTxn(TxnOf(many(127)...))), codes.InvalidArgument, tooManyOps)
		Ask(c, "two nested ones count alone", c.KV.Txn, TxnOf(OpTxn(TxnOf(many(126)...)), OpTxn(TxnOf(gets(126)...))))
		deep := TxnOf(OpPut("deep", ""))
		for range 127 {
			deep = TxnOf(OpTxn(deep))
		}
		Ask(c, "128 deep", c.KV.Txn, deep)
		Refuse(c, "129 deep", c.KV.Txn, TxnOf(OpTxn(deep)), codes.InvalidArgument, tooManyOps)
		c.Everything("end")
	})
}

func TestMaxTxnOpsFlagSetsTheLimit(t *testing.T) {
	OnBoth(t, func(c *Case) {
		Ask(c, "three", c.KV.Txn, TxnOf(OpPut("a", ""), OpPut("b", ""), OpPut("c", "")))
		Refuse(c, "four", c.KV.Txn, TxnOf(OpPut("a", ""), OpPut("b", ""), OpPut("c", ""), OpPut("d", "")), codes.InvalidArgument, tooManyOps)
	}, "--max-txn-ops", "3")
}

func TestTxnDuplicateKeyTable(t *testing.T) {
	k := func() *pb.RequestOp { return OpPut("k", "v") }
	group := func(ops ...*pb.RequestOp) *pb.RequestOp { return OpTxn(TxnOf(ops...)) }
	either := func(a, b []*pb.RequestOp) *pb.TxnRequest { return &pb.TxnRequest{Success: a, Failure: b} }
	OnBoth(t, func(c *Case) {
		for _, r := range []struct {
			name    string
			request *pb.TxnRequest
		}{
			{"put and put", TxnOf(k(), k())},
			{"put and delete", TxnOf(k(), OpDelete("k", ""))},
			{"delete and put", TxnOf(OpDelete("k", ""), k())},
			{"put and delete of a range over it", TxnOf(k(), OpDelete("a", "z"))},
			{"delete of a range and put inside", TxnOf(OpDelete("a", "z"), k())},
			{"delete of a range from the key on and put", TxnOf(OpDelete("k", "l"), k())},
			{"put and nested put", TxnOf(k(), group(k()))},
			{"nested put and put", TxnOf(group(k()), k())},
			{"put and nested delete", TxnOf(k(), group(OpDelete("k", "")))},
			{"delete and nested put", TxnOf(OpDelete("k", ""), group(k()))},
			{"delete of a range and nested put", TxnOf(OpDelete("a", "z"), group(k()))},
			{"nested put and later delete", TxnOf(group(k()), OpDelete("k", ""))},
			{"nested put and later nested put", TxnOf(group(k()), group(k()))},
			{"nested delete and later nested put", TxnOf(group(OpDelete("k", "")), group(k()))},
			{"nested put in else and put", TxnOf(OpTxn(either(nil, []*pb.RequestOp{k()})), k())},
			{"twice in else", either(nil, []*pb.RequestOp{k(), k()})},
			{"three deep", TxnOf(k(), group(group(group(k()))))},
		} {
			Refuse(c, r.name, c.KV.Txn, r.request, codes.InvalidArgument, duplicate)
		}
		Ask(c, "nothing was written", c.KV.Range, AllKeys())
		for _, r := range []struct {
			name    string
			request *pb.TxnRequest
		}{
			{"delete and overlapping delete", TxnOf(OpDelete("k", "l"), OpDelete("a", "z"), OpDelete("k", ""))},
			{"put in then, put in else", either([]*pb.RequestOp{k()}, []*pb.RequestOp{k()})},
			{"put in then and else of one nested txn", TxnOf(OpTxn(either([]*pb.RequestOp{k()}, []*pb.RequestOp{k()})))},
			{"nested put and later nested delete", TxnOf(group(k()), group(OpDelete("k", "")))},
			{"put just outside the deleted range", TxnOf(OpDelete("a", "k"), k())},
			{"put at the end of the deleted range", TxnOf(k(), OpDelete("j", "k"))},
			{"get and put", TxnOf(OpGet("k"), k(), OpGet("k"))},
			{"delete to the open end and put", TxnOf(OpDelete("a", "\x00"), OpPut("a", "1"), OpPut("b", "1"))},
			{"delete of everything and put", TxnOf(OpDelete("\x00", "\x00"), OpPut("a", "2"))},
			{"put and delete to the open end", TxnOf(OpPut("b", "3"), OpDelete("a", "\x00"))},
		} {
			Ask(c, r.name, c.KV.Txn, r.request)
			c.Everything("after " + r.name)
		}
	})
}

func TestTxnComparesEveryTargetWithEveryOperator(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Grant(50, 600)
		c.Put("a", "m")
		c.Put("a", "m")
		if _, err := c.KV.Put(c.Context(), &pb.PutRequest{Key: []byte("a"), Value: []byte("m"), Lease: 50}); err != nil {
			c.Fatal(err)
		}
		targets := map[string]func(*pb.Compare, int64){
			"version": func(p *pb.Compare, n int64) {
				p.Target, p.TargetUnion = pb.Compare_VERSION, &pb.Compare_Version{Version: n}
			},
			"create": func(p *pb.Compare, n int64) {
				p.Target, p.TargetUnion = pb.Compare_CREATE, &pb.Compare_CreateRevision{CreateRevision: n}
			},
			"mod": func(p *pb.Compare, n int64) {
				p.Target, p.TargetUnion = pb.Compare_MOD, &pb.Compare_ModRevision{ModRevision: n}
			},
			"lease": func(p *pb.Compare, n int64) {
				p.Target, p.TargetUnion = pb.Compare_LEASE, &pb.Compare_Lease{Lease: n}
			},
			"value": func(p *pb.Compare, n int64) {
				p.Target, p.TargetUnion = pb.Compare_VALUE, &pb.Compare_Value{Value: []byte(map[bool]string{true: "m", false: "a"}[n%2 == 0])}
			},
			"value without union": func(p *pb.Compare, _ int64) { p.Target = pb.Compare_VALUE },
			"mod with a version": func(p *pb.Compare, n int64) {
				p.Target, p.TargetUnion = pb.Compare_MOD, &pb.Compare_Version{Version: n}
			},
			"unknown target": func(p *pb.Compare, n int64) { p.Target = 9 },
		}
		for name, set := range targets {
			for _, key := range []string{"a", "missing"} {
				for result := pb.Compare_CompareResult(-1); result <= 5; result++ {
					for _, n := range []int64{-1, 0, 2, 3, 4, 50, 51} {
						compare := &pb.Compare{Key: []byte(key), Result: result}
						set(compare, n)
						answer, err := c.KV.Txn(c.Context(), &pb.TxnRequest{Compare: []*pb.Compare{compare}})
						if err != nil {
							c.Fatal(err)
						}
						c.RecordUnder(fmt.Sprintf("%s of %s %v %d", name, key, result, n), &pb.TxnResponse{Succeeded: answer.Succeeded})
					}
				}
			}
		}
	})
}

func TestTxnComparesARangeByEveryKeyInIt(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Put("a", "1")
		c.Put("b", "1")
		c.Put("b", "1")
		c.Put("c", "2")
		for _, r := range []struct {
			name, key, end string
			result         pb.Compare_CompareResult
			n              int64
			holds          bool
		}{
			{"all above", "a", "d", pb.Compare_GREATER, 0, true},
			{"not all equal", "a", "d", pb.Compare_EQUAL, 1, false},
			{"an empty range is a zero key", "x", "y", pb.Compare_EQUAL, 0, true},
			{"an empty range is not above zero", "x", "y", pb.Compare_GREATER, 0, false},
			{"open end", "a", "\x00", pb.Compare_GREATER, 0, true},
			{"open end below", "b", "\x00", pb.Compare_LESS, 2, false},
			{"end below key", "c", "a", pb.Compare_EQUAL, 0, true},
			{"everything", "\x00", "\x00", pb.Compare_LESS, 3, true},
		} {
			compare := CompareVersion(r.key, r.result, r.n)
			compare.RangeEnd = []byte(r.end)
			answer := Ask(c, r.name, c.KV.Txn, &pb.TxnRequest{Compare: []*pb.Compare{compare}})
			if answer.Succeeded != r.holds {
				c.Errorf("%s: %v", r.name, answer.Succeeded)
			}
		}
		value := func(key, end, value string, result pb.Compare_CompareResult) *pb.Compare {
			return &pb.Compare{Key: []byte(key), RangeEnd: []byte(end), Result: result, Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: []byte(value)}}
		}
		Ask(c, "values all equal", c.KV.Txn, &pb.TxnRequest{Compare: []*pb.Compare{value("a", "c", "1", pb.Compare_EQUAL)}})
		Ask(c, "values not all equal", c.KV.Txn, &pb.TxnRequest{Compare: []*pb.Compare{value("a", "d", "1", pb.Compare_EQUAL)}})
		Ask(c, "value of an empty range", c.KV.Txn, &pb.TxnRequest{Compare: []*pb.Compare{value("x", "y", "1", pb.Compare_NOT_EQUAL)}})
		Ask(c, "all compares must hold", c.KV.Txn, &pb.TxnRequest{
			Compare: []*pb.Compare{CompareVersion("a", pb.Compare_EQUAL, 1), CompareVersion("b", pb.Compare_EQUAL, 1)},
			Success: []*pb.RequestOp{OpGet("a")}, Failure: []*pb.RequestOp{OpGet("b")}})
	})
}

func TestTxnDeleteThenPutThatKeepsTheValueIsNoCrash(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Put("a", "1")
		request := TxnOf(OpDelete("a", "\x00"), OpPutWith(&pb.PutRequest{Key: []byte("a"), IgnoreValue: true}))
		if !c.Server.Real() { // real etcd panics on it, now and at every restart
			if _, err := c.KV.Txn(c.Context(), request); err == nil {
				c.Error("accepted")
			}
		}
		c.Everything("still serves")
	})
}

// After a conflict, an apiserver waits until its cache has the revision in the header of the failed transaction. So that
// must not be older than any write that was in the way, and not newer than the store.
func TestAFailedTxnWithoutElseSaysARevisionThatHasAllAcknowledgedWrites(t *testing.T) {
	OnBoth(t, func(c *Case) {
		revision := c.Put("a", "0").Header.Revision
		stale := &pb.TxnRequest{Compare: []*pb.Compare{CompareVersion("a", pb.Compare_EQUAL, 0)}, Success: []*pb.RequestOp{OpPut("a", "x")}}
		failed := func() int64 {
			answer, err := c.KV.Txn(c.Context(), stale)
			if err != nil || answer.Succeeded || len(answer.Responses) > 0 {
				c.Fatal(answer, err)
			}
			return answer.Header.Revision
		}
		if said := failed(); said != revision {
			c.Errorf("at rest: revision %d instead of %d", said, revision)
		}

		const writers, writes = 8, 250
		var newest atomic.Int64
		var writing sync.WaitGroup
		for writer := range writers {
			writing.Go(func() {
				for range writes {
					answer, err := c.KV.Put(c.Context(), &pb.PutRequest{Key: fmt.Append(nil, "a", writer%2), Value: []byte("1")})
					if err != nil {
						c.Error(err)
						return
					}
					for known := newest.Load(); known < answer.Header.Revision; known = newest.Load() {
						newest.CompareAndSwap(known, answer.Header.Revision)
					}
				}
			})
		}
		over := make(chan struct{})
		go func() {
			writing.Wait()
			close(over)
		}()
		for round := 0; ; round++ {
			acknowledged := newest.Load()
			said := failed()
			now, err := c.KV.Range(c.Context(), &pb.RangeRequest{Key: []byte("a")})
			if err != nil {
				c.Fatal(err)
			}
			if said < acknowledged || said > now.Header.Revision {
				c.Errorf("round %d: revision %d, not between %d and %d", round, said, acknowledged, now.Header.Revision)
			}
			select {
			case <-over:
				return
			default:
			}
		}
	})
}
