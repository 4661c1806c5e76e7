package main

import (
	"fmt"
	"math/rand"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
)

// inTurn lets operations follow one another, but for those with times of their own.
func inTurn(all []operation) {
	for at := range all {
		if all[at].Call == 0 {
			all[at].Call, all[at].Return = time.Duration(10*at+1), time.Duration(10*at+9)
		}
		if all[at].Response.Unknown {
			all[at].Return = open
		}
	}
}

// verdict of the checker on operations in turn.
func verdict(t *testing.T, seen truth, all ...operation) porcupine.CheckResult {
	t.Helper()
	inTurn(all)
	result, _, _ := linearized(newChecker(seen, all), all, time.Minute)
	return result
}

func refused(t *testing.T, all ...operation) {
	t.Helper()
	if verdict(t, nil, all...) != porcupine.Illegal {
		t.Fatalf("this was taken: %v", all)
	}
}

func taken(t *testing.T, all ...operation) {
	t.Helper()
	if verdict(t, nil, all...) != porcupine.Ok {
		t.Fatalf("this was refused: %v", all)
	}
}

func value(value string, create, mod, version int64) kv {
	return kv{Key: "k0", Value: value, Create: create, Mod: mod, Version: version}
}

func putAt(revision int64, text string, before ...kv) operation {
	return operation{Request: request{Kind: "put", Key: "k0", Value: text}, Response: response{Revision: revision, KVs: before}}
}

func getAt(revision int64, found ...kv) operation {
	return operation{Request: request{Kind: "get", Key: "k0"}, Response: response{Revision: revision, KVs: found}}
}

func deleteAt(revision int64, gone ...kv) operation {
	return operation{Request: request{Kind: "delete", Key: "k0"},
		Response: response{Revision: revision, KVs: gone, Deleted: int64(len(gone))}}
}

func unknown(op operation) operation {
	op.Response = response{Unknown: true}
	return op
}

func during(from, to time.Duration, op operation) operation {
	op.Call, op.Return = from, to
	return op
}

func TestARightHistoryIsTaken(t *testing.T) {
	a, b := value("a", 2, 2, 1), value("b", 2, 3, 2)
	taken(t, putAt(2, "a"), getAt(2, a), putAt(3, "b", a), getAt(3, b), deleteAt(4, b), getAt(4), deleteAt(4))
}

func TestAStaleReadIsRefused(t *testing.T) {
	a := value("a", 2, 2, 1)
	refused(t, putAt(2, "a"), putAt(3, "b", a), getAt(2, a))
	refused(t, putAt(2, "a"), putAt(3, "b", a), getAt(3, a))
	refused(t, putAt(2, "a"), getAt(1))
}

func TestAReadBesideAWriteMaySeeEither(t *testing.T) {
	a := value("a", 2, 2, 1)
	for _, read := range []operation{getAt(1), getAt(2, a)} {
		taken(t, during(1, 100, putAt(2, "a")), during(50, 60, read))
	}
	refused(t, during(1, 100, putAt(2, "a")), during(50, 60, getAt(2, a)), during(70, 80, getAt(1)))
}

func TestALostWriteIsRefused(t *testing.T) {
	a := value("a", 2, 2, 1)
	refused(t, putAt(2, "a"), getAt(1))
	refused(t, putAt(2, "a"), putAt(2, "b"))
	refused(t, putAt(2, "a"), putAt(3, "b", a), getAt(3, value("b", 3, 3, 1)))
	refused(t, putAt(2, "a"), putAt(3, "b"), getAt(3, value("b", 3, 3, 1)))
}

func TestAWriteAppliedTwiceIsRefused(t *testing.T) {
	refused(t, putAt(2, "a"), getAt(3, value("a", 2, 3, 2)))
	refused(t, putAt(3, "a", value("a", 2, 2, 1)))
	refused(t, unknown(putAt(0, "a")), getAt(3, value("a", 2, 3, 2)))
}

func TestARevisionThatGoesBackIsRefused(t *testing.T) {
	a := value("a", 2, 2, 1)
	refused(t, putAt(2, "a"), putAt(3, "b", a), deleteAt(2))
	refused(t, putAt(2, "a"), getAt(2, a), getAt(1))
	refused(t, getAt(5), getAt(4))
}

