package ctl

// Moves from etcd 3.4, 3.5 and 3.6, and back to the same release.

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"

	"etched.local/compat-tests/support/harness"
)

const (
	etcd34 harness.Kind = "etcd-3.4"
	etcd35 harness.Kind = "etcd-3.5"
	etcd36 harness.Kind = "etcd-3.6"

	asRoot = "--user=root:secret"
)

func etchedutlOutput(t *testing.T, args ...string) string {
	t.Helper()
	stdout, stderr, code := execute(t, "etchedutl", args...)
	require.Zero(t, code, "%s%s", stdout, stderr)
	return stdout
}

// populate writes keys, leases and users, and enables authentication. The index of etcd 3.4 counts none of the last changes.
func populate(c *Case) {
	c.Helper()
	Seed(c)
	c.Delete("date")
	for _, line := range []string{"user add root:secret", "role add root", "user grant-role root root", "compact --physical 5"} {
		c.Must(strings.Fields(line)...)
	}
	c.Grant(7, 900)
	c.Must("auth", "enable")
}

// storedState is what a populated server of any release has. It needs a quorum.
func storedState(t *testing.T, s *harness.Server) string {
	t.Helper()
	c := caseOn(t, s)
	var login *pb.AuthenticateResponse
	harness.Within(t, time.Minute, "a login", func() bool {
		login, _ = pb.NewAuthClient(c.Conn).Authenticate(c.Context(), &pb.AuthenticateRequest{Name: "root", Password: "secret"})
		return login != nil
	})
	ctx := metadata.AppendToOutgoingContext(c.Context(), "token", login.Token)
	hash, err := c.Maintenance.HashKV(ctx, &pb.HashKVRequest{})
	require.NoError(t, err)
	leases, err := c.Lease.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	require.NoError(t, err)
	var ids []int64
	for _, lease := range leases.Leases {
		ids = append(ids, lease.ID)
	}
	slices.Sort(ids)
	users, err := pb.NewAuthClient(c.Conn).UserList(ctx, &pb.AuthUserListRequest{})
	require.NoError(t, err)
	return fmt.Sprint(hash.Hash, hash.Header.Revision, hash.CompactRevision, ids, users.Users)
}

func requireAllHaveState(t *testing.T, members []*harness.Server, want string) {
	t.Helper()
	for _, s := range members {
		require.Equal(t, want, storedState(t, s), "%s (%s)", s.Name(), s.Kind)
	}
}

func hasClusterVersion(t *testing.T, s *harness.Server, kind harness.Kind) bool {
	t.Helper()
	transport := &http.Transport{DisableKeepAlives: true}
	if s.Secured != nil {
		transport.TLSClientConfig = s.Secured.Authority.Trusting(t, s.Secured.Own)
	}
	response, err := (&http.Client{Transport: transport}).Get(s.URL() + "/version")
	require.NoError(t, err)
	defer response.Body.Close()
	var text strings.Builder
	require.NoError(t, response.Write(&text))
	return strings.Contains(text.String(), `"etcdcluster":"`+strings.TrimPrefix(string(kind), "etcd-"))
}

func awaitClusterVersion(t *testing.T, members []*harness.Server, kind harness.Kind) {
	t.Helper()
	for _, s := range members {
		harness.Within(t, time.Minute, "the version of "+string(kind), func() bool { return hasClusterVersion(t, s, kind) })
	}
}

// withClientTLS returns what clients need, and the flags of a server that asks for their certificates.
func withClientTLS(t *testing.T) (*harness.ClientTLS, []string) {
	t.Helper()
	authority := harness.NewAuthority(t)
	cert := authority.Sign(t, "server")
	return &harness.ClientTLS{Authority: authority, Own: authority.Sign(t, "")}, []string{
		"--listen-client-urls=https://<client>", "--advertise-client-urls=https://<client>", "--cert-file=" + cert.CertFile,
		"--key-file=" + cert.KeyFile, "--client-cert-auth", "--trusted-ca-file=" + authority.File}
}

func securedSource(t *testing.T, kind harness.Kind, flags ...string) *Case {
	t.Helper()
	secured, extra := withClientTLS(t)
	s := harness.Start(t, kind, slices.Concat(flags, extra, []string{"--bcrypt-cost=4"})...)
	s.Secured = secured
	return caseOn(t, s)
}

