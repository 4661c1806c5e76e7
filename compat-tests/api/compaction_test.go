package api

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

func TestPhysicalCompactionReturnsWhileLaterCompactionsArrive(t *testing.T) {
	OnBoth(t, func(c *Case) {
		var revision int64
		for round := range 40 {
			puts := &pb.TxnRequest{}
			for number := range 100 {
				put := &pb.PutRequest{Key: fmt.Appendf(nil, "key%d-%d", round%20, number)}
				puts.Success = append(puts.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
			}
			revision = Call(c, c.KV.Txn, puts).Header.Revision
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
		// The flags make a compaction take about a second, so many others arrive during each.
		timeout := time.After(30 * time.Second)
		for {
			select {
			case err := <-returned:
				require.NoError(c, err)
				return
			case <-timeout:
				require.FailNow(c, "the first compaction has not returned")
			default:
				put := Call(c, c.KV.Put, &pb.PutRequest{Key: []byte("a")})
				Call(c, c.KV.Compact, &pb.CompactionRequest{Revision: put.Header.Revision})
			}
		}
	}, "--compaction-batch-limit=100", "--compaction-sleep-interval=30ms")
}
