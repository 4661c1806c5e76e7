package kube

import (
	"sync/atomic"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"etched.local/compat-tests/support/harness"
)

// rangeStream is the call that a store older than etcd 3.7 does not have.
const rangeStream = "/etcdserverpb.KV/RangeStream"

// refusing stands between an apiserver and a store and refuses RangeStream as an older store would;
// all else goes through as it is.
type refusing struct {
	address string
	refused atomic.Int64
}

func startRefusing(t testing.TB, store *harness.Server) *refusing {
	t.Helper()
	r := &refusing{}
	r.address = harness.InterceptCalls(t, store, func(method string) error {
		if method != rangeStream {
			return nil
		}
		r.refused.Add(1)
		return status.Errorf(codes.Unimplemented, "unknown method %s", method)
	})
	return r
}