// oldCluster is three populated members with TLS for clients and between them, and with the flags of kubeadm for etcd 3.5.
func oldCluster(t *testing.T, kind harness.Kind, flags ...string) []*harness.Server {
	t.Helper()
	authority := harness.NewAuthority(t)
	pair := authority.Sign(t, "peer")
	secured, extra := withClientTLS(t)
	flags = append(flags, extra...)
	members := harness.StartCluster(t, []harness.Kind{kind, kind, kind}, append(flags, "--bcrypt-cost=4", "--snapshot-count=8",
		"--peer-cert-file="+pair.CertFile, "--peer-key-file="+pair.KeyFile, "--peer-trusted-ca-file="+authority.File,
		"--peer-client-cert-auth", "--experimental-watch-progress-notify-interval=5s")...).Members
	for _, s := range members {
		s.Secured = secured
	}
	awaitClusterVersion(t, members, kind)
	populate(caseOn(t, members[0]))
	return members
}

// migrateBack gives a stopped member of etched a directory for this release, and returns what the command says.
func migrateBack(t *testing.T, s *harness.Server, kind harness.Kind) string {
	t.Helper()
	output := etchedutlOutput(t, "migrate", "--to", string(kind), "--data-dir", s.DataDir, "--out-dir", s.DataDir+".back")
	require.Contains(t, output, "wrote a data directory for "+string(kind)+": ")
	s.Kind, s.DataDir = kind, s.DataDir+".back"
	return output
}

func switchToEtched(t *testing.T, members []*harness.Server) {
	t.Helper()
	for _, s := range members {
		s.Stop(t)
		s.Kind = harness.Etched
	}
	harness.RestartAll(t, members)
}

func TestRollingMigrationAndRollbackWorkWithHeldVersion(t *testing.T) {
	harness.EachKind(t, older, func(t *testing.T, kind harness.Kind) {
		members := oldCluster(t, kind, "--experimental-initial-corrupt-check=true")
		// One member holds the version for all, although it does not lead.
		members[0].SetEnv("ETCHED_FEATURE_GATES=HoldClusterVersion=true,AvoidLeadership=true")
		for step, number := range []int{0, 1, 2, 2, 1, 0} {
			s, other := members[number], members[(number+1)%3]
			s.Stop(t)
			if s.Kind == kind {
				s.Kind = harness.Etched
			} else {
				output := migrateBack(t, s, kind)
				require.NotContains(t, output, "WARNING")
				require.Contains(t, output, "HoldClusterVersion")
			}
			storedState(t, other)
			caseOn(t, other).Must(asRoot, "put", fmt.Sprint("step", step), "v", "--lease=4d2")
			caseOn(t, other).Must(asRoot, "user", "add", fmt.Sprintf("user%d:word", step))
			s.Restart(t)
			requireAllHaveState(t, members, storedState(t, other))
			if step == 2 {
				// Each new leader asks for the versions at once.
				for _, next := range members[1:] {
					status := caseOn(t, next).Must(asRoot, "endpoint", "status")
					caseOn(t, members[0]).Must(asRoot, "--endpoints", members[1].Client+","+members[2].Client,
						"move-leader", strings.Split(status, ", ")[1])
					requireAllHaveState(t, members, storedState(t, next))
				}
			}
			require.True(t, hasClusterVersion(t, s, kind))
		}
	})
}

func TestEtcd35AndEtchedSendEachOtherSnapshots(t *testing.T) {
	needs(t, etcd35)
	harness.EachKind(t, []harness.Kind{etcd35, harness.Etched}, func(t *testing.T, sender harness.Kind) {
		receiver := map[harness.Kind]harness.Kind{etcd35: harness.Etched, harness.Etched: etcd35}[sender]
		members := harness.StartCluster(t, []harness.Kind{sender, sender, receiver}, "--bcrypt-cost=4", "--snapshot-count=5",
			"--experimental-snapshot-catchup-entries=1").Members
		awaitClusterVersion(t, members, etcd35)
		lagging := members[2]
		lagging.Stop(t)
		populate(caseOn(t, members[0]))
		// After a restart, neither server has the old entries in memory.
		for _, s := range members[:2] {
			s.Stop(t)
		}
		harness.RestartAll(t, members[:2])
		want := storedState(t, members[0])
		lagging.Restart(t)
		require.Equal(t, want, storedState(t, lagging))
		harness.Eventually(t, "a snapshot", func() bool { return strings.Contains(lagging.Log(), "received and saved database snapshot") })
		lagging.Kill()
		lagging.Restart(t)
		require.Equal(t, want, storedState(t, lagging))
		caseOn(t, lagging).Must(asRoot, "lease", "revoke", "4d2")
		requireAllHaveState(t, members, storedState(t, lagging))
	})
}

