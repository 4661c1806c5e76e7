package ctl

// Requests and releases with which a cluster of etched and an older etcd could diverge.

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"

	"etched.local/compat-tests/support/harness"
)

// mixture is a populated cluster of etched and etcd. The user alice may only use the key `hers`.
func mixture(t *testing.T, kind harness.Kind) (members []*harness.Server, own, old *Case) {
	t.Helper()
	// A pause of some seconds must cause no election. The first one comes early.
	members = harness.StartCluster(t, []harness.Kind{harness.Etched, kind}, "--bcrypt-cost=4", "--election-timeout=4000").Members
	awaitClusterVersion(t, members, kind)
	own, old = caseOn(t, members[0]), caseOn(t, members[1])
	for _, line := range []string{"user add alice:secret", "role add her", "role grant-permission her readwrite hers", "user grant-role alice her"} {
		own.Must(strings.Fields(line)...)
	}
	populate(own)
	return members, own, old
}

func (c *Case) as(user string) context.Context {
	c.Helper()
	login, err := pb.NewAuthClient(c.Conn).Authenticate(c.Context(), &pb.AuthenticateRequest{Name: user, Password: "secret"})
	require.NoError(c, err)
	return metadata.AppendToOutgoingContext(c.Context(), "token", login.Token)
}

func (c *Case) raiseNoSpace() {
	c.Helper()
	_, err := c.Maintenance.Alarm(c.as("root"), &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE})
	require.NoError(c, err)
}

var deleteAll = &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}

func TestRequestRejectedByEtchedIsNotAppliedByOlderMember(t *testing.T) {
	eachRelease(t, older, func(t *testing.T, kind harness.Kind) {
		members, own, old := mixture(t, kind)
		never := []*pb.Compare{{Key: []byte("hers"), Result: pb.Compare_LESS}}
		for _, row := range []struct {
			key      string
			revision int64
			refusal  string
		}{{"hers", 2, "compacted"}, {"hers", 1000, "future revision"}, {"his", 0, "permission denied"}, {"hers", 5, ""}} {
			ops := []*pb.RequestOp{
				{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("hers")}}},
				{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(row.key), Revision: row.revision}}},
			}
			for _, txn := range []*pb.TxnRequest{{Success: ops}, {Compare: never, Failure: ops}} {
				answer, err := own.KV.Txn(own.as("alice"), txn)
				if row.refusal == "" {
					require.Len(t, answer.GetResponses(), 2, err)
				} else {
					require.ErrorContains(t, err, row.refusal)
				}
			}
			if row.key == "hers" {
				answer, err := own.KV.Txn(own.as("alice"), &pb.TxnRequest{Success: ops[:1], Failure: ops})
				require.Len(t, answer.GetResponses(), 1, "a read in the other branch does not count: %v", err)
			}
			allHold(t, members, holdings(t, own.Server))
		}
		require.NotContains(t, own.Server.Log(), "comparing hashes")
		// All members refuse this one, but etched cannot know that.
		_, err := old.KV.Txn(old.as("alice"), &pb.TxnRequest{Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deleteAll}}}})
		require.ErrorContains(t, err, "permission denied")
		harness.Within(t, 2*time.Minute, "a comparison", func() bool { return strings.Contains(own.Server.Log(), "finished peer corruption check") })
		require.Empty(t, own.Must(asRoot, "alarm", "list"))

		own.raiseNoSpace()
		_, err = own.KV.DeleteRange(own.as("alice"), deleteAll)
		require.ErrorContains(t, err, "permission denied")
		_, err = own.Lease.LeaseRevoke(own.as("alice"), &pb.LeaseRevokeRequest{ID: 0x4d2})
		require.ErrorContains(t, err, "permission denied")
		_, err = pb.NewAuthClient(own.Conn).UserDelete(own.Context(), &pb.AuthUserDeleteRequest{Name: "alice"})
		require.ErrorContains(t, err, "user name is empty")
		require.Equal(t, "1\n", own.Must("--user=alice:secret", "del", "hers"))
		allHold(t, members, holdings(t, own.Server))
	})
}

