package ctl

// `etchedutl top`.

import (
	"bufio"
	"context"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	grpccredentials "google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"etched.local/compat-tests/support/harness"
)

type topParty struct{ Kind, Name, Address string }

type topContender struct {
	Lease, Member string
	Renewer       topParty
}

type topCaller struct {
	topParty
	Requests      int
	ReceivedBytes int `json:"received_bytes"`
	SentBytes     int `json:"sent_bytes"`
	Members       []string
}

type topPrefix struct {
	Prefix        string
	Reads, Writes int
	ReadBytes     int `json:"read_bytes"`
	WrittenBytes  int `json:"written_bytes"`
}

type topReport struct {
	text     string
	OnlyUser string `json:"only_user"`
	Members  []string
	Missing  []struct{ Member, Reason, Text string }
	Total    struct{ Requests int }
	Callers  []topCaller
	Prefixes []topPrefix
	Watchers []struct {
		Owner     topParty
		Key       string
		RangeEnd  string `json:"range_end"`
		Revisions int
	}
	Leases []struct {
		ID        string
		Renewer   topParty
		IsRenewed bool `json:"is_renewed"`
		Keys      []string
	}
	Locks []struct {
		Name    string
		Holder  topContender
		Waiters []topContender
	}
	Certificates []struct {
		Name, Refusal string
		ExpiresSoon   bool `json:"expires_soon"`
		Connections   int
		Addresses     []string
	}
}

// topArguments are those of one short sample.
func topArguments(s *harness.Server, args ...string) []string {
	return slices.Concat([]string{"top", "--interval=200ms", "--endpoints", s.URL()}, s.Secured.Flags(), args)
}

// awaitTop takes samples until one has what the test waits for.
func awaitTop(t *testing.T, s *harness.Server, has func(topReport) bool, args ...string) (report topReport) {
	t.Helper()
	defer func() {
		if t.Failed() {
			t.Log(report.text)
		}
	}()
	harness.Eventually(t, "the sample", func() bool {
		report = topReport{text: etchedutlOutput(t, append(topArguments(s, args...), "-w", "json")...)}
		require.NoError(t, json.Unmarshal([]byte(report.text), &report))
		return has(report)
	})
	return report
}

func anySample(topReport) bool { return true }

func (r topReport) caller(kind, name string) (found topCaller) {
	if i := slices.IndexFunc(r.Callers, func(c topCaller) bool { return c.topParty == topParty{Kind: kind, Name: name} }); i >= 0 {
		found = r.Callers[i]
	}
	return found
}

func (r topReport) prefix(name string) (found topPrefix) {
	if i := slices.IndexFunc(r.Prefixes, func(p topPrefix) bool { return p.Prefix == name }); i >= 0 {
		found = r.Prefixes[i]
	}
	return found
}

// keepCalling repeats an operation until the test ends.
func keepCalling(t *testing.T, client *clientv3.Client, op clientv3.Op) {
	var running sync.WaitGroup
	running.Go(func() {
		for ticks := time.Tick(25 * time.Millisecond); t.Context().Err() == nil; <-ticks {
			_, _ = client.Do(t.Context(), op)
		}
	})
	t.Cleanup(running.Wait)
}

// stallWatcher opens a watch on a prefix whose client never reads, and writes until it is far behind.
func stallWatcher(ctx context.Context, t *testing.T, s *harness.Server, writer *clientv3.Client, prefix string) {
	t.Helper()
	watch, err := pb.NewWatchClient(s.Dial(t, grpc.WithInitialWindowSize(1<<16))).Watch(ctx)
	require.NoError(t, err)
	create := &pb.WatchCreateRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix))}
	require.NoError(t, watch.Send(harness.CreateRequest(create)))
	created, err := watch.Recv()
	require.NoError(t, err)
	require.False(t, created.Canceled, created.CancelReason)
	for range 16 {
		require.NoError(t, putBytes(t, writer, prefix+"large", 200_000))
	}
}

// contend puts a client into the queue of a lock, and returns its lease as top prints it.
func contend(t *testing.T, client *clientv3.Client, name string) string {
	t.Helper()
	session, err := concurrency.NewSession(client, concurrency.WithContext(t.Context()))
	require.NoError(t, err)
	go func() { _ = concurrency.NewMutex(session, name).Lock(t.Context()) }()
	harness.Eventually(t, "the key in the queue", func() bool {
		found, err := client.Get(t.Context(), fmt.Sprintf("%s/%x", name, session.Lease()))
		return err == nil && found.Count == 1
	})
	return fmt.Sprintf("%016x", session.Lease())
}

