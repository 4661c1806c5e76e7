package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"etched.local/compat-tests/support/harness"
)

// hashBytes end a snapshot: the hash of everything before them.
const hashBytes = 32

// ownRows are the rows that members of one cluster may have different values of: how far each of them is.
var ownRows = map[string]bool{"meta/consistent_index": true, "meta/term": true, "meta/storageVersion": true}

// sameTables waits until all members, of both kinds, have the same rows in all tables: leases, users, alarms, members too.
func (c *cluster) sameTables() error {
	return c.plan.within(func(ctx context.Context) error {
		var first map[string]string
		members := c.list()
		for _, m := range members {
			// A linearizable read returns when the member has applied everything before it.
			if _, err := m.kv.Get(ctx, "ready"); err != nil {
				return err
			}
			rows, err := c.tables(ctx, m)
			if err != nil {
				return err
			}
			if first == nil {
				first = rows
			}
			if row, differs := differentRow(first, rows); differs {
				return fmt.Errorf("row %q is %q at %s and %q at %s", row, first[row], members[0].name, rows[row], m.name)
			}
		}
		return nil
	})
}

func (m *member) snapshot(ctx context.Context) ([]byte, error) {
	return harness.DownloadSnapshot(ctx, m.kv.ActiveConnection())
}

// tables are the rows in a snapshot of this member, by table and key.
func (c *cluster) tables(ctx context.Context, m *member) (map[string]string, error) {
	bytes, err := m.snapshot(ctx)
	if err != nil {
		return nil, err
	}
	if len(bytes) < hashBytes {
		return nil, fmt.Errorf("a snapshot of %d bytes", len(bytes))
	}
	path := filepath.Join(c.dir, "tables.db")
	if err := os.WriteFile(path, bytes[:len(bytes)-hashBytes], 0o600); err != nil {
		return nil, err
	}
	defer os.Remove(path)
	return readTables(path)
}

func readTables(path string) (map[string]string, error) {
	tables, err := harness.ReadRows(path)
	rows := map[string]string{}
	for table, values := range tables {
		for key, value := range values {
			name := table + "/" + key
			if name == "meta/confState" {
				value = string(sortedVoters([]byte(value)))
			}
			if !ownRows[name] {
				rows[name] = value
			}
		}
	}
	return rows, err
}

// sortedVoters is raft's configuration with its voters in order. An etcd that ended before its first snapshot writes them
// in the order of the members' addresses.
func sortedVoters(configuration []byte) []byte {
	var fields map[string]any
	if json.Unmarshal(configuration, &fields) != nil {
		return configuration
	}
	var state struct{ Voters []uint64 }
	if json.Unmarshal(configuration, &state) != nil {
		return configuration
	}
	slices.Sort(state.Voters)
	fields["voters"] = state.Voters
	sorted, err := json.Marshal(fields)
	if err != nil {
		return configuration
	}
	return sorted
}

// differentRow is the first row, by its name, that only one has or that has two values.
func differentRow(one, other map[string]string) (string, bool) {
	found, differs := "", false
	for _, pair := range [][2]map[string]string{{one, other}, {other, one}} {
		for name, value := range pair[0] {
			if there, has := pair[1][name]; (!has || there != value) && (!differs || name < found) {
				found, differs = name, true
			}
		}
	}
	return found, differs
}
