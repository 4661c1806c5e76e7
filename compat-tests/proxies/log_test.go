package proxies

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// messagesIn are the requests and answers in the log of a proxy, sorted, because those of different calls have no order.
func messagesIn(t *testing.T, log string) []string {
	t.Helper()
	var found []string
	for line := range strings.SplitSeq(log, "\n") {
		var fields map[string]any
		if json.Unmarshal([]byte(line), &fields) != nil || !strings.Contains(fmt.Sprint(fields["msg"]), "payload logged as") {
			continue
		}
		if fields["grpc.request.error"] == "EOF" {
			continue // etcd writes an empty request when a client has sent all
		}
		if from := fmt.Sprint(fields["peer.address"]); !strings.HasPrefix(from, "127.0.0.1:") {
			t.Errorf("a message from %s", from)
		}
		for _, name := range []string{"level", "ts", "caller", "peer.address"} {
			delete(fields, name)
		}
		for _, name := range []string{"grpc.request.content", "grpc.response.content"} {
			text, isThere := fields[name].(string)
			var content map[string]any
			if !isThere || json.Unmarshal([]byte(text), &content) != nil {
				continue
			}
			delete(content, "header")
			delete(content, "blob") // of a snapshot
			fields[name] = content
		}
		text, err := json.Marshal(fields)
		if err != nil {
			t.Fatal(err)
		}
		found = append(found, string(text))
	}
	slices.Sort(found)
	return slices.Compact(found)
}

func TestAProxyLogsMessagesWhenAskedTo(t *testing.T) {
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		proxy := before(t, startSettled(t, kind), "--experimental-enable-grpc-logging", "--debug")
		connection, ctx := DialAddress(t, proxy.Address), soon(t)
		must := func(_ any, err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		kv := pb.NewKVClient(connection)
		must(kv.Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: []byte("<v>"), PrevKv: true}))
		must(kv.Range(ctx, &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), SortOrder: pb.RangeRequest_DESCEND}))
		if _, err := kv.Put(ctx, &pb.PutRequest{}); err == nil {
			t.Error("a Put without a key")
		}
		must(pb.NewClusterClient(connection).MemberList(ctx, &pb.MemberListRequest{}))

		// etcd's proxy can drop the first response to a renewal. The next one comes after a third of the TTL.
		must(pb.NewLeaseClient(connection).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 3, TTL: 24}))
		renewals, err := pb.NewLeaseClient(connection).LeaseKeepAlive(ctx)
		must(nil, err)
		must(nil, renewals.Send(&pb.LeaseKeepAliveRequest{ID: 3}))
		must(renewals.Recv())

		// The first watcher has a stream of its own, and the second one comes to share a watch with it.
		watches, err := pb.NewWatchClient(connection).Watch(ctx)
		must(nil, err)
		for id := range int64(2) {
			create := &pb.WatchCreateRequest{Key: []byte("w"), WatchId: id}
			must(nil, watches.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
			must(watches.Recv())
		}
		must(kv.Put(ctx, &pb.PutRequest{Key: []byte("w")}))
		must(watches.Recv())
		must(watches.Recv())

		snapshot, err := pb.NewMaintenanceClient(connection).Snapshot(ctx, &pb.SnapshotRequest{})
		must(nil, err)
		for err == nil {
			_, err = snapshot.Recv()
		}
		Eventually(t, "the end of the snapshot is in the log", func() bool { return strings.Contains(proxy.Log(), `\"version\":\"3.7.0\"`) })
		if !strings.Contains(proxy.Log(), `"level":"debug"`) {
			t.Error("--debug has no effect")
		}
		return strings.ReplaceAll(strings.Join(messagesIn(t, proxy.Log()), "\n"), proxy.Address, "<proxy>")
	})
	if etcd != etched {
		t.Errorf("ETCD:\n%s\nETCHED:\n%s", etcd, etched)
	}
}

// Not on etcd: its proxy logs passwords.
func TestAProxyLogsNoPasswords(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	proxy := before(t, Start(t, Etched), "--experimental-enable-grpc-logging")
	auth, ctx := pb.NewAuthClient(DialAddress(t, proxy.Address)), soon(t)
	if _, err := auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "u", Password: "secret"}); err != nil {
		t.Fatal(err)
	}
	if _, err := auth.UserChangePassword(ctx, &pb.AuthUserChangePasswordRequest{Name: "u", Password: "secret"}); err != nil {
		t.Fatal(err)
	}
	Eventually(t, "the last call is in the log", func() bool { return strings.Contains(proxy.Log(), `"UserChangePassword"`) })
	log := proxy.Log()
	if !strings.Contains(log, `"UserAdd"`) || !strings.Contains(log, `"UserChangePassword"`) || strings.Contains(log, "secret") {
		t.Error("a password is in the log, or the call is not")
	}
}
