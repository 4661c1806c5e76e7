package api

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// A new server has no read threads, like one that has been idle.
func TestServerKeepsServingWhenThreadCreationFails(t *testing.T) {
	NeedsEtched(t)
	needsRoot(t)
	t.Parallel()
	// The limit does not bind root. The capability lets the user reach the files of the test.
	asUser := func(program string) []string {
		return []string{"setpriv", "--reuid=54329", "--inh-caps=+dac_override", "--ambient-caps=+dac_override", program}
	}
	server := StartBy(t, Etched, Way{Through: asUser})
	RunProgram(t, "setpriv", "--reuid=54329", "prlimit", "--nproc=1:", fmt.Sprint("--pid=", server.Pid()))
	kv := pb.NewKVClient(server.Dial(t))
	for key := range byte(8) {
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte{key}, Value: make([]byte, 256<<10)})
		require.NoError(t, err)
	}
	list, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	require.NoError(t, err)
	require.Len(t, list.Kvs, 8)
	_, err = kv.Compact(t.Context(), &pb.CompactionRequest{Revision: 5, Physical: true})
	require.NoError(t, err)
}
