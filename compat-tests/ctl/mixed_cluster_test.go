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

// startMixedCluster starts a populated cluster of etched and etcd. The user alice may only use the key `hers`.
func startMixedCluster(t *testing.T, kind harness.Kind) (members []*harness.Server, etchedMember, etcdMember *Case) {
	t.Helper()
	// A pause of some seconds must cause no election. The first one comes early.
	members = harness.StartCluster(t, []harness.Kind{harness.Etched, kind}, "--bcrypt-cost=4", "--election-timeout=4000").Members
	awaitClusterVersion(t, members, kind)
	etchedMember, etcdMember = caseOn(t, members[0]), caseOn(t, members[1])
	for _, line := range []string{"user add alice:secret", "role add her", "role grant-permission her readwrite hers", "user grant-role alice her"} {
		etchedMember.Must(strings.Fields(line)...)
	}
	populate(etchedMember)
	return members, etchedMember, etcdMember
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
	harness.EachKind(t, older, func(t *testing.T, kind harness.Kind) {
		members, etchedMember, etcdMember := startMixedCluster(t, kind)
		alwaysFalse := []*pb.Compare{{Key: []byte("hers"), Result: pb.Compare_LESS}}
		for _, row := range []struct {
			key      string
			revision int64
			refusal  string
		}{{"hers", 2, "compacted"}, {"hers", 1000, "future revision"}, {"his", 0, "permission denied"}, {"hers", 5, ""}} {
			ops := []*pb.RequestOp{
				{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("hers")}}},
				{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(row.key), Revision: row.revision}}},
			}
			for _, txn := range []*pb.TxnRequest{{Success: ops}, {Compare: alwaysFalse, Failure: ops}} {
				response, err := etchedMember.KV.Txn(etchedMember.as("alice"), txn)
				if row.refusal == "" {
					require.Len(t, response.GetResponses(), 2, err)
				} else {
					require.ErrorContains(t, err, row.refusal)
				}
			}
			if row.key == "hers" {
				response, err := etchedMember.KV.Txn(etchedMember.as("alice"), &pb.TxnRequest{Success: ops[:1], Failure: ops})
				require.Len(t, response.GetResponses(), 1, "a read in the other branch does not count: %v", err)
			}
			requireAllHaveState(t, members, storedState(t, etchedMember.Server))
		}
		require.NotContains(t, etchedMember.Server.Log(), "comparing hashes")
		// All members refuse this one, but etched cannot know that.
		_, err := etcdMember.KV.Txn(etcdMember.as("alice"), &pb.TxnRequest{Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deleteAll}}}})
		require.ErrorContains(t, err, "permission denied")
		harness.Within(t, 2*time.Minute, "a comparison", func() bool { return strings.Contains(etchedMember.Server.Log(), "finished peer corruption check") })
		require.Empty(t, etchedMember.Must(asRoot, "alarm", "list"))

		etchedMember.raiseNoSpace()
		_, err = etchedMember.KV.DeleteRange(etchedMember.as("alice"), deleteAll)
		require.ErrorContains(t, err, "permission denied")
		_, err = etchedMember.Lease.LeaseRevoke(etchedMember.as("alice"), &pb.LeaseRevokeRequest{ID: 0x4d2})
		require.ErrorContains(t, err, "permission denied")
		_, err = pb.NewAuthClient(etchedMember.Conn).UserDelete(etchedMember.Context(), &pb.AuthUserDeleteRequest{Name: "alice"})
		require.ErrorContains(t, err, "user name is empty")
		require.Equal(t, "1\n", etchedMember.Must("--user=alice:secret", "del", "hers"))
		requireAllHaveState(t, members, storedState(t, etchedMember.Server))
	})
}

func TestCorruptAlarmIsRaisedWhenEtcd35SkipsPermissionCheck(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		_, etchedMember, etcdMember := startMixedCluster(t, kind)
		etchedMember.raiseNoSpace()
		// An entry of its own shows that this member has applied all earlier ones.
		etcdMember.Must(asRoot, "alarm", "list")
		_, err := etcdMember.KV.DeleteRange(etcdMember.as("alice"), deleteAll)
		require.NoError(t, err, "etcd 3.5 checks no permissions during an alarm")
		harness.Within(t, 2*time.Minute, "the alarm", func() bool { return strings.Contains(etchedMember.Server.Log(), "CORRUPT") })
	})
}

func TestErrorIsLoggedWhenEtcd35ChangesUsersWithoutPermission(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		_, etchedMember, etcdMember := startMixedCluster(t, kind)
		etcdMember.raiseNoSpace()
		require.NotContains(t, etchedMember.Server.Log(), "refused a change of users")
		_, err := pb.NewAuthClient(etcdMember.Conn).UserDelete(etcdMember.Context(), &pb.AuthUserDeleteRequest{Name: "alice"})
		require.NoError(t, err)
		harness.Within(t, time.Minute, "an error in the log", func() bool {
			return strings.Contains(etchedMember.Server.Log(), "refused a change of users")
		})
	})
}

