// Who gets the store of another member, and when.

package clusters

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

const transferLine = `"call":"StoreTransfer"`

func truncateStore(t *testing.T, s *Server) {
	t.Helper()
	s.Kill()
	require.NoError(t, os.Truncate(storeOf(s), 5000))
}

// requireStoreRefused asks for the store with the ids and a certificate of a member, but from the test's process.
func (u setup) requireStoreRefused(t *testing.T, s *Server, cluster, member uint64) {
	t.Helper()
	before := strings.Count(s.Log(), transferLine)
	transport := &http.Transport{TLSClientConfig: u.authority.Trusting(t, u.authority.Sign(t, "member")), DisableKeepAlives: true}
	for _, ticket := range []string{"", `,"ticket":[0,0,0,0,0,0,0,0,0,0,0,0,0,0,0,0]`} {
		body := fmt.Sprintf(`{"cluster_id":%d,"member_id":%d%s}`, cluster, member, ticket)
		response, err := (&http.Client{Transport: transport, Timeout: time.Minute}).Post(s.PeerURL()+"/etched/store", "", strings.NewReader(body))
		require.NoError(t, err)
		response.Body.Close()
		require.Equal(t, http.StatusConflict, response.StatusCode, body)
	}
	Eventually(t, "the refusal in the audit log", func() bool { return strings.Count(s.Log(), transferLine) > before })
}

func idsOf(t *testing.T, s *Server) (cluster, member uint64) {
	t.Helper()
	response, err := as(t, s, "root").Get(soon(t), "key")
	require.NoError(t, err)
	return response.Header.ClusterId, response.Header.MemberId
}

func TestSingleServerRejectsStoreTransfer(t *testing.T) {
	forEachSetup(t, []setup{{}, {secure: true}}, func(t *testing.T, u setup) {
		s := u.start(t, 1, "--audit-log-outputs=stderr").Members[0]
		cluster, member := idsOf(t, s)
		u.requireStoreRefused(t, s, cluster, member)
	})
}

func TestStoreTransferRequiresMemberPeerURLAndIsAudited(t *testing.T) {
	forEachSetup(t, allJoinSetups, func(t *testing.T, u setup) {
		members := u.start(t, 2, "--audit-log-outputs=stderr").Members
		donor, other := members[0], members[1]
		cluster, member := idsOf(t, other)
		truncateStore(t, other)
		other.Launch(t)
		awaitVoter(t, other, "store", 1)
		Eventually(t, "the transfer in the audit log", func() bool { return strings.Contains(donor.Log(), transferLine) })

		// The member runs, is down, and waits for help.
		u.requireStoreRefused(t, donor, cluster, member)
		loseData(t, other)
		u.requireStoreRefused(t, donor, cluster, member)
		other.Launch(t)
		requireStandby(t, other)
		u.requireStoreRefused(t, donor, cluster, member)
	})
}

func TestOneHealthyStoreRepairsTwoCorruptStores(t *testing.T) {
	forEachSetup(t, []setup{{}, {secure: true, distant: true}}, func(t *testing.T, u setup) {
		members := u.start(t, 3).Members
		healthy, damaged := members[0], members[1:]
		// The sound member lacks the last write, which the logs of the others have.
		healthy.Stop(t)
		setKey(t, damaged[0], "later")
		for _, s := range damaged {
			truncateStore(t, s)
		}
		launchAll(t, members...)
		requireAllServe(t, "later", members...)
	})
}

func TestMembersRecoverFromTransientReadFault(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := setup{}.start(t, 2).Members
	setKey(t, members[0], "b-value-to-find")
	requireAllServe(t, "b-value-to-find", members...)
	for _, s := range members {
		s.Stop(t)
		FlipBitsAt(t, storeOf(s), "b-value-to-find")
	}
	launchAll(t, members...)
	for _, s := range members {
		awaitLine(t, s, standbyLine)
	}
	for _, s := range members {
		FlipBitsAt(t, storeOf(s), "c-value-to-find")
	}
	requireAllServe(t, "b-value-to-find", members...)
}

func TestDamageMarkerIsRecheckedAtStartup(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := setup{}.start(t, 2).Members
	killAll(members...)
	for _, s := range members {
		marker := `{"kind":"store","reason":"a read has failed"}`
		require.NoError(t, os.WriteFile(filepath.Join(s.DataDir, "member", "damage"), []byte(marker), 0o600))
	}
	launchAll(t, members...)
	requireAllServe(t, "first", members...)
	for _, s := range members {
		require.Empty(t, setAside(t, s))
	}
}

// ETCHED_OLD_BIN names the program of an earlier release.
func TestRollingUpgradeFromAnEarlierReleaseKeepsRepairsWorking(t *testing.T) {
	t.Parallel()
	Needs(t, "$ETCHED_OLD_BIN")
	const old = Kind("etched_old")
	for _, kinds := range [][]Kind{{old, Etched, Etched}, {Etched, old, old}} {
		for scheme, flags := range map[string][]string{"http": nil, "https": peerCertificate(t, NewAuthority(t))} {
			t.Run(fmt.Sprint(kinds, scheme), func(t *testing.T) {
				t.Parallel()
				members := StartCluster(t, kinds, append(flags, autoJoin)...).Members
				victim, w := members[0], startWriters(t, members[1:], "during")
				truncateStore(t, victim)
				victim.Launch(t)
				awaitVoter(t, victim, "store", 1)
				loseData(t, victim)
				victim.Launch(t)
				awaitVoter(t, victim, "member", 1)
				w.expectOnce(t, victim, "during")
				sameHash(t, members)
			})
		}
	}
}