func TestTopNamesCallersAndTheirPrefixes(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	ca := harness.NewAuthority(t)
	own := ca.Sign(t, "server")
	server := harness.Start(t, harness.Etched, "--listen-client-urls=http://<client>,https://<client>",
		"--cert-file="+own.CertFile, "--key-file="+own.KeyFile, "--trusted-ca-file="+ca.File)
	plain := harness.ClientOf(t, server)
	certified := harness.NewClient(t, clientv3.Config{Endpoints: []string{"https://" + server.Client}, TLS: ca.Trusting(t, ca.Sign(t, "indexer"))})
	require.NoError(t, putBytes(t, plain, "/shop/items/1", 5000))
	keepCalling(t, certified, clientv3.OpPut("/billing/invoices/2026/1", strings.Repeat("v", 1000)))
	never := []clientv3.Cmp{clientv3.Compare(clientv3.Version("absent"), ">", 0)}
	keepCalling(t, plain, clientv3.OpTxn(never, []clientv3.Op{clientv3.OpPut("/not/run/1", "")}, []clientv3.Op{clientv3.OpGet("/shop/items/1")}))
	keepCalling(t, plain, clientv3.OpGet("/\x1b[2J\n/1"))

	report := awaitTop(t, server, func(r topReport) bool {
		return len(r.Prefixes) >= 3 && r.caller("certificate", "indexer").Requests > 0
	})
	indexer, written, read := report.caller("certificate", "indexer"), report.prefix("/billing/invoices/"), report.prefix("/shop/items/")
	assert.Greater(t, indexer.ReceivedBytes, 1000*indexer.Requests)
	assert.Greater(t, report.caller("address", "127.0.0.1").SentBytes, 5000)
	assert.Equal(t, indexer.Requests+report.caller("address", "127.0.0.1").Requests, report.Total.Requests)
	assert.Equal(t, topPrefix{Prefix: "/billing/invoices/", Writes: max(written.Writes, 1), WrittenBytes: 1024 * written.Writes}, written)
	assert.InDelta(t, 5050, read.ReadBytes/max(read.Reads, 1), 50)
	assert.Positive(t, report.prefix(`/\x1b[2J\n/`).Reads)
	assert.NotContains(t, report.text, "/not/run/")

	below := awaitTop(t, server, func(r topReport) bool { return len(r.Prefixes) > 0 }, "/billing/")
	assert.Equal(t, []int{1, 1}, []int{len(below.Callers), len(below.Prefixes)}, below.text)
	assert.Equal(t, below.prefix("/billing/invoices/2026/").Writes, below.caller("certificate", "indexer").Requests)

	harness.Eventually(t, "the tables", func() bool {
		text := etchedutlOutput(t, topArguments(server)...)
		require.NotContains(t, text, "\x1b")
		return strings.Contains(text, "\ncertificate indexer ") && strings.Contains(text, "\n"+`/\x1b[2J\n/ `)
	})
	assert.NotRegexp(t, "indexer|invoices|etchedpb", server.Metrics(t))
	assert.NotContains(t, server.Log(), "etchedpb", "a sample is no slow request")
}

func TestTopFollowsALockAcrossMembersAndSaysWhichAreMissing(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	members := harness.StartCluster(t, []harness.Kind{harness.Etched, harness.Etched, harness.Etcd}, harness.StableLeader, "--bcrypt-cost=4").Members
	addTeams(t, harness.ClientOf(t, members[0]), map[string]string{"ann": "/jobs/", "ben": "/jobs/", "cy": "/jobs/"})
	var leases []string
	for i, user := range []string{"ann", "ben", "cy"} {
		client := harness.ClientAs(t, user, user, members[i].Client)
		leases = append(leases, contend(t, client, "/jobs/lock"))
		contend(t, client, "/jobs/other-"+user)
	}
	for _, member := range members[:2] {
		keepCalling(t, harness.ClientAs(t, "ann", "ann", member.Client), clientv3.OpGet("/jobs/list"))
	}

	report := awaitTop(t, members[2], func(r topReport) bool {
		return len(r.caller("user", "ann").Members) == 2 && len(r.Leases) == 4
	}, "--user=root:root")
	require.Len(t, report.Locks, 4)
	var queue []string
	for _, c := range append([]topContender{report.Locks[0].Holder}, report.Locks[0].Waiters...) {
		queue = append(queue, c.Lease+" "+c.Renewer.Name+" "+c.Member)
	}
	expected := []string{leases[0] + " ann " + members[0].Name(), leases[1] + " ben " + members[1].Name(), leases[2] + "  "}
	assert.Equal(t, expected, queue)
	require.Len(t, report.Missing, 1)
	assert.Equal(t, members[2].Name()+" unsupported", report.Missing[0].Member+" "+report.Missing[0].Reason)
	assert.Contains(t, report.Missing[0].Text, "runs etcd")

	one := awaitTop(t, members[0], func(r topReport) bool { return len(r.Leases) == 1 && r.Leases[0].IsRenewed }, "--user=root:root", "--lease="+leases[1])
	require.Len(t, one.Locks, 1)
	assert.Equal(t, []string{"ben", "ann"}, []string{one.Leases[0].Renewer.Name, one.Locks[0].Holder.Renewer.Name})
	assert.Contains(t, one.Leases[0].Renewer.Address, "127.0.0.1:")

	members[1].Kill()
	text := askMember(t, members[0], "top", "--interval=100ms", "--user=root:root", "--command-timeout=30s")
	assert.Contains(t, text, "1 of 3 members")
	assert.Contains(t, text, members[1].Name()+" cannot be reached")
	assert.Regexp(t, `/jobs/lock +user ann \(127.0.0.1:\d+\) +2 +lease `+leases[1], text)
}

