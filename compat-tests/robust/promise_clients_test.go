package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/robust/promises"
)

func checkBeside(changes []promises.Change, ops ...operation) error {
	inTurn(ops)
	return errorOnly((&kept{Operations: ops, Promises: promises.Record{Changes: changes}}).checkModel())
}

func comparedAt(revision, mod int64, succeeded bool) operation {
	return operation{Request: request{Kind: "txn", Compares: []compare{{Key: "k0", Mod: mod}}},
		Response: response{Revision: revision, Succeeded: succeeded}}
}

func TestRevisionGapIsAllowedOnlyForKeyOutsideModel(t *testing.T) {
	a, lock := value("a", 2, 2, 1), []promises.Change{{Revision: 3, Key: "/lock/1", Seen: 100}}
	require.NoError(t, checkBeside(lock, putAt(2, "a"), getAt(2, a), getAt(3, a), putAt(4, "b", a)))
	require.Error(t, checkBeside([]promises.Change{{Revision: 3, Key: "k0", Seen: 100}}, putAt(2, "a"), putAt(4, "b", a)))
	require.Error(t, checkBeside(lock, putAt(2, "a"), putAt(3, "b", a)))
	require.Error(t, checkBeside(lock, putAt(2, "a"), getAt(3, a), getAt(2, a)))
	require.Error(t, checkBeside(lock, putAt(2, "a"), during(101, 102, getAt(2, a))))
}

func TestCompareOnlyTxnMustSeeEarlierWrites(t *testing.T) {
	require.NoError(t, checkBeside(nil, putAt(2, "a"), comparedAt(2, 2, true)))
	require.NoError(t, checkBeside(nil, putAt(2, "a"), during(5, 20, comparedAt(1, 2, false))))
	require.ErrorContains(t, checkBeside(nil, putAt(2, "a"), comparedAt(1, 2, false)), "a Txn is stale")
	require.ErrorContains(t, checkBeside(nil, putAt(2, "a"), comparedAt(2, 2, false)), "not linearizable")
}

func TestSerializableTxnMayBeStaleButMustMatchItsRevision(t *testing.T) {
	old := comparedAt(1, 2, false)
	old.Request.Serializable = true
	require.NoError(t, checkBeside(nil, putAt(2, "a"), old))
	old.Response.Succeeded = true
	require.ErrorContains(t, checkBeside(nil, putAt(2, "a"), old), "but there was")
}

func TestNestedCompareSeesStateBeforeTxn(t *testing.T) {
	nested := func(succeeded bool) operation {
		return operation{Request: request{Kind: "txn", Then: []request{putAt(2, "a").Request, comparedAt(0, 0, true).Request}},
			Response: response{Revision: 2, Succeeded: true, Inner: []response{{}, {Succeeded: succeeded}}}}
	}
	taken(t, nested(true))
	refused(t, nested(false))
	require.False(t, request{Kind: "txn", Else: []request{nested(true).Request}}.onlyReads())
}

func TestCallsStartedAfterRevocationMustBeDenied(t *testing.T) {
	require.NoError(t, validateRights([]attempt{{Call: 1, Revoked: 2, Allowed: true}, {Call: 3, Revoked: 2}}))
	require.ErrorContains(t, validateRights([]attempt{{Call: 3, Revoked: 2, Allowed: true}}), "revoked right")
}

func TestCIGateSeedsCoverEveryFault(t *testing.T) {
	var played []string
	for seed := range int64(30) {
		for _, f := range newPlan(seed+1, "").Faults {
			played = append(played, f.Name)
		}
	}
	for _, f := range poolFaults() {
		require.Contains(t, played, f.name)
	}
}
