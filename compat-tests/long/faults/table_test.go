package faults

// The table in Markdown.

import (
	"fmt"
	"strings"
)

func tableRow(fields ...string) string { return "| " + strings.Join(fields, " | ") + " |\n" }

func tableHead(fields ...string) string {
	return tableRow(fields...) + strings.Repeat("| --- ", len(fields)) + "|\n"
}

// fields puts the variants side by side, for each number of a cell.
func (l line) fields(selected []variant, kind int, numbers func(cell) []any) []string {
	columns := make([]string, len(numbers(cell{})))
	for i := range columns {
		var texts []string
		for _, v := range selected {
			text := "?"
			if cells := l.outcomes[v.name]; cells != nil {
				text = fmt.Sprint(numbers(cells[kind])[i])
			}
			texts = append(texts, text)
		}
		columns[i] = strings.Join(texts, " / ")
	}
	return columns
}

func summary(lines []line, selected []variant) string {
	var names []string
	for _, v := range selected {
		names = append(names, v.name)
	}
	text := "## Go's client with all endpoints\n\nEach field is " + strings.Join(names, " / ") + ".\n\n" +
		tableHead("fault", "failed or slow calls", "% of the calls after 5 s", "old values", "lost leases", "plays", "verdict for all clients")
	complaints := ""
	for _, l := range lines {
		fields := l.fields(selected, goAll, func(c cell) []any {
			return []any{c.failed + c.slow, fmt.Sprintf("%.1f", 100*float64(c.settledBad)/float64(c.settled)), c.old, c.lostLeases}
		})
		verdict := "passed"
		if l.hasFailed {
			verdict = "**failed**"
		}
		text += tableRow(l.row.name, strings.Join(fields, " | "), fmt.Sprint(l.plays), verdict)
		for _, c := range l.complaints {
			complaints += fmt.Sprintf("- %s: %v\n", l.row.name, c)
		}
	}
	if complaints != "" {
		text += "\n## Complaints\n\n" + complaints
	}
	text += "\n## Where etched may be worse\n\n"
	for _, e := range exceptions {
		text += fmt.Sprintf("- %s, in the rows `%s`: %s\n", e.count, e.rows, e.reason)
	}
	return text
}

func allCells(lines []line, selected []variant) string {
	text := "## All cells\n\n" + tableHead("fault", "client", "calls", "failed", "slow", "old values", "silent new watches",
		"late events", "closed streams", "leases", "lost leases")
	for _, l := range lines {
		for i, k := range kinds {
			fields := l.fields(selected, i, func(c cell) []any {
				return []any{c.calls, c.failed, c.slow, c.old, c.silentWatches, c.lateEvents, c.closedStreams, c.leases, c.lostLeases}
			})
			text += tableRow(l.row.name, k.name, strings.Join(fields, " | "))
		}
	}
	return text
}
