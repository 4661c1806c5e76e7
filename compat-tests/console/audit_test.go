package console

// The audit log, which only etched has. These tests need no browser.

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	. "etched.local/compat-tests/support/harness"
)

type auditLine struct {
	Time, Member, User, Address, Call, Result, Error, Name, Role, Alarm string
	Revision                                                            int64
	Keys                                                                []struct {
		Op, Key  string
		RangeEnd string `json:"range_end"`
	}
}

// String returns the fields of the line that are the same in every run.
func (l auditLine) String() string {
	words := []string{l.Call, l.User, l.Name, l.Role, l.Alarm}
	for _, keys := range l.Keys {
		words = append(words, keys.Op, keys.Key, keys.RangeEnd)
	}
	return strings.Join(strings.Fields(strings.Join(append(words, l.Result), " ")), " ")
}

func must[T any](answer T, err error) T {
	if err != nil {
		panic(err)
	}
	return answer
}

func auditLines(t *testing.T, pattern string) (lines []auditLine, text string) {
	t.Helper()
	for _, path := range must(filepath.Glob(pattern)) {
		text += string(must(os.ReadFile(path)))
	}
	for one := range strings.Lines(text) {
		var line auditLine
		if err := json.Unmarshal([]byte(one), &line); err != nil && strings.HasSuffix(one, "\n") {
			t.Fatalf("%v: %s", err, one)
		}
		lines = append(lines, line)
	}
	return lines, text
}

// post calls the JSON gateway. A []byte is encoded as base64, which is what the gateway expects.
func post(t *testing.T, server *Server, token, path string, body map[string]any) {
	t.Helper()
	text := strings.NewReader(string(must(json.Marshal(body))))
	request := must(http.NewRequestWithContext(t.Context(), http.MethodPost, server.URL()+"/v3/"+path, text))
	if token != "" {
		request.Header.Set("Authorization", token)
	}
	must(http.DefaultClient.Do(request)).Body.Close()
}

func putOf(key string, lease int64) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte(key), Value: []byte("the-value"), Lease: lease}
}

func TestAuditLogCoversAllAPIsAndOmitsSecrets(t *testing.T) {
	NeedsEtched(t)
	path := filepath.Join(t.TempDir(), "audit.log")
	server := StartIn(t, Etched, []string{"ETCD_AUDIT_LOG_OUTPUTS=" + path}, "--audit-log-exclude-prefixes=/app/beat/", "--bcrypt-cost=4")
	conn, ctx := server.Dial(t), t.Context()
	kv, auth, leases := pb.NewKVClient(conn), pb.NewAuthClient(conn), pb.NewLeaseClient(conn)
	for _, name := range []string{"root", "ann"} {
		must(auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: name, Password: "the-password"}))
		must(auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: name}))
		must(auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: name}))
	}
	permission := &authpb.Permission{PermType: authpb.READWRITE, Key: []byte("/app/"), RangeEnd: []byte("/app0")}
	must(auth.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: "ann", Perm: permission}))
	must(auth.AuthEnable(ctx, &pb.AuthEnableRequest{}))
	login := func(name string) (string, context.Context) {
		token := must(auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: name, Password: "the-password"})).Token
		return token, metadata.AppendToOutgoingContext(ctx, "token", token)
	}
	_, _ = auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: "ann", Password: "not-the-password"})
	token, ann := login("ann")
	_, root := login("root")

	written := must(kv.Put(ann, putOf("/app/\n\xff", 0))).Header.Revision
	must(kv.Put(ann, putOf("/app/beat/1", 0)))
	must(kv.Range(ann, &pb.RangeRequest{Key: []byte("/app/x")}))
	put := func(key string) []*pb.RequestOp {
		return []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: putOf(key, 0)}}}
	}
	never := &pb.Compare{Key: []byte("/app/x"), Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: []byte("the-value")}}
	must(kv.Txn(ann, &pb.TxnRequest{Compare: []*pb.Compare{never}, Success: put("/app/then"), Failure: put("/app/x")}))
	post(t, server, token, "kv/deleterange", map[string]any{"key": []byte("/app/"), "range_end": []byte("/app0"), "prev_kv": true})
	must(leases.LeaseGrant(ann, &pb.LeaseGrantRequest{ID: 10, TTL: 600}))
	post(t, server, token, "lock/lock", map[string]any{"name": []byte("/app/lock"), "lease": 10})
	post(t, server, token, "lock/unlock", map[string]any{"key": []byte("/app/lock/a")})
	post(t, server, token, "election/campaign", map[string]any{"name": []byte("/app/vote"), "lease": 10, "value": []byte("the-value")})
	must(leases.LeaseRevoke(ann, &pb.LeaseRevokeRequest{ID: 10}))

	_, _ = kv.Put(ann, putOf("/other", 0))
	_, _ = kv.Range(ann, &pb.RangeRequest{Key: []byte("/other")})
	post(t, server, "the-wrong-token", "kv/range", map[string]any{"key": []byte("/app/x")})
	watch := must(pb.NewWatchClient(conn).Watch(ann))
	_ = watch.Send(CreateRequest(&pb.WatchCreateRequest{Key: []byte("/other")}))
	must(watch.Recv())
	renewals := must(leases.LeaseKeepAlive(ctx))
	_ = renewals.Send(&pb.LeaseKeepAliveRequest{ID: 10})
	_, _ = renewals.Recv()
	must(pb.NewClusterClient(conn).MemberAdd(root, &pb.MemberAddRequest{PeerURLs: []string{"http://" + FreePort(t)}, IsLearner: true}))
	must(pb.NewMaintenanceClient(conn).Alarm(root, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_CORRUPT}))
	server.Stop(t)

	lines, text := auditLines(t, path)
	want := `UserAdd root ok; RoleAdd root ok; UserGrantRole root root ok; UserAdd ann ok; RoleAdd ann ok; UserGrantRole ann ann ok; ` +
		`RoleGrantPermission ann permission /app/ /app0 ok; AuthEnable ok; Authenticate ann refused; Authenticate ann ok; ` +
		`Authenticate root ok; Put ann put /app/\x0a\xff ok; Txn ann put /app/x ok; DeleteRange ann delete /app/ /app0 ok; ` +
		`LeaseGrant ann ok; Lock ann put /app/lock/a ok; Unlock ann delete /app/lock/a ok; Campaign ann put /app/vote/a ok; ` +
		`LeaseRevoke ann delete /app/vote/a ok; Put ann put /other refused; Range ann read /other refused; Range read /app/x refused; ` +
		`Watch ann watch /other refused; LeaseKeepAlive refused; MemberAdd root ok; AlarmRaised CORRUPT ok; Alarm root CORRUPT ok`
	var got []string
	for _, line := range lines {
		got = append(got, line.String())
		if line.Time == "" || line.Call != "AlarmRaised" && !strings.HasPrefix(line.Address, "127.") {
			t.Errorf("no time or no address: %#v", line)
		}
	}
	if strings.Join(got, "; ") != want || lines[11].Revision != written {
		t.Fatalf("got\n%s\nwant\n%s\nin\n%s", strings.Join(got, "; "), want, text)
	}
	if secret := regexp.MustCompile(`the-|dGhlL|\$2.\$|` + regexp.QuoteMeta(token)).FindString(text); secret != "" {
		t.Errorf("the log has %q:\n%s", secret, text)
	}
}