func TestWhatHadNoAnswerMayHappenLateOrNever(t *testing.T) {
	a := value("a", 2, 2, 1)
	taken(t, unknown(putAt(0, "a")), getAt(1), getAt(1))
	taken(t, unknown(putAt(0, "a")), getAt(1), getAt(2, a))
	refused(t, unknown(putAt(0, "a")), getAt(2, a), getAt(1))
	refused(t, unknown(putAt(0, "a")), getAt(2, a), deleteAt(3, a), getAt(4, value("a", 4, 4, 1)))
	// Not before it was asked for.
	refused(t, getAt(2, a), unknown(putAt(0, "a")))
}

func TestWhatWatchersSawSaysWhichUnknownOperationItWas(t *testing.T) {
	b := event{KV: value("b", 2, 2, 1)}
	history := []operation{unknown(putAt(0, "a")), unknown(putAt(0, "b")), getAt(2, b.KV)}
	if verdict(t, truth{2: {b}}, history...) != porcupine.Ok {
		t.Fatal("the right one was refused")
	}
	if verdict(t, truth{2: {{KV: value("c", 2, 2, 1)}}}, history...) != porcupine.Illegal {
		t.Fatal("a watch saw another write")
	}
}

func swapAt(revision, mod int64, succeeded bool, inner ...kv) operation {
	return operation{
		Request: request{Kind: "txn", Compares: []compare{{Key: "k0", Mod: mod}}, Then: []request{{Kind: "put", Key: "k0", Value: "b"}},
			Else: []request{{Kind: "get", Key: "k0"}}},
		Response: response{Revision: revision, Succeeded: succeeded, Inner: []response{{KVs: inner}}}}
}

func TestAComparedWriteHappensOnlyWhereItsCompareHolds(t *testing.T) {
	a := value("a", 2, 2, 1)
	taken(t, putAt(2, "a"), swapAt(3, 2, true, a), swapAt(3, 2, false, value("b", 2, 3, 2)))
	refused(t, putAt(2, "a"), swapAt(3, 2, true, a), swapAt(4, 2, true, value("b", 2, 3, 2)))
	refused(t, putAt(2, "a"), swapAt(2, 2, false, a))
}

func leaseOp(kind string, lease int64) operation {
	return operation{Request: request{Kind: kind, Lease: lease}}
}

func TestALeaseTakesItsKeysAlongWhenItEnds(t *testing.T) {
	leased := putAt(2, "a")
	leased.Request.Lease = 7
	a := value("a", 2, 2, 1)
	a.Lease = 7
	taken(t, leaseOp("grant", 7), leased, leaseOp("revoke", 7), getAt(3))
	refused(t, leaseOp("grant", 7), leased, leaseOp("revoke", 7), getAt(2, a))
	refused(t, leaseOp("grant", 7), leaseOp("revoke", 7), leased)
	// By itself only after its time.
	expiry := during(35, open, unknown(leaseOp("expire", 7)))
	taken(t, leaseOp("grant", 7), leased, getAt(2, a), expiry, during(40, 41, getAt(3)))
	refused(t, leaseOp("grant", 7), leased, during(25, 34, getAt(3)), expiry)
	gone := leased
	gone.Response = response{NoLease: true}
	taken(t, leaseOp("grant", 7), during(15, 16, unknown(leaseOp("expire", 7))), during(40, 41, gone))
	refused(t, leaseOp("grant", 7), gone)
}

// Many histories made by the model itself, with one answer changed: each has to be refused.
// Their answers do not say at which revision: only watchers know which of the two came first.
func TestWhatWatchersSawSaysWhichOfTwoLeasesEndedFirst(t *testing.T) {
	first, second := putAt(2, "a"), putAt(3, "b")
	second.Request.Key = "k1"
	first.Request.Lease, second.Request.Lease = 7, 8
	ended := func(key string, revision int64) event { return event{Delete: true, KV: kv{Key: key, Mod: revision}} }
	history := []operation{leaseOp("grant", 7), leaseOp("grant", 8), first, second,
		during(100, 110, leaseOp("revoke", 7)), during(100, 110, leaseOp("revoke", 8))}
	for _, order := range [][2]string{{"k0", "k1"}, {"k1", "k0"}} {
		seen := truth{4: {ended(order[0], 4)}, 5: {ended(order[1], 5)}}
		if verdict(t, seen, history...) != porcupine.Ok {
			t.Errorf("%s first was refused", order[0])
		}
	}
	if verdict(t, truth{4: {ended("k0", 4)}, 5: {ended("k0", 5)}}, history...) != porcupine.Illegal {
		t.Error("a watch saw another end")
	}
}

