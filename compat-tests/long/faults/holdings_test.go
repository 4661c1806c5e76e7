package faults

// What became of a holding, and when that is worse than on etcd.
//
// A holding is kept if it has not ended, and works after the recovery. An error that the library overcomes is only counted.
//
// Luck decides some fates: the member that a library picks after a failure, or whether a renewal meets a short outage. So
// a scenario with a complaint plays again, and fails only if all plays have that complaint.

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// report is a line that an application has printed.
type report struct {
	at           time.Time
	kind, detail string
}

// history is the reports of one holding.
type history []report

func (h history) has(kind string) bool {
	return slices.ContainsFunc(h, func(r report) bool { return r.kind == kind })
}

func (h history) distinctDetails() int {
	details := map[string]bool{}
	for _, r := range h {
		if r.kind == "ok" {
			details[r.detail] = true
		}
	}
	return len(details)
}

// timeline leaves out each report that repeats the kind and the error before it.
func (h history) timeline(faultStart time.Time) (text string) {
	for i, r := range h {
		if i == 0 || r.kind != h[i-1].kind || r.kind != "ok" && r.detail != h[i-1].detail {
			text += fmt.Sprintf("  %.2f s: %s %s\n", r.at.Sub(faultStart).Seconds(), r.kind, r.detail)
		}
	}
	return text
}

func isWaiter(holding string) bool { return holding == "waiter" || holding == "candidate" }

// recovery is the moment at which all members serve again.
type recovery struct {
	faultStart, at time.Time
	// version is that of the pulse.
	version int64
}

const (
	silent      = "silent"
	neverWorked = "it did not work before the fault"
	wonTooEarly = "has won while the test held the key"
	// rejectionsMax is the number of calls with a rejected token that show that a library does not log in again.
	rejectionsMax = 5
)

type fate struct {
	// loss is empty if the holding is kept.
	loss              string
	successes, errors int
}

func (f fate) String() string {
	return fmt.Sprintf("%s (%d ok, %d errors)", cmp.Or(f.loss, "kept"), f.successes, f.errors)
}

// fate counts the successes and errors since the fault began.
func (h history) fate(holding string, r recovery) fate {
	f, rejections, last := fate{loss: silent}, 0, int64(0)
	for _, entry := range h {
		isInFault, isLater := entry.at.After(r.faultStart), entry.at.After(r.at)
		switch entry.kind {
		case "end":
			f.loss = fmt.Sprintf("ended at %.1f s: %s", entry.at.Sub(r.faultStart).Seconds(), entry.detail)
			return f
		case "error":
			if isInFault {
				f.errors++
			}
			if holding == "calls" && isLater && strings.Contains(entry.detail, "invalid auth token") {
				if rejections++; rejections == rejectionsMax && f.loss == silent {
					f.loss = "its token is rejected"
				}
			}
		case "ok":
			number, _ := strconv.ParseInt(entry.detail, 10, 64)
			switch {
			case isWaiter(holding) && !isLater:
				f.loss = wonTooEarly
				return f
			case holding == "watch" && last != 0 && number != last+1:
				f.loss = fmt.Sprintf("version %d came after %d", number, last)
				return f
			case holding == "watch":
				isLater, last = number > r.version, number
			case holding == "observer":
				isLater = number > r.at.UnixMilli()
			}
			if isInFault {
				f.successes++
			}
			if isLater {
				f.loss = ""
			}
		}
	}
	return f
}

// fateKey identifies a holding in a table.
type fateKey struct {
	library                      string
	hasAllEndpoints, hasPassword bool
	holding                      string
}

func (s fateKey) String() string {
	text := s.library + ", one endpoint"
	if s.hasAllEndpoints {
		text = s.library + ", all endpoints"
	}
	if s.hasPassword {
		text += ", password"
	}
	return text + ": " + s.holding
}

type fates map[fateKey]fate

func (f fates) sortedKeys() []fateKey {
	return slices.SortedFunc(maps.Keys(f), func(a, b fateKey) int { return cmp.Compare(a.String(), b.String()) })
}

// result is a scenario with its last fates, and the holdings that were worse in each play.
type result struct {
	scenario   scenario
	plays      int
	etcd, ours fates
	worse      []fateKey
}

func (r *result) add(etcd, ours fates) {
	if r.plays == 0 {
		r.etcd, r.ours, r.worse = fates{}, fates{}, ours.sortedKeys()
	}
	maps.Copy(r.etcd, etcd)
	maps.Copy(r.ours, ours)
	r.worse = slices.DeleteFunc(r.worse, func(s fateKey) bool { return !r.isWorse(s) })
	r.plays++
}