func TestAuditLogRecordsWritesWithLargeResponses(t *testing.T) {
	NeedsEtched(t)
	path := filepath.Join(t.TempDir(), "audit.log")
	server := Start(t, Etched, "--audit-log-outputs", path)
	kv, ctx := pb.NewKVClient(server.Dial(t)), t.Context()
	for _, key := range []string{"a1", "a2", "a3"} {
		must(kv.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: make([]byte, 500_000)}))
	}
	deletion := &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("b"), PrevKv: true}
	must(kv.Txn(ctx, &pb.TxnRequest{
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deletion}}},
		Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: putOf("never", 0)}}},
	}))
	server.Stop(t)
	lines, text := auditLines(t, path)
	if last := lines[len(lines)-1]; last.String() != "Txn delete a b ok" || last.Revision != 5 || !strings.Contains(text, `"deleted":3`) {
		t.Error(text)
	}
}

func TestDocumentedAuditQueryFindsWhoDeletedKey(t *testing.T) {
	NeedsEtched(t)
	folder, authority := t.TempDir(), NewAuthority(t)
	own := authority.Sign(t, "server", "localhost")
	cluster := PrepareCluster(t, []Kind{Etched, Etched, Etched}, "--cert-file", own.CertFile, "--key-file", own.KeyFile,
		"--trusted-ca-file", authority.File, "--client-cert-auth", "--listen-client-urls=http://<client>,https://<client>",
		"--audit-log-outputs", filepath.Join(folder, "audit-<client>.log"), StableLeader)
	cluster.Begin(t)
	secure := grpc.WithTransportCredentials(credentials.NewTLS(authority.Trusting(t, authority.Sign(t, "deploy"))))
	conn, ctx := cluster.Members[1].Dial(t, secure), t.Context()
	kv := pb.NewKVClient(conn)
	for _, keys := range [][2]string{{"/app/x", ""}, {"/app/", "/app0"}, {"/a", "\x00"}, {"/app/y", "\x00"}} {
		must(kv.Put(ctx, putOf("/app/x", 0)))
		must(kv.Put(ctx, putOf("/app/y", 0)))
		must(kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte(keys[0]), RangeEnd: []byte(keys[1])}))
	}
	Eventually(t, "a put before its lease ends", func() bool {
		_, err := kv.Put(ctx, putOf("/app/x", must(pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 1})).ID))
		return err == nil
	})
	Eventually(t, "the expiry", func() bool {
		lines, _ := auditLines(t, filepath.Join(folder, "audit*.log"))
		return slices.ContainsFunc(lines, func(line auditLine) bool { return line.String() == "LeaseExpired delete /app/x ok" })
	})
	// Restarting replays the last entries.
	for _, member := range cluster.Members {
		member.Stop(t)
	}
	RestartAll(t, cluster.Members)
	for _, member := range cluster.Members {
		member.Stop(t)
	}
	tool(t, "jq")
	manual := must(os.ReadFile(filepath.Join("..", "..", "docs", "MONITORING.md")))
	command := exec.CommandContext(ctx, "sh", "-c", string(regexp.MustCompile(`jq .*`).Find(manual))+" > found")
	command.Dir = folder
	must(command.Output())
	lines, _ := auditLines(t, filepath.Join(folder, "found"))
	slices.SortFunc(lines, func(a, b auditLine) int { return int(a.Revision - b.Revision) })
	want := `[DeleteRange deploy delete /app/x ok DeleteRange deploy delete /app/ /app0 ok DeleteRange deploy delete /a \x00 ok ` +
		`LeaseExpired delete /app/x ok]`
	if got := fmt.Sprint(lines); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestAuditLogRotatesAndDropsLinesOnFullDisk(t *testing.T) {
	NeedsEtched(t)
	folder := t.TempDir()
	rotated := Start(t, Etched, "--audit-log-outputs", filepath.Join(folder, "audit.log"), `--audit-log-rotation-config-json={"maxsize":1}`)
	full := Start(t, Etched, "--audit-log-outputs=/dev/full")
	const puts = 300
	for _, server := range []*Server{rotated, full} {
		kv := pb.NewKVClient(server.Dial(t))
		for range puts {
			must(kv.Put(t.Context(), putOf(strings.Repeat("k", 4000), 0)))
		}
	}
	for server, metric := range map[*Server]string{rotated: "lines", full: "dropped_lines"} {
		Eventually(t, metric, func() bool {
			return strings.Contains(server.Metrics(t), fmt.Sprintf("\netched_audit_%s_total %d\n", metric, puts))
		})
	}
	lines, _ := auditLines(t, filepath.Join(folder, "*"))
	if files := must(os.ReadDir(folder)); len(files) != 2 || len(lines) != puts {
		t.Errorf("%d lines in %v", len(lines), files)
	}
}

