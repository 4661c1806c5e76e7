package clusters

import (
	"fmt"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"

	"etched.local/compat-tests/support/collector"
	. "etched.local/compat-tests/support/harness"
)

func TestTracedRequestsSayHowLongTheOtherMembersTook(t *testing.T) {
	t.Parallel()
	spans := collector.Start(t)
	cluster := StartCluster(t, []Kind{Etched, Etched, Etched}, StableLeader,
		"--enable-distributed-tracing", "--distributed-tracing-address="+spans.Address)
	for number, member := range cluster.Members {
		parent := fmt.Sprintf("00-%032x-%016x-01", number+1, 1)
		ctx := metadata.AppendToOutgoingContext(t.Context(), "traceparent", parent)
		client := pb.NewKVClient(member.Dial(t))
		if _, err := client.Put(ctx, &pb.PutRequest{Key: []byte("a")}); err != nil {
			t.Fatal(err)
		}
		for _, serializable := range []bool{false, true} {
			if _, err := client.Range(ctx, &pb.RangeRequest{Key: []byte("a"), Serializable: serializable}); err != nil {
				t.Fatal(err)
			}
		}
	}
	all := spans.Await(t, "the spans of all calls", func(all []collector.Span) bool {
		return len(collector.Named(all, "etcdserverpb.KV/Put", "etcdserverpb.KV/Range")) == 3*len(cluster.Members)
	})
	for number, member := range cluster.Members {
		trace := fmt.Sprintf("%032x", number+1)
		var names []string
		for _, span := range collector.Named(all, "queue", "log write", "fdatasync", "quorum", "apply", "read index") {
			if span.Trace == trace {
				names = append(names, span.Name)
			}
		}
		slices.Sort(names)
		if fmt.Sprint(names) != "[apply fdatasync log write queue quorum read index]" {
			t.Errorf("%s has %q", member.Name(), names)
		}
	}
}
