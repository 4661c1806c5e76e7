package ctl

// `etchedutl du` and `etchedutl quota`.

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"etched.local/compat-tests/support/harness"
)

const quotasKey = "\x00"

type prefixSize struct {
	Name                       string
	IsPrefix                   bool
	Keys                       int
	CurrentBytes, HistoryBytes int
	LimitBytes                 int
}

// askMember runs a command of etchedutl against a member.
func askMember(t *testing.T, s *harness.Server, args ...string) string {
	t.Helper()
	return etchedutlOutput(t, append(append(args, "--endpoints", s.URL()), s.Secured.Flags()...)...)
}

func diskUsage(t *testing.T, s *harness.Server, args ...string) (report struct {
	Total            prefixSize
	Entries, Largest []prefixSize
	Omitted          int
}) {
	t.Helper()
	require.NoError(t, json.Unmarshal([]byte(askMember(t, s, append([]string{"du", "-w", "json"}, args...)...)), &report))
	return report
}

func listQuotas(t *testing.T, s *harness.Server, args ...string) (report struct {
	Quotas        []prefixSize
	NotEnforcedBy []string
}) {
	t.Helper()
	output := askMember(t, s, append([]string{"quota", "list", "-w", "json"}, args...)...)
	require.NoError(t, json.Unmarshal([]byte(output), &report))
	return report
}

func putBytes(t *testing.T, client *clientv3.Client, key string, length int, options ...clientv3.OpOption) error {
	_, err := client.Put(t.Context(), key, strings.Repeat("v", length), options...)
	return err
}

func requireOverQuota(t *testing.T, err error, prefix string) {
	t.Helper()
	require.Equal(t, codes.ResourceExhausted, status.Code(err), "%v", err)
	require.ErrorContains(t, err, fmt.Sprintf("the quota of the prefix %q", prefix))
}

func compactAll(t *testing.T, client *clientv3.Client) {
	t.Helper()
	// A compaction keeps the deletions of its own revision.
	put, err := client.Put(t.Context(), "/other", "")
	require.NoError(t, err)
	_, err = client.Compact(t.Context(), put.Header.Revision, clientv3.WithCompactPhysical())
	require.NoError(t, err)
}

// addTeams enables authentication. Each team is a user whose password is its name, with a role for one prefix.
func addTeams(t *testing.T, admin *clientv3.Client, prefixes map[string]string) {
	t.Helper()
	ctx := t.Context()
	must := func(_ any, err error) { t.Helper(); require.NoError(t, err) }
	must(admin.UserAdd(ctx, "root", "root"))
	must(admin.UserGrantRole(ctx, "root", "root"))
	for name, prefix := range prefixes {
		must(admin.UserAdd(ctx, name, name))
		must(admin.RoleAdd(ctx, name))
		start := max(prefix, "\x00")
		must(admin.RoleGrantPermission(ctx, name, start, clientv3.GetPrefixRangeEnd(prefix), clientv3.PermissionType(clientv3.PermReadWrite)))
		must(admin.UserGrantRole(ctx, name, name))
	}
	must(admin.AuthEnable(ctx))
}

func TestDuCountsCurrentDataAndHistoryExactly(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	server := harness.Start(t, harness.Etched)
	client := harness.ClientOf(t, server)
	for range 40 {
		require.NoError(t, putBytes(t, client, "/billing/state", 1000))
	}
	for key, length := range map[string]int{"/billing/a": 10, "/shop/a": 5000, "/shop/b": 300, "\x1b[2J": 0} {
		require.NoError(t, putBytes(t, client, key, length))
	}
	_, err := client.Delete(t.Context(), "/shop/b")
	require.NoError(t, err)
	expected := []prefixSize{
		{Name: "/billing/", IsPrefix: true, Keys: 2, CurrentBytes: 1014 + 20, HistoryBytes: 39 * 1014},
		{Name: "/shop/", IsPrefix: true, Keys: 1, CurrentBytes: 5007, HistoryBytes: 307 + 7},
		{Name: `\x1b[2J`, Keys: 1, CurrentBytes: 4},
	}
	require.Equal(t, expected, diskUsage(t, server).Entries)
	require.Contains(t, askMember(t, server, "du"), "Most of /billing/ is the key /billing/state with 39.6 KiB, mostly history.")
	require.Equal(t, 2, diskUsage(t, server, "--limit=1").Omitted)
	require.Equal(t, "/shop/a", diskUsage(t, server, "/shop").Entries[0].Name)

	server.Kill()
	server.Restart(t)
	require.Equal(t, expected, diskUsage(t, server).Entries)
	compactAll(t, harness.ClientOf(t, server))
	require.Equal(t, prefixSize{Name: "/shop/", IsPrefix: true, Keys: 1, CurrentBytes: 5007}, diskUsage(t, server, "/shop/").Total)
}

