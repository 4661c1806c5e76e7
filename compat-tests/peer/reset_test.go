package peer

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

func TestACompactionAskedOfUsTakesNoKeyFromMembersOfEtcd(t *testing.T) {
	t.Run("etched", func(t *testing.T) {
		if (&Server{Kind: Etched}).Real() {
			t.Skip("it ends an etcd")
		}
		cluster := StartCluster(t, []Kind{Etched, Etcd, Etcd}, StableLeader)
		ours := newClient(t, cluster.Members[0])
		ours.put("0", "stays")
		ours.put("a", "old")
		reset, err := ours.kv.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte{0}}}},
			{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("a"), Value: []byte("new")}}},
		}})
		require.NoError(t, err)
		at := reset.Header.Revision
		if _, err := ours.kv.Compact(t.Context(), &pb.CompactionRequest{Revision: at, Physical: true}); err != nil {
			t.Fatalf("compact: %v", err)
		}
		var first uint32
		for number, server := range cluster.Members {
			client := newClient(t, server)
			client.get("a", "new")
			hash, err := client.maintenance.HashKV(t.Context(), &pb.HashKVRequest{Revision: at})
			require.NoError(t, err)
			if number == 0 {
				first = hash.Hash
			} else if hash.Hash != first {
				t.Errorf("member %d has hash %d, the first %d", number, hash.Hash, first)
			}
		}
	})
}