func TestCorruptAlarmIsRaisedWhenEtcd35SkipsPermissionCheck(t *testing.T) {
	eachRelease(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		_, own, old := mixture(t, kind)
		own.raiseNoSpace()
		// An entry of its own shows that this member has applied all earlier ones.
		old.Must(asRoot, "alarm", "list")
		_, err := old.KV.DeleteRange(old.as("alice"), deleteAll)
		require.NoError(t, err, "etcd 3.5 checks no permissions during an alarm")
		harness.Within(t, 2*time.Minute, "the alarm", func() bool { return strings.Contains(own.Server.Log(), "CORRUPT") })
	})
}

func TestErrorIsLoggedWhenEtcd35ChangesUsersWithoutPermission(t *testing.T) {
	eachRelease(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		_, own, old := mixture(t, kind)
		old.raiseNoSpace()
		require.NotContains(t, own.Server.Log(), "refused a change of users")
		_, err := pb.NewAuthClient(old.Conn).UserDelete(old.Context(), &pb.AuthUserDeleteRequest{Name: "alice"})
		require.NoError(t, err)
		harness.Within(t, time.Minute, "an error in the log", func() bool {
			return strings.Contains(own.Server.Log(), "refused a change of users")
		})
	})
}

// Some protobuf libraries send fields that are empty. etcd never has those in its log.
func TestExplicitEmptyRangeEndDeletesOneKeyOnOlderMember(t *testing.T) {
	eachRelease(t, older, func(t *testing.T, kind harness.Kind) {
		members, own, _ := mixture(t, kind)
		deletion := &pb.DeleteRangeRequest{Key: []byte("hers")}
		// Field 2, with no bytes.
		deletion.ProtoReflect().SetUnknown([]byte{0x12, 0})
		own.Must(asRoot, "put", "his", "stays")
		_, err := own.KV.DeleteRange(own.as("alice"), deletion)
		require.NoError(t, err)
		_, err = own.KV.Txn(own.as("alice"), &pb.TxnRequest{Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deletion}}}})
		require.NoError(t, err)
		for _, s := range members {
			require.Contains(t, caseOn(t, s).Must(asRoot, "get", "his"), "stays", s.Kind)
		}
	})
}

func TestV2WriteStopsNeitherEtchedNorRollback(t *testing.T) {
	eachRelease(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		cluster := harness.PrepareCluster(t, []harness.Kind{kind, harness.Etched}, "--election-timeout=4000")
		old, own := cluster.Members[0], cluster.Members[1]
		old.SetEnv("ETCD_ENABLE_V2=true")
		cluster.Begin(t)
		awaitClusterVersion(t, cluster.Members, kind)
		snapshot, settings := filepath.Join(t.TempDir(), "snapshot"), filepath.Join(t.TempDir(), "settings")
		caseOn(t, old).Must("snapshot", "save", snapshot)
		answer, err := http.PostForm(old.URL()+"/v2/keys/net?value=x", nil)
		require.NoError(t, err)
		answer.Body.Close()
		harness.Eventually(t, "an error in the log", func() bool { return strings.Contains(own.Log(), "skipped a write of the v2 API") })
		caseOn(t, own).Put("a", "1")
		own.Kill()
		handBack(t, own, kind)
		own.Restart(t)
		require.Equal(t, "a\n1\n", caseOn(t, own).Must("get", "a"))

		old.Stop(t)
		require.NoError(t, os.WriteFile(filepath.Join(old.DataDir, "member", "drop-v2-data"), nil, 0o600))
		for code, words := range []string{"add to FILE: feature-gates: HoldClusterVersion", "turn off enable-v2"} {
			require.NoError(t, os.WriteFile(settings, fmt.Append(nil, "enable-v2: ", code == 1), 0o600))
			require.Contains(t, rehearsed(t, code, snapshot, old.DataDir, "--settings", settings), words)
		}
	})
}

func TestClusterVersion35AllowsOneLearnerAndNoDowngrade(t *testing.T) {
	eachRelease(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		from := sourceOf(t, kind)
		awaitClusterVersion(t, []*harness.Server{from.Server}, kind)
		from.Server.Stop(t)
		own := etched(t, "--data-dir", from.Server.DataDir, "--feature-gates=HoldClusterVersion=true", "--max-learners=2")
		own.Must("member", "add", "x", "--learner", "--peer-urls=http://"+harness.FreePort(t))
		_, said, _ := own.Execute("", "member", "add", "y", "--learner", "--peer-urls=http://"+harness.FreePort(t))
		require.Contains(t, said, "too many learner")
		_, said, _ = own.Execute("", "downgrade", "enable", "3.4")
		require.Contains(t, said, "invalid downgrade target")
	})
}