func TestNospaceAlarmNamesWhatFillsTheDatabase(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	server := harness.Start(t, harness.Etched)
	client := harness.ClientOf(t, server)
	for _, key := range []string{"/shop/a", "/billing/state", "/billing/state", "/billing/state"} {
		require.NoError(t, putBytes(t, client, key, 1000))
	}
	alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: 1}
	_, err := pb.NewMaintenanceClient(server.Dial(t)).Alarm(t.Context(), alarm)
	require.NoError(t, err)
	const message = "alarm NOSPACE: database space exceeded; writes are refused"
	harness.Eventually(t, "the alarm's log line", func() bool { return len(server.Lines(message)) > 0 })
	require.Contains(t, server.Lines(message)[0].Text("largest"), "the prefix /billing/ with 3.0 KiB, mostly history")
}

func TestQuotaRefusesEveryKindOfWriteAndNothingElse(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	server := harness.Start(t, harness.Etched)
	client, conn, ctx := harness.ClientOf(t, server), server.Dial(t), t.Context()
	locks, elections := v3lockpb.NewLockClient(conn), v3electionpb.NewElectionClient(conn)
	must := func(_ any, err error) { t.Helper(); require.NoError(t, err) }
	refused := func(_ any, err error) { t.Helper(); requireOverQuota(t, err, "/a/") }
	lease, err := client.Grant(ctx, 600)
	require.NoError(t, err)
	held, err := locks.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("/a/lock"), Lease: int64(lease.ID)})
	require.NoError(t, err)
	won, err := elections.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte("/a/vote"), Lease: int64(lease.ID)})
	require.NoError(t, err)
	require.NoError(t, putBytes(t, client, "/a/b/large", 5000))
	used := diskUsage(t, server, "/a/").Total.CurrentBytes
	askMember(t, server, "quota", "set", "/a/b/", "1MiB")
	askMember(t, server, "quota", "set", "/a/", fmt.Sprint(used+100))

	// The outer quota applies too, a kept value counts, and a transaction counts with its larger branch.
	refused(client.Put(ctx, "/a/b/large", "", clientv3.WithIgnoreValue()))
	half := func(key string) clientv3.Op { return clientv3.OpPut(key, strings.Repeat("v", 50-len(key))) }
	refused(client.Txn(ctx).Then(half("/a/1"), half("/a/2"), clientv3.OpTxn(nil, nil, []clientv3.Op{half("/a/3")})).Commit())
	must(client.Txn(ctx).Then(half("/a/1"), half("/a/2"), half("/b/3")).Else(half("/a/3"), half("/a/4")).Commit())
	require.Equal(t, float64(used+100), harness.Sample(t, server.Metrics(t), `etched_prefix_quota_used_bytes{prefix="/a/"}`))
	require.Equal(t, float64(1<<20), harness.Sample(t, server.Metrics(t), `etched_prefix_quota_bytes{prefix="/a/b/"}`))

	refused(client.Put(ctx, "/a/", ""))
	refused(locks.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("/a/other"), Lease: int64(lease.ID)}))
	refused(elections.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte("/a/other"), Lease: int64(lease.ID)}))
	refused(elections.Proclaim(ctx, &v3electionpb.ProclaimRequest{Leader: won.Leader, Value: []byte("v")}))
	body := fmt.Appendf(nil, `{"key": %q}`, base64.StdEncoding.EncodeToString([]byte("/a/json")))
	response, err := http.Post(server.URL()+"/v3/kv/put", "application/json", bytes.NewReader(body))
	require.NoError(t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.Equal(t, http.StatusTooManyRequests, response.StatusCode)
	require.Contains(t, string(text), "etchedutl quota set")

	must(client.Put(ctx, "/a", "beside the prefix"))
	must(client.Get(ctx, "/a/", clientv3.WithPrefix()))
	must(client.KeepAliveOnce(ctx, lease.ID))
	must(locks.Unlock(ctx, &v3lockpb.UnlockRequest{Key: held.Key}))
	must(client.Txn(ctx).Then(clientv3.OpDelete("/a/b/large")).Commit())
	must(client.Revoke(ctx, lease.ID))
	alarms, err := client.AlarmList(ctx)
	require.NoError(t, err)
	require.Empty(t, alarms.Alarms)
	refused(client.Put(ctx, "/a/1", ""))
	compactAll(t, client)
	require.NoError(t, putBytes(t, client, "/a/1", 4000))
	askMember(t, server, "quota", "remove", "/a/")
	require.NoError(t, putBytes(t, client, "/a/1", 40_000))
}