func TestInvalidAuditLogFlagsAreRejected(t *testing.T) {
	NeedsEtched(t)
	path := filepath.Join(t.TempDir(), "log")
	for text, flags := range map[string][]string{
		"needs --audit-log-outputs": {"--audit-log-exclude-prefixes=/a"},
		"name the same file":        {"--audit-log-outputs", path, "--log-outputs", path},
		"improperly formatted":      {"--audit-log-outputs", path, "--audit-log-rotation-config-json={"},
		"cannot open the audit log": {"--audit-log-outputs", filepath.Dir(path)},
	} {
		server := StartInVain(t, Etched, append(flags, "--name=default", "--initial-cluster=default=http://<peer>")...)
		if code := server.Ended(t); code != 1 || !strings.Contains(server.Log(), text) {
			t.Errorf("%v: exit code %d\n%s", flags, code, server.Log())
		}
	}
}

// The member that proposes a deletion may be killed before it logs it. This test gives that member no audit log at all.
func TestAuditLogRecordsDeletionsProposedByOtherMembers(t *testing.T) {
	NeedsEtched(t)
	path := filepath.Join(t.TempDir(), "audit.log")
	cluster := PrepareCluster(t, []Kind{Etched, Etched}, StableLeader)
	cluster.Members[1].SetEnv("ETCD_AUDIT_LOG_OUTPUTS=" + path)
	cluster.Begin(t)
	conn, ctx := cluster.Members[0].Dial(t), t.Context()
	kv, leases := pb.NewKVClient(conn), pb.NewLeaseClient(conn)
	must(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 7, TTL: 600}))
	for _, key := range []string{"a", "b", "c"} {
		must(kv.Put(ctx, putOf(key, 7)))
	}
	for range 2 {
		must(kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("a")}))
	}
	must(kv.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
		{Request: &pb.RequestOp_RequestPut{RequestPut: putOf("own", 0)}},
		{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte("b")}}},
	}}))
	// A lease expiry produces the same Raft entry as this revocation.
	must(leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: 7}))
	must(pb.NewKVClient(cluster.Members[1].Dial(t)).DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("own")}))
	cluster.Members[1].Stop(t)
	want := "[KeysDeleted delete a ok KeysDeleted delete b ok KeysDeleted delete c ok DeleteRange delete own ok]"
	if lines, text := auditLines(t, path); fmt.Sprint(lines) != want {
		t.Error(text)
	}
}

func TestAuditLogReplaysDeletionAfterKill(t *testing.T) {
	NeedsEtched(t)
	path := filepath.Join(t.TempDir(), "audit.log")
	server := Start(t, Etched, "--audit-log-outputs", path)
	kv := pb.NewKVClient(server.Dial(t))
	must(kv.Put(t.Context(), putOf("a", 0)))
	must(kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("a")}))
	server.Kill()
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	// A restart after a graceful shutdown logs nothing again.
	for range 2 {
		server.Restart(t)
		server.Stop(t)
	}
	if lines, text := auditLines(t, path); fmt.Sprint(lines) != "[KeysDeleted delete a ok]" || !strings.Contains(text, `"replayed":true`) {
		t.Error(text)
	}
}
