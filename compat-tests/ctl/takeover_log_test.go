package ctl

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// etcd keeps its log up to the last snapshot of raft's, and that can be gigabytes beside a small database.

//test:long
func TestALogFarLargerThanItsDatabaseTakesNoMemoryOfWhoTakesItOver(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	const writes, largest = 300, 200
	from := source(t)
	value := bytes.Repeat([]byte("x"), 1<<20)
	for i := range writes {
		put, err := from.KV.Put(from.Context(), &pb.PutRequest{Key: []byte("key"), Value: value})
		require.NoError(t, err)
		if i%20 == 19 {
			compact := &pb.CompactionRequest{Revision: put.Header.Revision, Physical: true}
			if _, err := from.KV.Compact(from.Context(), compact); err != nil {
				t.Fatal(err)
			}
		}
	}
	hash, err := from.Maintenance.HashKV(from.Context(), &pb.HashKVRequest{})
	require.NoError(t, err)
	from.Server.Kill()
	served := harness.Start(t, harness.Etched, "--data-dir", from.Server.DataDir)
	if peak := int(harness.MemoryBytes(t, served.Pid(), "VmHWM") >> 20); peak > largest {
		t.Errorf("%d MiB of memory for a log of %d", peak, writes)
	}
	after, err := pb.NewMaintenanceClient(served.Dial(t)).HashKV(t.Context(), &pb.HashKVRequest{})
	if err != nil || after.Hash != hash.Hash {
		t.Errorf("%v, %v instead of %v", err, after, hash)
	}
}