func TestTopRedrawsItselfOnATerminalAndOutlastsARestart(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	server := harness.Start(t, harness.Etched)
	ours, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	require.NoError(t, err)
	defer ours.Close()
	require.NoError(t, unix.IoctlSetPointerInt(int(ours.Fd()), unix.TIOCSPTLCK, 0))
	number, err := unix.IoctlGetInt(int(ours.Fd()), unix.TIOCGPTN)
	require.NoError(t, err)
	theirs, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), commandTimeout)
	top := toolCommand(ctx, "etchedutl", topArguments(server)...)
	top.Stdout = theirs
	require.NoError(t, top.Start())
	defer func() { cancel(); _ = top.Wait() }()
	require.NoError(t, theirs.Close())
	lines := bufio.NewScanner(ours)
	awaitScreen := func(start string) {
		for lines.Scan() {
			if strings.HasPrefix(lines.Text(), "\x1b[H\x1b[J"+start) {
				return
			}
		}
		t.Fatalf("top has ended without showing %q", start)
	}
	awaitScreen("1 of 1 members")
	server.Kill()
	awaitScreen("Error: ")
	server.Restart(t)
	awaitScreen("1 of 1 members")
}

func TestTopFailsIfOnlyEtcdAnswers(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	_, stderr, code := execute(t, "etchedutl", topArguments(harness.Start(t, harness.Etcd))...)
	assert.Equal(t, 1, code)
	assert.Contains(t, stderr, "default runs etcd or an older etched, so the requests, watchers")
}

func TestTopShowsAnOrdinaryUserOnlyTheirOwnCallsAndReadableKeys(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	server := harness.Start(t, harness.Etched, "--bcrypt-cost=4")
	addTeams(t, harness.ClientOf(t, server), map[string]string{"billing": "/billing/", "shop": "/shop/"})
	root := harness.ClientAs(t, "root", "root", server.Client)
	_, err := root.RoleGrantPermission(t.Context(), "shop", "/inbox/", "/inbox0", clientv3.PermissionType(clientv3.PermWrite))
	require.NoError(t, err)
	clients := map[string]*clientv3.Client{}
	for _, user := range []string{"billing", "shop"} {
		client := harness.ClientAs(t, user, user, server.Client)
		login, err := client.Authenticate(t.Context(), user, user)
		require.NoError(t, err)
		stallWatcher(metadata.AppendToOutgoingContext(t.Context(), "token", login.Token), t, server, client, "/"+user+"/")
		contend(t, client, "/"+user+"/lock")
		keepCalling(t, client, clientv3.OpPut("/"+user+"/orders/1", "v"))
		clients[user] = client
	}
	// The shop may write these keys, but not read them.
	keepCalling(t, clients["shop"], clientv3.OpPut("/inbox/secret/1", "v"))
	lease, err := clients["shop"].Grant(t.Context(), 600)
	require.NoError(t, err)
	require.NoError(t, putBytes(t, root, "/inbox/attached", 1, clientv3.WithLease(lease.ID)))
	// Someone else's call on the shop's own keys.
	keepCalling(t, root, clientv3.OpGet("/shop/audited/1"))

	all := awaitTop(t, server, func(r topReport) bool { return len(r.Prefixes) == 4 && len(r.Watchers) == 2 }, "--user=root:root")
	assert.Empty(t, all.OnlyUser)
	assert.Equal(t, []int{3, 2}, []int{len(all.Leases), len(all.Locks)})
	assert.Contains(t, all.text, "/inbox/attached")
	for _, watcher := range all.Watchers {
		assert.Equal(t, []string{"user", "/" + watcher.Owner.Name + "/", "/" + watcher.Owner.Name + "0"}, []string{watcher.Owner.Kind, watcher.Key, watcher.RangeEnd})
		assert.GreaterOrEqual(t, watcher.Revisions, 10)
	}

	own := awaitTop(t, server, func(r topReport) bool { return r.prefix("/shop/orders/").Writes > 1 }, "--user=shop:shop")
	assert.Equal(t, "shop", own.OnlyUser)
	assert.NotRegexp(t, "billing|inbox|audited|root", own.text)
	assert.Equal(t, []int{1, 1, 1, 2, 1}, []int{len(own.Callers), len(own.Prefixes), len(own.Watchers), len(own.Leases), len(own.Locks)}, own.text)
	assert.Equal(t, own.caller("user", "shop").Requests, own.Total.Requests)
	for _, asked := range []string{"/billing/", "/inbox/", "--lease=" + all.Locks[0].Holder.Lease} {
		report := awaitTop(t, server, anySample, "--user=shop:shop", asked)
		assert.NotRegexp(t, "billing|inbox", report.text)
		assert.Zero(t, len(report.Leases)+len(report.Locks), report.text)
	}

	stdout, stderr, code := execute(t, "etchedutl", topArguments(server)...)
	assert.Equal(t, []any{1, ""}, []any{code, stdout})
	assert.Contains(t, stderr, "user name is empty")
}

