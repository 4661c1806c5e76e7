package proxies

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

func TestPausedListSurvivesAndDoesNotBlockPhysicalCompaction(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		// With this limit, etched reads the list in several windows.
		server := StartIn(t, kind, []string{"GOMEMLIMIT=128MiB"})
		want, conn := putRandomValues(t, server, listKeys, valueBytes), server.Dial(t)
		kv := pb.NewKVClient(conn)
		var lists []*lazyCall
		for range 3 {
			list := beginCall(t, dialSmallWindow(t, server.Client), "KV/Range", firstKeys(listKeys))
			_, err := list.stream.Header()
			require.NoError(t, err)
			lists = append(lists, list)
		}
		deleted, err := kv.DeleteRange(soon(t), &pb.DeleteRangeRequest{Key: listKey(0), RangeEnd: listKey(listKeys)})
		require.NoError(t, err)
		_, err = kv.Compact(soon(t), &pb.CompactionRequest{Revision: deleted.Header.Revision, Physical: true})
		require.NoError(t, err, kind)
		maintenance := pb.NewMaintenanceClient(conn)
		_, err = maintenance.Defragment(soon(t), &pb.DefragmentRequest{})
		require.NoError(t, err, kind)
		status, err := maintenance.Status(soon(t), &pb.StatusRequest{})
		require.NoError(t, err)
		require.Less(t, status.DbSizeInUse, int64(listKeys*valueBytes/4), kind)
		for _, list := range lists {
			require.Equal(t, want, list.finish(), kind)
		}
	}
}