func TestRollbackWithoutHeldVersionWorksWithAllMembersStopped(t *testing.T) {
	harness.EachKind(t, older, func(t *testing.T, kind harness.Kind) {
		members := oldCluster(t, kind)
		switchToEtched(t, members)
		awaitClusterVersion(t, members, "etcd-3.7")
		// This member has the new version only in its log, and misses a write.
		members[0].Kill()
		storedState(t, members[1])
		c := caseOn(t, members[1])
		// The older releases skip this read when they replay a log, and then write.
		_, err := c.KV.Txn(c.as("root"), &pb.TxnRequest{Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("refused")}}},
			{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("refused"), Revision: 2}}}}})
		require.ErrorContains(t, err, "compacted")
		c.Must(asRoot, "put", "late", "v")
		want := storedState(t, members[1])
		members[1].Kill()
		for _, s := range members {
			s.Stop(t)
			require.Contains(t, migrateBack(t, s, kind), "Stop ALL members")
		}
		harness.RestartAll(t, members)
		requireAllHaveState(t, members, want)
		awaitClusterVersion(t, members, kind)
	})
}

func TestEtcd34MigrationRequiresAllMembersStopped(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd34}, func(t *testing.T, kind harness.Kind) {
		members := oldCluster(t, kind, "--logger=capnslog", "--enable-v2=false")
		want, first := storedState(t, members[0]), members[0]
		first.Stop(t)
		first.Kind = harness.Etched
		before := sums(t, first.DataDir)
		require.Contains(t, first.Refused(t), "Stop all members")
		unchanged(t, first.DataDir, before)

		// A member that comes back as etcd 3.4 gets no entry on which it would crash.
		switchToEtched(t, members[1:])
		first.Kind = kind
		first.Begin(t)
		harness.Within(t, time.Minute, "a refusal", func() bool { return strings.Contains(first.Log(), "version is too low") })
		requireAllHaveState(t, members[1:], want)
		require.True(t, first.Alive(), first.Log())
		first.Kill()
		switchToEtched(t, members[:1])
		requireAllHaveState(t, members, want)
	})
}

func TestMigrationFromEtcd34KeepsNewestMembersAndLeases(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd34}, func(t *testing.T, kind harness.Kind) {
		for keys := range 2 {
			src := sourceOf(t, kind)
			awaitClusterVersion(t, []*harness.Server{src.Server}, kind)
			for range keys {
				src.Put("a", "1")
			}
			src.Grant(7, 600)
			src.Must("member", "add", "y", "--learner", "--peer-urls=http://"+harness.FreePort(t))
			want := src.Must("member", "list") + src.Must("lease", "list")
			switchToEtched(t, []*harness.Server{src.Server})
			src.Must("put", "b", "2", "--lease=7")
			require.Equal(t, want, src.Must("member", "list")+src.Must("lease", "list"))
		}
	})
}