func TestOneWrongAnswerInALongHistoryIsFound(t *testing.T) {
	seed := int64(1)
	t.Log("seed", seed)
	rng := rand.New(rand.NewSource(seed))
	for range 50 {
		now := newState()
		var all []operation
		for number := range 200 {
			r := request{Kind: []string{"put", "get", "delete"}[rng.Intn(3)], Key: fmt.Sprint("k", rng.Intn(3))}
			if r.Kind == "put" {
				r.Value = fmt.Sprint(number)
			}
			next := now.begin()
			answer := next.do(r)
			now = next.finish()
			answer.Revision = now.rev
			all = append(all, operation{Request: r, Response: answer})
		}
		taken(t, all...)
		all[20+rng.Intn(180)].Response.Revision += 1 - 2*int64(rng.Intn(2))
		refused(t, all...)
	}
}

func TestLeasesThatLivedLongCostTheSearchNothing(t *testing.T) {
	const leases = 40
	var all []operation
	add := func(r request, answer response) { all = append(all, operation{Request: r, Response: answer}) }
	for lease := range int64(leases) {
		add(request{Kind: "grant", Lease: lease + 1}, response{})
		add(request{Kind: "expire", Lease: lease + 1}, response{Unknown: true})
	}
	var before []kv
	for number := range int64(leases) {
		revision := number + 2
		put := kv{Key: "k0", Value: "v", Create: 2, Mod: revision, Version: number + 1, Lease: number + 1}
		add(request{Kind: "put", Key: "k0", Value: "v", Lease: put.Lease}, response{Revision: revision, KVs: before})
		before = []kv{put}
	}
	add(request{Kind: "put", Key: "k0", Value: "w"}, response{Revision: leases + 2, KVs: before})
	for lease := range int64(leases) {
		add(request{Kind: "renew", Lease: lease + 1}, response{NoLease: true})
	}
	taken(t, all...)
}

func TestALeaseThatIsRenewedIsThere(t *testing.T) {
	grant := operation{Request: request{Kind: "grant", Lease: 1}}
	renew := operation{Request: request{Kind: "renew", Lease: 1}}
	revoke := operation{Request: request{Kind: "revoke", Lease: 1}}
	gone := operation{Request: renew.Request, Response: response{NoLease: true}}
	taken(t, grant, renew, revoke, gone)
	refused(t, grant, gone)
	refused(t, grant, revoke, renew)
	early := unknown(operation{Request: request{Kind: "expire", Lease: 1}})
	taken(t, grant, early, renew, gone)
	refused(t, grant, gone, early)
}

func told(revision int64, events ...event) watched {
	return watched{Revision: revision, Events: events}
}

func at(revision int64, key string) event { return event{KV: kv{Key: key, Mod: revision, Value: "v"}} }

func TestAWatchThatBreaksAPromiseIsRefused(t *testing.T) {
	cases := []struct {
		want      string
		responses []watched
	}{
		{"", []watched{told(4, at(2, "a"), at(2, "b"), at(3, "a")), told(4, at(4, "a")), {Revision: 4, Progress: true}, told(5, at(5, "a"))}},
		{"out of order", []watched{told(4, at(3, "a"), at(2, "a"))}},
		{"out of order", []watched{told(3, at(3, "a")), told(4, at(2, "a"))}},
		{"twice", []watched{told(4, at(3, "a"), at(3, "a"))}},
		{"two responses", []watched{told(3, at(3, "a")), told(3, at(3, "b"))}},
		{"two responses", []watched{told(3, at(3, "a")), told(3, at(3, "a"))}},
		{"before what was asked", []watched{told(1, at(1, "a"))}},
		{"was past", []watched{{Revision: 4, Progress: true}, told(4, at(4, "a"))}},
		{"of the future", []watched{told(3, at(4, "a"))}},
	}
	for _, one := range cases {
		err := validateShape(&watch{From: 2, Responses: one.responses})
		if (err == nil) != (one.want == "") || err != nil && !strings.Contains(err.Error(), one.want) {
			t.Errorf("%v: %v, want %q", one.responses, err, one.want)
		}
	}
}

