// A session that requires a leader ends when its member has lost the leader for good, and at no other time.
package clusters

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	. "etched.local/compat-tests/support/harness"
)

// longSession opens a session whose lease outlasts the test, so that only an error can end it.
func longSession(t *testing.T, ctx context.Context, c *clientv3.Client) *concurrency.Session {
	t.Helper()
	session, err := concurrency.NewSession(c, concurrency.WithTTL(600), concurrency.WithContext(ctx))
	require.NoError(t, err)
	return session
}

func hasEnded(session *concurrency.Session) bool {
	select {
	case <-session.Done():
		return true
	default:
		return false
	}
}

// renewOften makes the client send a renewal every two seconds, and waits for the first response.
func renewOften(t *testing.T, c *clientv3.Client) {
	t.Helper()
	lease, err := c.Grant(soon(t), 6)
	require.NoError(t, err)
	renewals, err := c.KeepAlive(t.Context(), lease.ID)
	require.NoError(t, err)
	require.NotNil(t, <-renewals)
}

func TestRequireLeaderSessionEndsOnPartitionedMember(t *testing.T) {
	t.Parallel()
	for name, setup := range map[string]struct {
		kind    Kind
		hasAuth bool
		flags   []string
	}{
		"etcd":                       {Etcd, true, nil},
		"etched":                     {Etched, true, nil},
		"authentication is disabled": {Etched, false, nil},
		"both gates are enabled":     {Etched, true, []string{redirectClients + ",AvoidLeadership=true"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if setup.flags != nil {
				NeedsEtched(t)
			}
			members, relays := behindRelays(t, []Kind{setup.kind, setup.kind, setup.kind}, 0, "--bcrypt-cost=4")
			isolated := members[2]
			isolatedID := id(t, isolated)
			if setup.flags != nil {
				isolated.Stop(t)
				isolated.Launch(t, setup.flags...)
				put(t, client(t, isolated), "k", "v")
			}
			if setup.hasAuth {
				enableAuthWithRoot(t, isolated)
			}
			c := rootClient(t, isolated.Client)
			holder := longSession(t, clientv3.WithRequireLeader(t.Context()), c)
			plainSession := longSession(t, t.Context(), c)
			require.NoError(t, concurrency.NewMutex(holder, "job").Lock(soon(t)))
			renewOften(t, c)

			isolate(relays, isolated, isolatedID)
			Eventually(t, "the end of the session", func() bool { return hasEnded(holder) })
			rival := longSession(t, t.Context(), rootClient(t, members[0].Client))
			require.ErrorIs(t, concurrency.NewMutex(rival, "job").TryLock(soon(t)), concurrency.ErrLocked)
			require.False(t, hasEnded(plainSession), "this session does not require a leader")
		})
	}
}

//test:timed
func TestRequireLeaderSessionSurvivesLongElection(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 0, "--bcrypt-cost=4", StableLeader)
	isolated := members[2]
	isolatedID := id(t, isolated)
	enableAuthWithRoot(t, isolated)
	c := rootClient(t, isolated.Client)
	session := longSession(t, clientv3.WithRequireLeader(t.Context()), c)
	renewOften(t, c)

	// The member reports this after one and a half election timeouts without a leader. etcd ends no stream before two.
	isolate(relays, isolated, isolatedID)
	awaitImpairment(t, isolated, "no_leader")
	relays[isolated].Start(t)
	for _, relay := range relays {
		relay.Heal()
	}
	put(t, c, "k", "v")
	renewOften(t, c)
	require.False(t, hasEnded(session))
}