// Some protobuf libraries send fields that are empty. etcd never has those in its log.
func TestExplicitEmptyRangeEndDeletesOneKeyOnOlderMember(t *testing.T) {
	harness.EachKind(t, older, func(t *testing.T, kind harness.Kind) {
		members, etchedMember, _ := startMixedCluster(t, kind)
		deletion := &pb.DeleteRangeRequest{Key: []byte("hers")}
		// Field 2, with no bytes.
		deletion.ProtoReflect().SetUnknown([]byte{0x12, 0})
		etchedMember.Must(asRoot, "put", "his", "stays")
		_, err := etchedMember.KV.DeleteRange(etchedMember.as("alice"), deletion)
		require.NoError(t, err)
		_, err = etchedMember.KV.Txn(etchedMember.as("alice"), &pb.TxnRequest{Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deletion}}}})
		require.NoError(t, err)
		for _, s := range members {
			require.Contains(t, caseOn(t, s).Must(asRoot, "get", "his"), "stays", s.Kind)
		}
	})
}

func TestV2WriteStopsNeitherEtchedNorRollback(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		cluster := harness.PrepareCluster(t, []harness.Kind{kind, harness.Etched}, "--election-timeout=4000")
		etcdMember, etchedMember := cluster.Members[0], cluster.Members[1]
		etcdMember.SetEnv("ETCD_ENABLE_V2=true")
		cluster.Begin(t)
		awaitClusterVersion(t, cluster.Members, kind)
		snapshot, settings := filepath.Join(t.TempDir(), "snapshot"), filepath.Join(t.TempDir(), "settings")
		caseOn(t, etcdMember).Must("snapshot", "save", snapshot)
		response, err := http.PostForm(etcdMember.URL()+"/v2/keys/net?value=x", nil)
		require.NoError(t, err)
		response.Body.Close()
		harness.Eventually(t, "an error in the log", func() bool { return strings.Contains(etchedMember.Log(), "skipped a write of the v2 API") })
		caseOn(t, etchedMember).Put("a", "1")
		etchedMember.Kill()
		migrateBack(t, etchedMember, kind)
		etchedMember.Restart(t)
		require.Equal(t, "a\n1\n", caseOn(t, etchedMember).Must("get", "a"))

		etcdMember.Stop(t)
		require.NoError(t, os.WriteFile(filepath.Join(etcdMember.DataDir, "member", "drop-v2-data"), nil, 0o600))
		for code, message := range []string{"add to FILE: feature-gates: HoldClusterVersion", "turn off enable-v2"} {
			require.NoError(t, os.WriteFile(settings, fmt.Append(nil, "enable-v2: ", code == 1), 0o600))
			require.Contains(t, rehearse(t, code, snapshot, etcdMember.DataDir, "--settings", settings), message)
		}
	})
}

func TestClusterVersion35AllowsOneLearnerAndNoDowngrade(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		src := sourceOf(t, kind)
		awaitClusterVersion(t, []*harness.Server{src.Server}, kind)
		src.Server.Stop(t)
		etchedMember := etched(t, "--data-dir", src.Server.DataDir, "--feature-gates=HoldClusterVersion=true", "--max-learners=2")
		etchedMember.Must("member", "add", "x", "--learner", "--peer-urls=http://"+harness.FreePort(t))
		_, output, _ := etchedMember.Execute("", "member", "add", "y", "--learner", "--peer-urls=http://"+harness.FreePort(t))
		require.Contains(t, output, "too many learner")
		_, output, _ = etchedMember.Execute("", "downgrade", "enable", "3.4")
		require.Contains(t, output, "invalid downgrade target")
	})
}

func TestConversionIsRejectedWithUnsafeEtcdPeer(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		// The other member only tells its release.
		var release atomic.Value
		release.Store("3.5.35")
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		routes := http.NewServeMux()
		routes.HandleFunc("/version", func(w http.ResponseWriter, _ *http.Request) {
			if release.Load() == "" {
				panic(http.ErrAbortHandler)
			}
			fmt.Fprintf(w, `{"etcdserver":%q,"etcdcluster":"3.5.0"}`, release.Load())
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
	harness.EachKind(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		cluster := harness.StartCluster(t, []harness.Kind{kind})
		awaitClusterVersion(t, cluster.Members, kind)
		etchedMember := cluster.Prepare(t, harness.Etched)
		caseOn(t, cluster.Members[0]).Must("member", "add", etchedMember.Name(), "--learner", "--peer-urls="+etchedMember.PeerURL())
		initial := "--initial-cluster=" + cluster.Initial() + "," + etchedMember.Name() + "=" + etchedMember.PeerURL()
		require.Contains(t, etchedMember.Refused(t, initial, "--initial-cluster-state=existing", "--max-learners=2"), "exactly one learner")
		cluster.Join(t, etchedMember)
	})
}

func TestInPlaceConversionResumesAfterAnyStep(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd36}, func(t *testing.T, kind harness.Kind) {
		etchedMember := etched(t)
		etchedMember.Put("a", "1")
		etchedMember.Must("member", "add", "y", "--learner", "--peer-urls=http://"+harness.FreePort(t))
		data := etchedMember.Server.DataDir
		command := []string{"migrate", "--to", string(kind), "--in-place", "--data-dir", data}
		for _, refusal := range []string{"in use", "Stop ALL members"} {
			_, output, code := execute(t, "etchedutl", command...)
			require.NotZero(t, code)
			require.Contains(t, output, refusal)
			etchedMember.Server.Stop(t)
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
			require.Contains(t, etchedutlOutput(t, append(command, "--all-stopped")...), "now is a data directory of etcd-3.6")
		}
		require.Contains(t, etchedutlOutput(t, command...), "nothing has changed")
		require.Equal(t, "a\n1\n", sourceOf(t, kind, "--data-dir", data).Must("get", "a"))
	})
}
