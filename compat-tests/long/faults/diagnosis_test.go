package faults

// Judges what the operator saw, and writes diagnosis.md. As for the clients, a complaint counts if each play of a row has it.

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// diagnosis is the record of one play.
type diagnosis struct {
	symptoms
	target          string
	faultyNames     []string
	began, injected time.Time
	// scrapes and reports have ended before the cure.
	scrapes []*scrape
	reports []statusReport
	// advised has the findings that have named the fault, if any has.
	advised               []finding
	namedAfter, goneAfter time.Duration
	probesAfterWait       string
	isGone                bool
	last                  statusReport
}

// window returns the scrapes that must show the fault: the last three, or an early one if it ends by itself.
func (d *diagnosis) window() []*scrape {
	at := slices.IndexFunc(d.scrapes, func(s *scrape) bool { return s.began.Sub(d.injected) >= scrapeInterval })
	if d.lasts() || at < 0 {
		return d.scrapes[max(0, len(d.scrapes)-3):]
	}
	return d.scrapes[at : at+1]
}

func (d *diagnosis) judge() []complaint {
	all := slices.Concat(d.judgeReports(), d.judgeScrapes())
	if d.cure != tooBrief && (d.advised == nil || d.began.Add(d.namedAfter).Sub(d.injected) > namingDeadline) {
		all = append(all, complaint{"status does not name the fault in time", fmt.Sprint(d.findings, " at ", d.faultyNames)})
	}
	if d.probesAfterWait != "" && d.probesAfterWait != allProbesPass {
		all = append(all, complaint{"the advised wait ends too early", d.probesAfterWait})
	}
	if !d.isGone {
		all = append(all, complaint{"a finding or a failed probe stays after the cure", describe(d.last.Findings)})
	}
	return all
}

func (d *diagnosis) judgeReports() (all []complaint) {
	wantedCode := 2
	if d.losesQuorum {
		wantedCode = 3
	}
	for _, r := range d.reports {
		// An election has findings of its own, and so has a machine that stalls.
		if r.began.Sub(d.injected) < settleTime-time.Second || machine.stalled(r.began, r.ended) {
			continue
		}
		when := fmt.Sprintf("after %.0f s", r.ended.Sub(d.began).Seconds())
		if d.lasts() && r.exitCode != wantedCode {
			all = append(all, complaint{fmt.Sprint("status exits with ", r.exitCode), when})
		}
		if r.ended.Sub(r.began) > 5*time.Second && !r.isOverloaded {
			all = append(all, complaint{"status takes over five seconds", when})
		}
		for _, f := range r.unexplained() {
			if !d.isRight(f, d.faultyNames) {
				all = append(all, complaint{"status has a wrong finding " + f.ID, "at " + cmp.Or(f.Member, "no member") + " " + when})
			}
		}
	}
	return all
}

func (d *diagnosis) judgeScrapes() (all []complaint) {
	for _, s := range d.window() {
		for name, codes := range s.probes {
			subject, wanted := "the probes of a sound member", allProbesPass
			if slices.Contains(d.faultyNames, name) {
				subject, wanted = "the probes of a faulty member", d.probes
			} else if d.losesQuorum {
				wanted = unready
			}
			if !regexp.MustCompile(wanted).MatchString(codes) && !machine.stalled(s.began, s.ended) {
				all = append(all, complaint{subject, name + " gives " + codes})
			}
		}
	}
	for _, name := range d.faultyNames {
		if alert := d.alert + "@" + name; d.alert != "" && !slices.Contains(commonAlerts(d.window()), alert) {
			all = append(all, complaint{"an alert is missing", alert})
		}
	}
	return all
}

func describe(findings []finding) string {
	var texts []string
	for _, f := range findings {
		texts = append(texts, strings.TrimRight(f.ID+"@"+f.Member+"+"+f.Peer, "@+"))
	}
	return cmp.Or(strings.Join(texts, ", "), "no finding")
}

func (d *diagnosis) timeline() (text string) {
	for _, s := range d.scrapes {
		text += fmt.Sprintf("%.0f s: %v %v\n", s.began.Sub(d.began).Seconds(), s.probes, s.alerts)
	}
	for _, r := range d.reports {
		text += fmt.Sprintf("%.0f s: status exits with %d: %s\n", r.ended.Sub(d.began).Seconds(), r.exitCode, describe(r.Findings))
	}
	return text
}

func (d *diagnosis) columns() []string {
	window := d.window()
	var probes, commands []string
	for name, codes := range window[len(window)-1].probes {
		if codes != allProbesPass {
			probes = append(probes, name+": "+codes)
		}
	}
	slices.Sort(probes)
	status, gone := "not named", "stays"
	if d.advised != nil {
		status = fmt.Sprintf("%s, after %.0f s", describe(d.advised), d.namedAfter.Seconds())
	}
	for _, f := range d.advised {
		if d.cure != tooBrief {
			commands = append(commands, "`"+f.Command+"`")
		}
	}
	if d.isGone {
		gone = fmt.Sprintf("%.0f s", d.goneAfter.Seconds())
	}
	return []string{strings.Join(d.faultyNames, ", "), cmp.Or(strings.Join(probes, "; "), "pass"),
		cmp.Or(strings.Join(commonAlerts(window), ", "), "none"), status, strings.Join(slices.Compact(commands), ", "), string(d.cure), gone}
}

// diagnosisTable has the last play of each row.
type diagnosisTable struct {
	mu      sync.Mutex
	columns map[string][]string
	left    map[string][]complaint
}

var diagnoses = diagnosisTable{columns: map[string][]string{}, left: map[string][]complaint{}}

func (table *diagnosisTable) add(r row, columns []string, complaints []complaint) {
	table.mu.Lock()
	defer table.mu.Unlock()
	if earlier, isRepeated := table.left[r.name]; isRepeated {
		complaints = slices.DeleteFunc(complaints, func(one complaint) bool {
			return !slices.ContainsFunc(earlier, func(other complaint) bool { return other.subject == one.subject })
		})
	}
	table.columns[r.name], table.left[r.name] = columns, complaints
}

func (table *diagnosisTable) complaints(r row) []complaint {
	table.mu.Lock()
	defer table.mu.Unlock()
	return table.left[r.name]
}

// save empties the table, after all rows have ended.
func (table *diagnosisTable) save(t *testing.T) {
	text := "## What the operator of etched sees\n\nProbes are /livez, /readyz and /health; `-` is no response. Alerts are pending or " +
		"firing. Those with `Etcd` are etched's own, and those with `etcd` the usual ones.\n\n" +
		tableHead("fault", "at", "probes", "alerts", "`etchedutl status`", "its command", "cured by", "no finding after", "verdict")
	complaints := ""
	for _, r := range rows() {
		verdict := "passed"
		for _, one := range table.left[r.name] {
			verdict, complaints = "**failed**", complaints+fmt.Sprintf("- %s: %v\n", r.name, one)
		}
		if columns := table.columns[r.name]; columns != nil {
			text += tableRow(r.name, strings.Join(columns, " | "), verdict)
		}
	}
	save(t, "diagnosis.md", text+"\n"+complaints)
	clear(table.columns)
	clear(table.left)
}
