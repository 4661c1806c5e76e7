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
	target              string
	faultyNames         []string
	startTime, injected time.Time
	// scrapes and reports have ended before the cure.
	scrapes []*scrape
	reports []statusReport
	// advised has the findings that have named the fault, if any has.
	advised                     []finding
	detectedAfter, clearedAfter time.Duration
	probesAfterWait             string
	isCleared                   bool
	last                        statusReport
}

// window returns the scrapes that must show the fault: the last three, or an early one if it ends by itself.
func (d *diagnosis) window() []*scrape {
	i := slices.IndexFunc(d.scrapes, func(s *scrape) bool { return s.startTime.Sub(d.injected) >= scrapeInterval })
	if d.isPersistent() || i < 0 {
		return d.scrapes[max(0, len(d.scrapes)-3):]
	}
	return d.scrapes[i : i+1]
}

func (d *diagnosis) evaluate() []complaint {
	complaints := slices.Concat(d.checkReports(), d.checkScrapes())
	if d.cure != tooBrief && (d.advised == nil || d.startTime.Add(d.detectedAfter).Sub(d.injected) > detectionDeadline) {
		complaints = append(complaints, complaint{"status does not name the fault in time", fmt.Sprint(d.findings, " at ", d.faultyNames)})
	}
	if d.probesAfterWait != "" && d.probesAfterWait != allProbesPass {
		complaints = append(complaints, complaint{"the advised wait ends too early", d.probesAfterWait})
	}
	if !d.isCleared {
		complaints = append(complaints, complaint{"a finding or a failed probe stays after the cure", describe(d.last.Findings)})
	}
	return complaints
}

func (d *diagnosis) checkReports() (complaints []complaint) {
	wantedCode := 2
	if d.losesQuorum {
		wantedCode = 3
	}
	for _, r := range d.reports {
		// An election has findings of its own, and so has a machine that stalls.
		if r.startTime.Sub(d.injected) < settleTime-time.Second || machineStalls.stalled(r.startTime, r.endTime) {
			continue
		}
		when := fmt.Sprintf("after %.0f s", r.endTime.Sub(d.startTime).Seconds())
		if d.isPersistent() && r.exitCode != wantedCode {
			complaints = append(complaints, complaint{fmt.Sprint("status exits with ", r.exitCode), when})
		}
		if r.endTime.Sub(r.startTime) > 5*time.Second && !r.isOverloaded {
			complaints = append(complaints, complaint{"status takes over five seconds", when})
		}
		for _, f := range r.unexplained() {
			if !d.matches(f, d.faultyNames) {
				complaints = append(complaints, complaint{"status has a wrong finding " + f.ID, "at " + cmp.Or(f.Member, "no member") + " " + when})
			}
		}
	}
	return complaints
}

func (d *diagnosis) checkScrapes() (complaints []complaint) {
	for _, s := range d.window() {
		for name, codes := range s.probes {
			subject, want := "the probes of a sound member", allProbesPass
			if slices.Contains(d.faultyNames, name) {
				subject, want = "the probes of a faulty member", d.probes
			} else if d.losesQuorum {
				want = unready
			}
			if !regexp.MustCompile(want).MatchString(codes) && !machineStalls.stalled(s.startTime, s.endTime) {
				complaints = append(complaints, complaint{subject, name + " gives " + codes})
			}
		}
	}
	for _, name := range d.faultyNames {
		if alert := d.alert + "@" + name; d.alert != "" && !slices.Contains(commonAlerts(d.window()), alert) {
			complaints = append(complaints, complaint{"an alert is missing", alert})
		}
	}
	return complaints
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
		text += fmt.Sprintf("%.0f s: %v %v\n", s.startTime.Sub(d.startTime).Seconds(), s.probes, s.alerts)
	}
	for _, r := range d.reports {
		text += fmt.Sprintf("%.0f s: status exits with %d: %s\n", r.endTime.Sub(d.startTime).Seconds(), r.exitCode, describe(r.Findings))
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
	status, cleared := "not named", "stays"
	if d.advised != nil {
		status = fmt.Sprintf("%s, after %.0f s", describe(d.advised), d.detectedAfter.Seconds())
	}
	for _, f := range d.advised {
		if d.cure != tooBrief {
			commands = append(commands, "`"+f.Command+"`")
		}
	}
	if d.isCleared {
		cleared = fmt.Sprintf("%.0f s", d.clearedAfter.Seconds())
	}
	return []string{strings.Join(d.faultyNames, ", "), cmp.Or(strings.Join(probes, "; "), "pass"),
		cmp.Or(strings.Join(commonAlerts(window), ", "), "none"), status, strings.Join(slices.Compact(commands), ", "), string(d.cure), cleared}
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
		complaints = slices.DeleteFunc(complaints, func(c complaint) bool {
			return !slices.ContainsFunc(earlier, func(other complaint) bool { return other.subject == c.subject })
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
		for _, c := range table.left[r.name] {
			verdict, complaints = "**failed**", complaints+fmt.Sprintf("- %s: %v\n", r.name, c)
		}
		if columns := table.columns[r.name]; columns != nil {
			text += tableRow(r.name, strings.Join(columns, " | "), verdict)
		}
	}
	save(t, "diagnosis.md", text+"\n"+complaints)
	clear(table.columns)
	clear(table.left)
}