func TestTopNamesConnectedCertificatesThatExpireOrThatTheNewCARefuses(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	old, current := harness.NewAuthority(t), harness.NewAuthority(t)
	trusted := t.TempDir() + "/ca.crt"
	trust := func(authorities ...*harness.Authority) {
		var bundle []byte
		for _, authority := range authorities {
			pem, err := os.ReadFile(authority.File)
			require.NoError(t, err)
			bundle = append(bundle, pem...)
		}
		require.NoError(t, os.WriteFile(trusted+".new", bundle, 0o600))
		require.NoError(t, os.Rename(trusted+".new", trusted))
	}
	trust(old, current)
	own := current.Sign(t, "server")
	server := harness.Start(t, harness.Etched, "--listen-client-urls=https://<client>", "--advertise-client-urls=https://<client>",
		"--cert-file="+own.CertFile, "--key-file="+own.KeyFile, "--client-cert-auth", "--trusted-ca-file="+trusted, "--bcrypt-cost=4")
	server.Secured = &harness.ClientTLS{Authority: current, Own: current.Sign(t, "root")}
	admin := harness.NewClient(t, clientv3.Config{Endpoints: []string{server.URL()}, TLS: current.Trusting(t, server.Secured.Own)})
	addTeams(t, admin, map[string]string{"straggler": "k", "expiring": "k"})
	connect := func(pair harness.Pair) *grpc.ClientConn {
		conn := server.Dial(t, grpc.WithTransportCredentials(grpccredentials.NewTLS(current.Trusting(t, pair))))
		_, err := pb.NewKVClient(conn).Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
		require.NoError(t, err)
		return conn
	}
	outdated := old.Sign(t, "straggler")
	stragglers := []*grpc.ClientConn{connect(outdated), connect(outdated)}
	connect(current.SignChanged(t, func(c *x509.Certificate) {
		c.Subject.CommonName, c.NotBefore = "expiring", time.Now().AddDate(-1, 0, 0)
	}))
	listed := func(r topReport) (rows []string) {
		for _, c := range r.Certificates {
			rows = append(rows, fmt.Sprintf("%s %v %d %v %s", c.Name, c.ExpiresSoon, c.Connections, c.Addresses, c.Refusal))
		}
		return rows
	}
	const expiring = "expiring true 1 [127.0.0.1] "
	const refused = "straggler false 2 [127.0.0.1] x509: "
	assert.Equal(t, []string{expiring}, listed(awaitTop(t, server, anySample)))

	trust(current)
	rows := listed(awaitTop(t, server, func(r topReport) bool { return len(r.Certificates) == 2 }))
	assert.Contains(t, rows[0], refused)
	assert.Equal(t, expiring, rows[1])
	assert.Equal(t, []string{expiring}, listed(awaitTop(t, server, anySample, "--user=expiring:expiring")))

	for _, conn := range stragglers {
		require.NoError(t, conn.Close())
	}
	awaitTop(t, server, func(r topReport) bool { return len(r.Certificates) == 1 })
}