func TestOlderEtcdDataRoundTripsViaCopySnapshotAndBackup(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd34, etcd35, etcd36}, func(t *testing.T, kind harness.Kind) {
		src, folder := securedSource(t, kind), t.TempDir()
		populate(src)
		// A backup has no leases without keys.
		src.Must(asRoot, "put", "seven", "v", "--lease=7")
		want, pathOf := storedState(t, src.Server), func(name string) string { return filepath.Join(folder, name) }
		peer := "--initial-advertise-peer-urls=" + harness.AdvertisedPeer
		etchedutlOutput(t, append([]string{"migrate", "--from", src.Server.URL(), asRoot, "--data-dir", pathOf("copy"), peer}, src.Server.Secured.Flags()...)...)
		etchedMember := etched(t, "--data-dir", pathOf("copy"))
		require.Equal(t, want, storedState(t, etchedMember.Server))
		etchedMember.Must(asRoot, "snapshot", "save", pathOf("file"))
		backup := backups{place: pathOf("place")}
		backup.run(t, etchedMember.Server.URL(), asRoot)
		backup.stores(t, 2)
		for _, command := range [][]string{{"snapshot", "restore", pathOf("file")}, {"backup", "restore", "--from", pathOf("place"), "--bump-revision=0"}} {
			data := pathOf(command[0])
			etchedutlOutput(t, append(command, "--to", string(kind), "--data-dir", data, peer, "--initial-cluster=default="+harness.AdvertisedPeer)...)
			rolledBack := securedSource(t, kind, "--data-dir", data)
			require.Equal(t, want, storedState(t, rolledBack.Server))
			rolledBack.Must(asRoot, "put", "again", "v")
			restoredState := storedState(t, rolledBack.Server)
			switchToEtched(t, []*harness.Server{rolledBack.Server})
			require.Equal(t, restoredState, storedState(t, rolledBack.Server))
		}
	})
}

func TestV2KeysAreDroppedOnlyWithConsent(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd34, etcd35}, func(t *testing.T, kind harness.Kind) {
		// The key is in the log, or in a file of a snapshot.
		for _, count := range []string{"1000", "2"} {
			src := sourceOf(t, kind, "--enable-v2", "--snapshot-count", count)
			data := src.Server.DataDir
			stopAfter := func(method string) {
				for _, call := range [][2]string{{method, "/v2/keys/net/config?value=x"}, {http.MethodGet, "/v2/keys/?quorum=true"}} {
					for range 4 {
						caseOn(t, src.Server).Put("a", "1")
					}
					request, err := http.NewRequest(call[0], src.Server.URL()+call[1], nil)
					require.NoError(t, err)
					request.Close = true
					response, err := http.DefaultClient.Do(request)
					require.NoError(t, err)
					response.Body.Close()
					require.Less(t, response.StatusCode, 300)
				}
				src.Server.Stop(t)
			}
			stopAfter(http.MethodPut)
			require.Contains(t, refusal(t, data), "/net/config")
			markerFile := filepath.Join(data, "member", "drop-v2-data")
			require.NoError(t, os.WriteFile(markerFile, nil, 0o600))
			etchedutlOutput(t, "migrate", "--check", "--data-dir", data)
			require.NoError(t, os.Remove(markerFile))
			src.Server.Restart(t)
			stopAfter(http.MethodDelete)
			require.Equal(t, "a\n1\n", etched(t, "--data-dir", data).Must("get", "a"))
		}
	})
}

func TestObsoleteMlockVariableDoesNotPreventStart(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	harness.Needs(t, "namespaces")
	// In a user namespace, the limit also applies to root.
	limited := func(program string) []string {
		return []string{"unshare", "--map-root-user", "prlimit", "--memlock=0", program}
	}
	s := harness.StartBy(t, harness.Etched, harness.Way{Env: []string{"ETCD_EXPERIMENTAL_MEMORY_MLOCK=true"}, Through: limited})
	require.Contains(t, s.Log(), "MEMORY_MLOCK is a setting of an older etcd; it has no effect")
}

// Bitnami's chart has JWT by default, and ours has simple tokens.
func TestLoginAtJWTMemberCreatesNoSimpleToken(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd35}, func(t *testing.T, kind harness.Kind) {
		key := filepath.Join(t.TempDir(), "key")
		require.NoError(t, os.WriteFile(key, []byte("a secret"), 0o600))
		cluster := harness.PrepareCluster(t, []harness.Kind{kind, harness.Etched}, "--bcrypt-cost=4", "--election-timeout=4000")
		cluster.Members[0].SetEnv("ETCD_AUTH_TOKEN=jwt,sign-method=HS256,priv-key=" + key)
		cluster.Begin(t)
		etcdMember, etchedMember := caseOn(t, cluster.Members[0]), caseOn(t, cluster.Members[1])
		populate(etcdMember)
		etcdMember.as("root")
		_, err := etchedMember.KV.DeleteRange(etchedMember.as("root"), deleteAll)
		require.NoError(t, err)
		_, err = etchedMember.KV.DeleteRange(metadata.AppendToOutgoingContext(etchedMember.Context(), "token", ".1"), deleteAll)
		require.ErrorContains(t, err, "invalid auth token")
	})
}