func TestConversionIsRejectedWithUnsafeEtcdPeer(t *testing.T) {
	eachRelease(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		// The other member only tells its release.
		var release atomic.Value
		release.Store("3.5.35")
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		routes := http.NewServeMux()
		routes.HandleFunc("/version", func(out http.ResponseWriter, _ *http.Request) {
			if release.Load() == "" {
				panic(http.ErrAbortHandler)
			}
			fmt.Fprintf(out, `{"etcdserver":%q,"etcdcluster":"3.5.0"}`, release.Load())
		})
		go func() { _ = http.Serve(listener, routes) }()
		defer listener.Close()
		// The start waits longer for an answer if the election timeout is longer.
		s := sourceOf(t, kind, "--election-timeout=3000").Server
		awaitClusterVersion(t, []*harness.Server{s}, kind)
		caseOn(t, s).Must("member", "add", "y", "--learner", "--peer-urls=http://"+listener.Addr().String())
		expect := func(other, refusal string, flags ...string) {
			t.Helper()
			s.Stop(t)
			release.Store(other)
			data := s.DataDir
			if s.Kind = harness.Etched; refusal == "" {
				s.DataDir = copied(t, data)
				s.Restart(t)
				s.Kill()
			} else {
				require.Contains(t, s.Refused(t, flags...), refusal)
			}
			s.Kind, s.DataDir = kind, data
		}
		expect("3.5.35", "exactly one learner", "--max-learners=2")
		expect("3.5.16", "")
		s.Restart(t)
		populate(caseOn(t, s))
		expect("3.5.29", "transactions without permission")
		expect("3.5.30", "")
		s.Restart(t)
		caseOn(t, s).raiseNoSpace()
		expect("3.5.35", "during an alarm")
		expect("3.5.0+held", "")
		release.Store("")
		checked(t, s.DataDir, "could not be queried", "during an alarm")
	})
}

func TestJoinIsRejectedWithUnsafeEtcdPeer(t *testing.T) {
	eachRelease(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		cluster := harness.StartCluster(t, []harness.Kind{kind})
		awaitClusterVersion(t, cluster.Members, kind)
		own := cluster.Prepare(t, harness.Etched)
		caseOn(t, cluster.Members[0]).Must("member", "add", own.Name(), "--learner", "--peer-urls="+own.PeerURL())
		initial := "--initial-cluster=" + cluster.Initial() + "," + own.Name() + "=" + own.PeerURL()
		require.Contains(t, own.Refused(t, initial, "--initial-cluster-state=existing", "--max-learners=2"), "exactly one learner")
		cluster.Join(t, own)
	})
}

func TestInPlaceConversionResumesAfterAnyStep(t *testing.T) {
	eachRelease(t, []harness.Kind{etcd36}, func(t *testing.T, kind harness.Kind) {
		own := etched(t)
		own.Put("a", "1")
		own.Must("member", "add", "y", "--learner", "--peer-urls=http://"+harness.FreePort(t))
		data := own.Server.DataDir
		command := []string{"migrate", "--to", string(kind), "--in-place", "--data-dir", data}
		for _, refusal := range []string{"in use", "Stop ALL members"} {
			_, said, code := execute(t, "etchedutl", command...)
			require.NotZero(t, code)
			require.Contains(t, said, refusal)
			own.Server.Stop(t)
		}
		// Each list of renames makes the state that a killed command leaves.
		for _, renames := range [][][2]string{
			nil,
			{{"member", "member.restore"}, {"member.etched", "member"}},
			{{"member", "member.restore"}, {"member.etched", "member.leaving"}},
			{{"member.etched", "member.leaving"}},
		} {
			for _, names := range renames {
				require.NoError(t, os.Rename(filepath.Join(data, names[0]), filepath.Join(data, names[1])))
			}
			require.Contains(t, etchedutlSays(t, append(command, "--all-stopped")...), "now is a data directory of etcd-3.6")
		}
		require.Contains(t, etchedutlSays(t, command...), "nothing has changed")
		require.Equal(t, "a\n1\n", sourceOf(t, kind, "--data-dir", data).Must("get", "a"))
	})
}
