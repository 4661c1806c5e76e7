// The rolling upgrade and the downgrade of docs/UPGRADING.md, on a cluster with TLS and users whose clients stay connected.

package clusters

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

const (
	// appUser has a password and a role of the same name. It may change the keys under "app/", and read "config".
	appUser       = "app"
	appLoadPrefix = "app/load"
	// docs/FAILOVER.md requires at least 15 election timeouts for a client with a password.
	appLeaseSeconds = 20
)

// securedUpgrade is a cluster with users, and the clients that live through all replacements of its members.
type securedUpgrade struct {
	mutualCluster
	t       *testing.T
	rootTLS *ClientTLS
	// Each of these clients has one endpoint. byPassword and byCertificate act as appUser.
	root, byPassword, byCertificate, anonymous map[*Server]*clientv3.Client

	load     *writers
	watches  map[string]*recordedWatch
	lease    clientv3.LeaseID
	renewals <-chan *clientv3.LeaseKeepAliveResponse
}

// recordedWatch needs no goroutine, because the client buffers the responses that have not been read.
type recordedWatch struct {
	responses clientv3.WatchChan
	events    []*clientv3.Event
}

func startSecuredUpgrade(t *testing.T, kind Kind) *securedUpgrade {
	t.Helper()
	u := &securedUpgrade{mutualCluster: startMutualCluster(t, kind, kind, kind), t: t}
	ca := u.secured.Authority
	u.rootTLS = &ClientTLS{Authority: ca, Own: ca.Sign(t, "root")}
	u.root = u.connectToEach(u.rootTLS.Own, "")
	u.addUsers()
	// The cluster's own certificate has no common name, so it authenticates no user.
	u.anonymous = u.connectToEach(u.secured.Own, "")
	u.byPassword = u.connectToEach(u.secured.Own, appUser)
	u.byCertificate = u.connectToEach(ca.Sign(t, appUser), "")
	return u
}

// connect returns a client with this certificate. It logs in unless the user is empty.
func (u *securedUpgrade) connect(certificate Pair, user string, members ...*Server) *clientv3.Client {
	u.t.Helper()
	config := clientv3.Config{TLS: u.secured.Authority.Trusting(u.t, certificate), Username: user, Password: user}
	for _, s := range members {
		config.Endpoints = append(config.Endpoints, s.URL())
	}
	return NewClient(u.t, config)
}

func (u *securedUpgrade) connectToEach(certificate Pair, user string) map[*Server]*clientv3.Client {
	u.t.Helper()
	connected := map[*Server]*clientv3.Client{}
	for _, s := range u.Members {
		connected[s] = u.connect(certificate, user, s)
	}
	return connected
}

func (u *securedUpgrade) addUsers() {
	t, root := u.t, u.root[u.Members[0]]
	t.Helper()
	must := func(_ any, err error) {
		t.Helper()
		require.NoError(t, err)
	}
	put(t, root, "config", "original")
	for _, user := range []string{"root", appUser} {
		must(root.UserAdd(soon(t), user, user))
		must(root.RoleAdd(soon(t), user))
		must(root.UserGrantRole(soon(t), user, user))
	}
	must(root.RoleGrantPermission(soon(t), appUser, "app/", clientv3.GetPrefixRangeEnd("app/"), clientv3.PermissionType(clientv3.PermReadWrite)))
	must(root.RoleGrantPermission(soon(t), appUser, "config", "", clientv3.PermissionType(clientv3.PermRead)))
	must(root.AuthEnable(soon(t)))
	// After a linearizable read, a member knows that authentication is enabled, and answers a login with a token.
	for _, s := range u.Members {
		get(t, u.root[s], "config", "original")
	}
}