func TestConcurrentWritesExceedAQuotaOnlyByThoseInFlight(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	server := harness.Start(t, harness.Etched)
	client := harness.ClientOf(t, server)
	askMember(t, server, "quota", "set", "/a/", "1MiB")
	var writers sync.WaitGroup
	for writer := range 300 {
		writers.Go(func() {
			if err := putBytes(t, client, fmt.Sprint("/a/", writer), 200_000); err != nil {
				assert.Equal(t, codes.ResourceExhausted, status.Code(err), "%v", err)
			}
		})
	}
	writers.Wait()
	// The clients have sent 60 MB. The window has 2 MiB, and at most 32 on a slow machine.
	require.Less(t, listQuotas(t, server).Quotas[0].CurrentBytes, (1+32)<<20+200_100)
}

func TestOnlyAnAdministratorChangesQuotas(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	server := harness.Start(t, harness.Etched, "--bcrypt-cost=4")
	addTeams(t, harness.ClientOf(t, server), map[string]string{"all": "", "shop": "/shop/"})
	all, ctx := harness.ClientAs(t, "all", "all", server.Client), t.Context()
	denied := func(_ any, err error) { t.Helper(); require.ErrorIs(t, err, rpctypes.ErrPermissionDenied) }
	fails := func(text string, args ...string) {
		t.Helper()
		_, stderr, code := execute(t, "etchedutl", append(args, "--endpoints", server.URL())...)
		require.NotZero(t, code)
		require.Contains(t, stderr, text)
	}

	// Without quotas, the reserved key is an ordinary one.
	require.NoError(t, putBytes(t, all, quotasKey, 1))
	fails("holds other data", "quota", "set", "/a/", "1", "--user=root:root")
	deleted, err := all.Delete(ctx, "", clientv3.WithPrefix())
	require.NoError(t, err)
	require.EqualValues(t, 1, deleted.Deleted)
	fails("root role", "quota", "set", "/a/", "1", "--user=all:all")

	askMember(t, server, "quota", "set", "/a/", "1", "--user=root:root")
	askMember(t, server, "quota", "set", "/shop/", "1KB", "--user=root:root")
	fails("root role", "quota", "remove", "/a/", "--user=all:all")
	denied(all.Put(ctx, quotasKey, ""))
	denied(all.Delete(ctx, quotasKey))
	denied(all.Txn(ctx).Then(clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpDelete(quotasKey)}, nil)).Commit())
	_, err = v3lockpb.NewLockClient(all.ActiveConnection()).Unlock(ctx, &v3lockpb.UnlockRequest{Key: []byte(quotasKey)})
	require.ErrorContains(t, err, "permission denied")
	everything := clientv3.OpDelete("", clientv3.WithPrefix())
	for _, op := range []clientv3.Op{everything, clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpTxn(nil, []clientv3.Op{everything}, nil)}, nil)} {
		require.NoError(t, putBytes(t, all, "\x00\x00", 1))
		_, err = all.Do(ctx, op)
		require.NoError(t, err)
		left, err := all.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithCountOnly())
		require.NoError(t, err)
		require.EqualValues(t, 1, left.Count)
		requireOverQuota(t, putBytes(t, all, "/a/", 0), "/a/")
	}

	// Neither an export nor an import includes the quotas.
	require.NoError(t, putBytes(t, all, "/b", 1))
	file := filepath.Join(t.TempDir(), "all.yaml")
	askMember(t, server, "keys", "export", "--all", "--output", file, "--user=root:root")
	askMember(t, server, "quota", "set", "/s", "5000", "--user=root:root")
	require.Contains(t, askMember(t, server, "keys", "import", file, "--overwrite", "--delete", "--user=root:root"), "matches the file")

	// A team learns nothing about other prefixes.
	askMember(t, server, "quota", "set", "/shop/", "1MB", "--user=root:root")
	err = putBytes(t, harness.ClientAs(t, "shop", "shop", server.Client), "/shop/a", 6000)
	requireOverQuota(t, err, "/s")
	require.NotContains(t, err.Error(), "are used")
	require.ErrorIs(t, putBytes(t, harness.ClientAs(t, "shop", "shop", server.Client), "/a/", 0), rpctypes.ErrPermissionDenied)
	require.Equal(t, []prefixSize{{Name: "/shop/", IsPrefix: true, LimitBytes: 1_000_000}}, listQuotas(t, server, "--user=shop:shop").Quotas)
	require.Empty(t, diskUsage(t, server, "/shop/", "--user=shop:shop").Entries)
	fails("name a prefix", "du", "--user=shop:shop")
	fails("permission denied", "du", "/shop", "--user=shop:shop")
	fails("--user", "du")
	fails("--user", "quota", "list")
}