func TestAnEventThatIsMissingOrInventedIsFound(t *testing.T) {
	happened := truth{2: {at(2, "a")}, 3: {at(3, "a"), at(3, "b")}, 4: {at(4, "a")}}
	whole := told(4, happened[2][0], happened[3][0], happened[3][1], happened[4][0])
	for _, one := range []struct {
		ok   bool
		from int64
		all  []watched
	}{
		{true, 2, []watched{whole}},
		{true, 3, []watched{told(4, happened[3]...)}},
		{false, 2, []watched{told(4, happened[3]...)}},
		{false, 2, []watched{told(4, happened[2][0], happened[4][0])}},
		{false, 2, []watched{told(4, happened[2][0], happened[3][0], happened[4][0])}},
		{false, 2, []watched{told(5, happened[2][0], happened[3][0], happened[3][1], happened[4][0], at(5, "a"))}},
		// A notification says that all before it was told.
		{false, 2, []watched{told(3, happened[2][0], happened[3][0], happened[3][1]), {Revision: 4, Progress: true}}},
	} {
		err := validateReliable(&watch{From: one.from, Responses: one.all}, happened)
		if (err == nil) != one.ok {
			t.Errorf("%v from %d: %v", one.all, one.from, err)
		}
	}
	if _, err := union([]*watch{{Responses: []watched{told(2, at(2, "a"))}}, {Responses: []watched{told(2, at(2, "b"))}}}); err == nil {
		t.Error("two watches saw different things")
	}
}

func TestAReadOfAnOldRevisionHasWhatWasThereThen(t *testing.T) {
	put := putAt(2, "a")
	_, states := replay([]operation{put, deleteAt(3, value("a", 2, 2, 1))})
	old := getAt(3, value("a", 2, 2, 1))
	old.Request.Rev = 2
	if checked, err := validateOldReads([]operation{old}, states); err != nil || checked != 1 {
		t.Error(checked, err)
	}
	for _, change := range []func(*operation){
		func(op *operation) { op.Response.KVs = nil },
		func(op *operation) { op.Request.Rev = 4 },
		func(op *operation) { op.Request.Rev, op.Request.Serializable = 0, true },
	} {
		wrong := old
		change(&wrong)
		if _, err := validateOldReads([]operation{wrong}, states); err == nil {
			t.Error("taken:", wrong)
		}
	}
}

func TestABadHistoryIsWrittenDownAndDrawnWhateverIsWrongWithIt(t *testing.T) {
	a, b := value("a", 2, 2, 1), value("b", 2, 3, 2)
	old := getAt(3)
	old.Request.Rev = 2
	for wrong, one := range map[string]kept{
		"a stale read":           {Operations: []operation{getAt(3, a)}},
		"an old read of nothing": {Operations: []operation{old}},
		"a lost event":           {Watches: map[string][]*watch{"w": {{From: 2, Responses: []watched{told(3, event{KV: b})}}}}},
	} {
		t.Run(wrong, func(t *testing.T) {
			one.Operations = append([]operation{putAt(2, "a"), putAt(3, "b", a)}, one.Operations...)
			inTurn(one.Operations)
			if _, err := one.check(); err == nil {
				t.Error("taken")
			}
			dir := t.TempDir()
			if err := one.keep(dir); err != nil {
				t.Error(err)
			}
			for _, name := range []string{"history.json", "picture.html"} {
				if text, err := os.ReadFile(filepath.Join(dir, name)); err != nil || len(text) == 0 {
					t.Errorf("%s: %d bytes, %v", name, len(text), err)
				}
			}
		})
	}
}

func TestASeedGivesTheSamePlanAgain(t *testing.T) {
	kinds := map[int]bool{}
	for seed := range int64(100) {
		p := newPlan(seed, "")
		if fmt.Sprint(p) != fmt.Sprint(newPlan(seed, "")) {
			t.Fatal("seed", seed, "gives two plans")
		}
		kinds[len(p.Kinds)] = true
	}
	if !kinds[1] || !kinds[3] || !kinds[5] {
		t.Fatal("not all sizes:", kinds)
	}
}