// startLoad starts the watches, the renewals of a lease and the writers, all as appUser.
func (u *securedUpgrade) startLoad() {
	t := u.t
	t.Helper()
	balanced := u.connect(u.secured.Own, appUser, u.Members...)
	// A watch with one endpoint must resume on the other release. It uses the certificate, because a restart between
	// the login and the stream would invalidate a simple token, and the client would give the watch up.
	u.watches = map[string]*recordedWatch{"all members": u.watch(balanced)}
	for _, s := range u.Members {
		u.watches[s.Name()] = u.watch(u.byCertificate[s])
	}
	lease, err := balanced.Grant(soon(t), appLeaseSeconds)
	require.NoError(t, err)
	_, err = balanced.Put(soon(t), "app/leased", "v", clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	u.lease = lease.ID
	u.renewals, err = balanced.KeepAlive(t.Context(), lease.ID)
	require.NoError(t, err)
	u.load = startWritersVia(t, u.Members, appLoadPrefix, func(s *Server) *clientv3.Client {
		return u.connect(u.secured.Own, appUser, s)
	})
}

func (u *securedUpgrade) watch(c *clientv3.Client) *recordedWatch {
	u.t.Helper()
	responses := c.Watch(u.t.Context(), appLoadPrefix+"/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	require.True(u.t, nextResponse(u.t, responses).Created)
	return &recordedWatch{responses: responses}
}

// roll follows the manual to give each member this kind.
func (u *securedUpgrade) roll(kind Kind) {
	t := u.t
	t.Helper()
	save := []string{"--endpoints", u.Members[0].URL(), "--dial-timeout=30s", "snapshot", "save", filepath.Join(t.TempDir(), "snapshot.db")}
	RunTool(t, "etcdctl", slices.Concat(u.rootTLS.Flags(), save)...)
	for i, s := range u.Members {
		next := u.Members[(i+1)%len(u.Members)]
		u.requireSettled()
		t.Logf("%s becomes %s", s.Name(), kind)
		s.Stop(t)
		// However fast the restart is, the member must catch up.
		put(t, u.byPassword[next], "app/missed", s.Name())
		if kind != Etched {
			prepareDowngrade(t, s)
		}
		s.Kind = kind
		s.Restart(t)
		get(t, u.byPassword[s], "app/missed", s.Name())
		// Both releases lead in each mixture. The next member is then stopped as the leader.
		for _, leading := range []*Server{s, next} {
			u.moveLeader(leading)
			u.requireService()
		}
	}
	u.requireSettled()
}

func (u *securedUpgrade) requireSettled() {
	u.t.Helper()
	statusVia(u.t, u.Members[0], u.rootTLS.Flags()...).requireSettled()
}

func (u *securedUpgrade) moveLeader(to *Server) {
	t := u.t
	t.Helper()
	WithinSlowly(t, time.Minute, to.Name()+" leads", func() bool {
		status, err := u.root[to].Status(soon(t), to.URL())
		if err != nil {
			return false
		}
		if status.Leader == status.Header.MemberId {
			return true
		}
		for _, s := range without(u.Members, to) {
			// The follower refuses.
			_, _ = u.root[s].MoveLeader(soon(t), status.Header.MemberId)
		}
		return false
	})
	t.Logf("%s (%s) leads", to.Name(), to.Kind)
}

func (u *securedUpgrade) requireService() {
	u.t.Helper()
	u.load.await(u.t)
	u.requireCompleteWatches()
	for _, s := range u.Members {
		u.requirePermissions(s)
	}
	u.requireLease()
}

// requireCompleteWatches compares the events with the stored keys. No key is written twice, so these are the whole history.
func (u *securedUpgrade) requireCompleteWatches() {
	t := u.t
	t.Helper()
	history := retryUntilAccepted(t, func(ctx context.Context) (*clientv3.GetResponse, error) {
		return u.root[u.Members[0]].Get(ctx, appLoadPrefix+"/", clientv3.WithPrefix(),
			clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortAscend))
	}).Kvs
	for name, w := range u.watches {
		for i, want := range history {
			require.EqualValues(t, 1, want.Version, "%s was written twice", want.Key)
			for len(w.events) <= i {
				w.events = append(w.events, nextResponse(t, w.responses).Events...)
			}
			got := w.events[i].Kv
			require.Equal(t, fmt.Sprintf("%s at %d", want.Key, want.ModRevision), fmt.Sprintf("%s at %d", got.Key, got.ModRevision),
				"event %d of the watch at %s", i, name)
		}
	}
}

func (u *securedUpgrade) requirePermissions(s *Server) {
	t := u.t
	t.Helper()
	for login, c := range map[string]*clientv3.Client{"password": u.byPassword[s], "certificate": u.byCertificate[s]} {
		put(t, c, "app/allowed", login)
		get(t, c, "config", "original")
		who := fmt.Sprintf("the user with a %s at %s", login, s.Name())
		u.requireDenied(who+" writes a read-only key", c, clientv3.OpPut("config", "changed"))
		u.requireDenied(who+" reads a foreign key", c, clientv3.OpGet("foreign"))
	}
	u.requireDenied("an anonymous client writes at "+s.Name(), u.anonymous[s], clientv3.OpPut("app/allowed", "anonymous"))
	u.requireDenied("an anonymous client reads at "+s.Name(), u.anonymous[s], clientv3.OpGet("config"))
}

// requireDenied repeats a request that fails for another reason, such as an election.
func (u *securedUpgrade) requireDenied(what string, c *clientv3.Client, request clientv3.Op) {
	t := u.t
	t.Helper()
	WithinSlowly(t, time.Minute, "a denial when "+what, func() bool {
		_, err := c.Do(soon(t), request)
		require.Error(t, err, what)
		isDenied := errors.Is(err, rpctypes.ErrPermissionDenied) || errors.Is(err, rpctypes.ErrUserEmpty)
		if !isDenied {
			t.Logf("%s: %v", what, err)
		}
		return isDenied
	})
}

// requireLease waits for a new renewal. The key alone would prove little, because each new leader extends all leases.
func (u *securedUpgrade) requireLease() {
	t := u.t
	t.Helper()
	for len(u.renewals) > 0 {
		<-u.renewals
	}
	// The client closes the channel after one TTL without a response.
	require.NotNil(t, <-u.renewals, "the lease has ended")
	for _, s := range u.Members {
		get(t, u.byPassword[s], "app/leased", "v")
		// The stream above reaches only one member. Each follower must be able to forward a renewal.
		retryUntilAccepted(t, func(ctx context.Context) (*clientv3.LeaseKeepAliveResponse, error) {
			return u.byPassword[s].KeepAliveOnce(ctx, u.lease)
		})
	}
}

// ETCHED_OLD_BIN names the program of the last release.
// The members have no feature gates, so none must be removed before the downgrade.
//
//test:long
func TestRollingUpgradeFromAnEarlierReleaseAndBackKeepsServingWithTLSAndUsers(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	Needs(t, "$ETCHED_OLD_BIN")
	const old = Kind("etched_old")
	u := startSecuredUpgrade(t, old)
	u.startLoad()
	u.requireService()

	u.roll(Etched)
	u.roll(old)

	for _, s := range u.Members {
		u.load.expectOnceVia(t, u.root[s], appLoadPrefix)
	}
	t.Logf("%d acknowledged writes, %d errors, longest wait %v", len(slices.Concat(u.load.acknowledged...)), len(u.load.errors), u.load.longest)
	// A stop may interrupt a write, but no member may forget the user's permission.
	for _, failure := range u.load.errors {
		require.NotErrorIs(t, failure, rpctypes.ErrPermissionDenied)
	}
	u.requireCompleteWatches()
	sameHashes(t, u.Members, func(s *Server) *clientv3.Client { return u.root[s] })
}

// prepareDowngrade runs the step of UPGRADING.md that lets the last release open a stopped member's data.
func prepareDowngrade(t *testing.T, s *Server) {
	t.Helper()
	RunTool(t, "etchedutl", "migrate", "--to", "etcd", "--in-place", "--data-dir", s.DataDir)
}

// ETCHED_OLD_BIN names the program of the last release.
func TestSingleServerOfAnEarlierReleaseIsUpgradedAndDowngradedWithAllWrites(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	Needs(t, "$ETCHED_OLD_BIN")
	const old = Kind("etched_old")
	s := Start(t, old)
	put(t, client(t, s), "before", "1")
	require.Contains(t, RunTool(t, "etchedutl", "migrate", "--check", "--data-dir", s.DataDir), "store format 3")
	s.Kill()
	s.Kind = Etched
	s.Restart(t)
	put(t, client(t, s), "between", "2")
	s.Kill()

	database := filepath.Join(s.DataDir, "member", "snap", "db")
	output, err := exec.CommandContext(soon(t), Binary(string(old)), "--data-dir", s.DataDir,
		"--listen-client-urls", s.URL(), "--advertise-client-urls", s.URL(), "--listen-peer-urls", "http://"+s.Peer).CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(output), database+" has format version 4")

	prepareDowngrade(t, s)
	s.Kind = old
	s.Restart(t)
	get(t, client(t, s), "before", "1")
	get(t, client(t, s), "between", "2")
}