func TestUnreadableQuotasAreReportedAndEnforceNothing(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	server := harness.Start(t, harness.Etched)
	client := harness.ClientOf(t, server)
	askMember(t, server, "quota", "set", "/a/", "0")
	_, err := client.Put(t.Context(), quotasKey, "etched quotas\n\x0a\x7f")
	require.NoError(t, err)
	require.NoError(t, putBytes(t, client, "/a/1", 1))
	_, stderr, code := execute(t, "etchedutl", "quota", "list", "--endpoints", server.URL())
	require.Equal(t, 1, code)
	require.Contains(t, stderr, "cannot be read")
	askMember(t, server, "quota", "set", "/a/", "0")
	requireOverQuota(t, putBytes(t, client, "/a/1", 1), "/a/")
}

func TestQuotasSurviveARestartAndARestore(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	server := harness.Start(t, harness.Etched)
	askMember(t, server, "quota", "set", "/a/", "10")
	server.Stop(t)
	server.Restart(t)
	requireOverQuota(t, putBytes(t, harness.ClientOf(t, server), "/a/1", 7), "/a/")
	file, data := filepath.Join(t.TempDir(), "snapshot"), filepath.Join(t.TempDir(), "data")
	harness.RunTool(t, "etcdctl", "--endpoints", server.URL(), "snapshot", "save", file)
	etchedutlOutput(t, "snapshot", "restore", file, "--data-dir", data,
		"--initial-cluster", "default="+harness.AdvertisedPeer, "--initial-advertise-peer-urls", harness.AdvertisedPeer)
	restored := harness.ClientOf(t, harness.Start(t, harness.Etched, "--data-dir", data))
	requireOverQuota(t, putBytes(t, restored, "/a/1", 7), "/a/")
	require.NoError(t, putBytes(t, restored, "/a/1", 6))
}

func TestEtcdMemberEnforcesNoQuotaAndKeepsTheSameData(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	cluster := harness.StartCluster(t, []harness.Kind{harness.Etcd, harness.Etched}, harness.StableLeader)
	etcd, etched := cluster.Members[0], cluster.Members[1]
	require.Contains(t, askMember(t, etcd, "quota", "set", "/a/", "100"), "these members enforce no quota")
	require.Equal(t, []string{etcd.Name()}, listQuotas(t, etched).NotEnforcedBy)
	require.NoError(t, putBytes(t, harness.ClientOf(t, etched), "/a/1", 1))
	require.NoError(t, putBytes(t, harness.ClientOf(t, etcd), "/a/2", 1000))
	require.Equal(t, 5+1004, diskUsage(t, etcd, "/a/").Total.CurrentBytes)
	requireOverQuota(t, putBytes(t, harness.ClientOf(t, etched), "/a/1", 1), "/a/")
	_, err := harness.ClientOf(t, etched).Delete(t.Context(), "", clientv3.WithPrefix())
	require.NoError(t, err)
	left, err := harness.ClientOf(t, etcd).Get(t.Context(), "", clientv3.WithPrefix())
	require.NoError(t, err)
	require.Len(t, left.Kvs, 1)
	require.Equal(t, quotasKey, string(left.Kvs[0].Key))
}

