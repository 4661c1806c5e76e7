package promises

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const s = time.Second

func hold(lease int64, won, released, until time.Duration) *Hold {
	return &Hold{Name: "lock", Lease: lease, Won: won, Released: released, Until: until}
}

func checkHolds(changes []Change, holds ...*Hold) error {
	return (&Record{Changes: changes, Holds: holds}).Check()
}

// deletedAt is a key of lease 1, whose deletion is seen at this time.
func deletedAt(seen time.Duration) []Change {
	return []Change{{Revision: 2, Key: "key", Lease: 1}, {Revision: 3, Key: "key", Delete: true, Seen: seen}}
}

func TestOverlappingLockHoldersAreRejected(t *testing.T) {
	require.ErrorContains(t, checkHolds(nil, hold(2, 3*s, 4*s, 9*s), hold(1, s, 5*s, 9*s)), "two holders")
	require.NoError(t, checkHolds(nil, hold(2, 5*s, 6*s, 9*s), hold(1, s, 5*s, 9*s)))
	other := hold(2, 3*s, 4*s, 9*s)
	other.Name = "election"
	require.NoError(t, checkHolds(nil, other, hold(1, s, 5*s, 9*s)))
}

func TestHolderCountsOnlyWhileLeaseIsGuaranteedAlive(t *testing.T) {
	require.NoError(t, checkHolds(nil, hold(1, s, 5*s, 2*s), hold(2, 3*s, 4*s, 9*s)))
	first, late := hold(1, s, 8*s, 9*s), hold(2, 3*s, 4*s, s)
	require.NoError(t, checkHolds(nil, first, late))
	require.ErrorContains(t, checkHolds(nil, first, late, hold(3, 5*s, 6*s, 9*s)), "two holders")
}

func TestHolderMustKeepKeyUntilReleaseOrLeaseExpiry(t *testing.T) {
	require.ErrorContains(t, checkHolds(deletedAt(3*s), hold(1, s, 5*s, 9*s)), "lost its key")
	require.ErrorContains(t, checkHolds(deletedAt(3*s), hold(1, 4*s, 5*s, 9*s)), "lost its key")
	require.NoError(t, checkHolds(deletedAt(3*s), hold(1, s, 2*s, 9*s)))
	require.NoError(t, checkHolds(deletedAt(3*s), hold(1, s, 5*s, 2*s)))
}

func TestDeletionOfEarlierKeyMayBeSeenLate(t *testing.T) {
	repeated := hold(1, s, 5*s, 9*s)
	repeated.Revision = 4
	require.NoError(t, checkHolds(append(deletedAt(3*s), Change{Revision: 4, Key: "key", Lease: 1}), repeated))
	require.NoError(t, checkHolds(append(deletedAt(3*s), Change{Revision: 4, Key: "key", Lease: 2}), hold(2, s, 5*s, 9*s)))
}

func TestKeyOfLiveLeaseMustExistOnAllMembers(t *testing.T) {
	denied := hold(1, s, 5*s, 9*s)
	denied.DeniedBy, denied.Denied = "m1", 3*s
	require.ErrorContains(t, checkHolds(nil, denied), "has no key")
	denied.Until = 2 * s
	require.NoError(t, checkHolds(nil, denied))
}

func TestLeasedKeysMustSurviveForTTLFromRenewalRequest(t *testing.T) {
	check := func(deleted time.Duration) error {
		renewals := []Renewal{{Lease: 1, TTL: 2}, {Lease: 1, TTL: 2, Call: 3 * s, Return: 8 * s}}
		return (&Record{Changes: deletedAt(deleted), Renewals: renewals}).Check()
	}
	require.NoError(t, check(5*s))
	require.ErrorContains(t, check(4*s), "was deleted")
	require.ErrorContains(t, check(2*s), "was deleted", "confirmed after its end")
}

func TestLeaseMustExistWithinConfirmedTTL(t *testing.T) {
	check := func(refusal Renewal) error {
		return (&Record{Renewals: []Renewal{{Lease: 1, TTL: 3}, refusal}}).Check()
	}
	require.ErrorContains(t, check(Renewal{Lease: 1, Call: s, Return: 2 * s}), "did not find")
	require.NoError(t, check(Renewal{Lease: 1, Call: s, Return: 4 * s}))
	require.NoError(t, check(Renewal{Lease: 2, Call: s, Return: 2 * s}))
}

func TestIncompleteRecordIsRejected(t *testing.T) {
	require.NoError(t, checkHolds([]Change{{Revision: 2}, {Revision: 2}, {Revision: 3}}))
	require.ErrorContains(t, checkHolds([]Change{{Revision: 2}, {Revision: 4}}), "there was 3")
	require.ErrorContains(t, (&Record{Errors: []string{"Python has ended"}}).Check(), "Python")
}
