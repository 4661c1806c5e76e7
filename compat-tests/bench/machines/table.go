// The figures of both servers.

package main

import (
	"fmt"
	"os"
	"slices"
)

var servers = []string{"etched", "etcd"}

type row struct {
	name   string
	values map[string]float64
}

type table struct{ rows []row }

// record also prints the figure at once, because a run can take an hour.
func (r *run) record(name string, value float64) {
	fmt.Fprintf(os.Stderr, "%-6s %s: %s\n", r.server, name, format(value))
	index := slices.IndexFunc(r.table.rows, func(existing row) bool { return existing.name == name })
	if index < 0 {
		index, r.table.rows = len(r.table.rows), append(r.table.rows, row{name, map[string]float64{}})
	}
	r.table.rows[index].values[r.server] = value
}

func format(value float64) string {
	if value >= 100 {
		return fmt.Sprintf("%.0f", value)
	}
	return fmt.Sprintf("%.3g", value)
}

func (t *table) print() {
	fmt.Println("| | etched | etcd | ratio |\n| --- | --- | --- | --- |")
	for _, row := range t.rows {
		var cells [3]string
		for index, server := range servers {
			if value, ok := row.values[server]; ok {
				cells[index] = format(value)
			}
		}
		if cells[0] != "" && row.values["etcd"] > 0 {
			cells[2] = fmt.Sprintf("%.2f", row.values["etched"]/row.values["etcd"])
		}
		fmt.Printf("| %s | %s | %s | %s |\n", row.name, cells[0], cells[1], cells[2])
	}
}