func TestDeletionOfAllKeysAtALaggingMemberSparesTheFirstQuota(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	kinds := []harness.Kind{harness.Etched, harness.Etched, harness.Etched}
	members := leader(t, harness.StartCluster(t, kinds, harness.StableLeader).Members)
	client, lagging := harness.ClientOf(t, members[0]), members[1].Dial(t)
	askMember(t, members[1], "quota", "set", "/a/", "1MiB")
	stored, err := client.Get(t.Context(), quotasKey)
	require.NoError(t, err)
	everything := &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	// The request races with the log entry of the quota, so one round may not show a fault.
	for range 10 {
		askMember(t, members[1], "quota", "remove", "/a/")
		call, err := lagging.NewStream(t.Context(), &grpc.StreamDesc{}, pb.KV_DeleteRange_FullMethodName)
		require.NoError(t, err)
		require.NoError(t, syscall.Kill(members[1].Pid(), syscall.SIGSTOP))
		_, err = client.Put(t.Context(), quotasKey, string(stored.Kvs[0].Value))
		require.NoError(t, err)
		require.NoError(t, call.SendMsg(everything))
		require.NoError(t, syscall.Kill(members[1].Pid(), syscall.SIGCONT))
		require.NoError(t, call.RecvMsg(&pb.DeleteRangeResponse{}))
		require.Len(t, listQuotas(t, members[1]).Quotas, 1)
	}
}

// With -v, this prints the operator's commands.
func TestTwoTeamsShareAClusterAlthoughOneFloodsAKey(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	ca := harness.NewAuthority(t)
	own := ca.Sign(t, "member")
	cluster := harness.PrepareCluster(t, []harness.Kind{harness.Etched, harness.Etched, harness.Etched}, harness.StableLeader,
		"--bcrypt-cost=4", "--client-cert-auth", "--trusted-ca-file="+ca.File, "--cert-file="+own.CertFile, "--key-file="+own.KeyFile,
		"--listen-client-urls=https://<client>", "--advertise-client-urls=https://<client>")
	for _, member := range cluster.Members {
		member.Secured = &harness.ClientTLS{Authority: ca, Own: ca.Sign(t, "root")}
	}
	cluster.Begin(t)
	clientOf := func(user string, member int) *clientv3.Client {
		config := clientv3.Config{Endpoints: []string{cluster.Members[member].URL()}, TLS: ca.Trusting(t, ca.Sign(t, user))}
		return harness.NewClient(t, config)
	}
	addTeams(t, clientOf("root", 0), map[string]string{"billing": "/billing/", "shop": "/shop/"})
	billing, shop := clientOf("billing", 1), clientOf("shop", 2)
	operator := func(args ...string) string {
		output := askMember(t, cluster.Members[0], args...)
		t.Logf("$ etchedutl %s\n%s", strings.Join(args, " "), output)
		return output
	}
	ctx, stop := context.WithCancel(t.Context())
	var background sync.WaitGroup
	defer background.Wait()
	defer stop()
	background.Go(func() {
		for order := 0; ctx.Err() == nil && assert.NoError(t, putBytes(t, shop, fmt.Sprint("/shop/orders/", order%50), 20)); order++ {
		}
	})

	for range 40 {
		require.NoError(t, putBytes(t, billing, "/billing/jobs/state", 50_000))
	}
	require.Contains(t, operator("du"), "Most of /billing/ is the key /billing/jobs/state")
	operator("quota", "set", "/billing/", "3MiB")
	var err error
	for writes := 0; err == nil && writes < 40; writes++ {
		err = putBytes(t, billing, "/billing/jobs/state", 50_000)
	}
	t.Logf("billing: %v", err)
	requireOverQuota(t, err, "/billing/")
	require.Contains(t, operator("quota", "list"), "98 %")

	// The quota outlives the member that has set it, and a change takes effect at once on the others.
	askMember(t, cluster.Members[2], "quota", "set", "/billing/", "4MiB")
	require.NoError(t, putBytes(t, billing, "/billing/jobs/state", 50_000))
	stop()
	background.Wait()
	cluster.Members[0].Stop(t)
	requireOverQuota(t, putBytes(t, billing, "/billing/large", 1_200_000), "/billing/")
}
