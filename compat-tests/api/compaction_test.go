package api

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

func TestPhysicalCompactionReturnsWhileLaterCompactionsArrive(t *testing.T) {
	OnBoth(t, func(c *Case) {
		putBatch := func(prefix string) int64 {
			puts := &pb.TxnRequest{}
			for number := range 100 {
				put := &pb.PutRequest{Key: fmt.Appendf(nil, "%s-%d", prefix, number)}
				puts.Success = append(puts.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
			}
			return Call(c, c.KV.Txn, puts).Header.Revision
		}
		var revision int64
		for round := range 40 {
			revision = putBatch(fmt.Sprint("key", round%20))
		}
		returned := make(chan error, 1)
		go func() {
			_, err := c.KV.Compact(c.Context(), &pb.CompactionRequest{Revision: revision, Physical: true})
			returned <- err
		}()
		c.Eventually("the first compaction has begun", func() bool {
			_, err := c.KV.Range(c.Context(), &pb.RangeRequest{Key: []byte("a"), Revision: revision - 1})
			return err != nil
		})
		for {
			select {
			case err := <-returned:
				require.NoError(c, err)
				return
			default:
				// Each compaction finds more old revisions in the first keys than fit into one batch.
				putBatch("a")
				putBatch("a")
				Call(c, c.KV.Compact, &pb.CompactionRequest{Revision: putBatch("a")})
			}
		}
	}, "--compaction-batch-limit=100", "--compaction-sleep-interval=30ms")
}