func (r *result) isWorse(s fateKey) bool {
	etcd, ours := r.etcd[s].loss, r.ours[s].loss
	switch {
	case etcd == neverWorked || ours == neverWorked:
		return true
	case r.scenario.startsAlone:
		return false
	}
	return ours != "" && (etcd == "" || r.scenario.isHarmless)
}

func applicationsTable(results []*result) string {
	head, losses := []string{"scenario"}, ""
	for _, l := range libraries {
		head = append(head, l.title)
	}
	text := "## Holdings that are kept\n\nEach field is etcd / etched of all, in the last play.\n\n" +
		tableHead(append(head, "plays", "worse in each play")...)
	for _, r := range results {
		fields := []string{r.scenario.name}
		for _, l := range libraries {
			fields = append(fields, r.kept(l))
		}
		text += tableRow(append(fields, fmt.Sprint(r.plays), fmt.Sprint(len(r.worse)))...)
		for _, s := range r.ours.sortedKeys() {
			if etcd, ours := r.etcd[s], r.ours[s]; etcd.loss+ours.loss != "" || etcd.errors+ours.errors > 0 {
				verdict := ""
				if slices.Contains(r.worse, s) {
					verdict = "**worse**"
				}
				losses += tableRow(r.scenario.name, s.String(), etcd.String(), ours.String(), verdict)
			}
		}
	}
	return text + "\n## Holdings with a loss or an error\n\n" + tableHead("scenario", "holding", "etcd", "etched", "verdict") + losses
}

func (r *result) kept(l library) string {
	var total, etcd, ours int
	for s := range r.ours {
		if s.library != l.title {
			continue
		}
		total++
		if r.etcd[s].loss == "" {
			etcd++
		}
		if r.ours[s].loss == "" {
			ours++
		}
	}
	if total == 0 {
		return "not run"
	}
	return fmt.Sprintf("%d / %d of %d", etcd, ours, total)
}

func TestHoldingALeaseOrWatchCountsOnlyIfItWorksAfterwards(t *testing.T) {
	r := recovery{faultStart: time.UnixMilli(1000), at: time.UnixMilli(2000), version: 7}
	during, after := time.UnixMilli(1500), time.UnixMilli(2500)
	rejected := slices.Repeat(history{{after, "error", "etcdserver: invalid auth token"}}, rejectionsMax)
	for name, tc := range map[string]struct {
		holding string
		reports history
		loss    string
	}{
		"a renewal after an error": {"lease", history{{during, "error", ""}, {after, "ok", ""}}, ""},
		"no later renewal":         {"lease", history{{during, "ok", ""}}, silent},
		"an end":                   {"lease", history{{after, "ok", ""}, {after, "end", "gone"}}, "ended at 1.5 s: gone"},
		"all events":               {"watch", history{{during, "ok", "7"}, {after, "ok", "8"}}, ""},
		"only an old event":        {"watch", history{{after, "ok", "7"}}, silent},
		"a gap":                    {"watch", history{{during, "ok", "6"}, {after, "ok", "8"}}, "version 8 came after 6"},
		"only an old value":        {"observer", history{{after, "ok", "1900"}}, silent},
		"a second holder":          {"waiter", history{{during, "ok", ""}}, wonTooEarly},
		"no new login":             {"calls", rejected, "its token is rejected"},
	} {
		require.Equal(t, tc.loss, tc.reports.fate(tc.holding, r).loss, name)
	}
}

func TestHoldingLessThanEtcdFailsOnlyIfSeenInEveryRun(t *testing.T) {
	always, once, both, broken := fateKey{holding: "always"}, fateKey{holding: "once"}, fateKey{holding: "both"}, fateKey{holding: "broken"}
	lost := fate{loss: silent}
	etcd := fates{always: {}, once: {}, both: lost, broken: {loss: neverWorked}}
	var r result
	r.add(etcd, fates{always: lost, once: lost, both: lost, broken: {}})
	require.Equal(t, []fateKey{always, broken, once}, r.worse)
	r.add(etcd, fates{always: lost, once: {}, both: lost, broken: {}})
	require.Equal(t, []fateKey{always, broken}, r.worse)
}

func TestHoldingLossIsAllowedOnLoneStartButNotOnHarmlessFault(t *testing.T) {
	key := fateKey{}
	kept, lost := fates{key: {}}, fates{key: {loss: silent}}
	alone, harmless := result{scenario: scenario{startsAlone: true}}, result{scenario: scenario{isHarmless: true}}
	alone.add(kept, lost)
	harmless.add(lost, lost)
	require.Empty(t, alone.worse)
	require.Equal(t, []fateKey{key}, harmless.worse)
}
