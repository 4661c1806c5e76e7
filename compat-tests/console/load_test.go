//go:build load

package console

import (
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

const (
	folder     = "/registry/events/shop/"
	folderKeys = 100_000
	allKeys    = 1_000_000
	// Keys of one transaction.
	together = 1_000
)

// fill writes the keys of a large Kubernetes cluster: one large folder, and many small ones.
func fill(t *testing.T, server *Server) {
	t.Helper()
	kv, value := pb.NewKVClient(server.Dial(t)), []byte(strings.Repeat("x", 200))
	for start := 0; start < allKeys; start += together {
		request := &pb.TxnRequest{}
		for number := start; number < start+together; number++ {
			key := fmt.Sprintf("%s%06d", folder, number)
			if number >= folderKeys {
				key = fmt.Sprintf("/registry/pods/team-%03d/pod-%06d", number/together, number)
			}
			put := &pb.PutRequest{Key: []byte(key), Value: value}
			request.Success = append(request.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		if _, err := kv.Txn(t.Context(), request); err != nil {
			t.Fatal(err)
		}
	}
}

func TestLoad(t *testing.T) {
	NeedsEtched(t)
	for _, kind := range []Kind{Etched, Etcd} {
		t.Run(string(kind), func(t *testing.T) {
			server := Start(t, kind, fmt.Sprintf("--max-txn-ops=%d", together), "--quota-backend-bytes=8589934592")
			fill(t, server)
			browse(t, "load.mjs", []*Server{server}, "FOLDER="+folder, fmt.Sprintf("LAST=%06d", folderKeys-1))
		})
	}
}
