package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// Damage goes alone, because a member gets a new id only while the others are a quorum.
const damage = "damage: "

// damageFaults change the files of one member, which then has to repair itself. Only an older copy needs help.
func damageFaults() []fault {
	store := func(m *member) string { return filepath.Join(m.data(), "member", "snap", "db") }
	methods := map[string]func(m *member, older string, rng *rand.Rand) error{
		"bits of the store": func(m *member, _ string, rng *rand.Rand) error { return flipBits(store(m), rng) },
		"a cut store":       func(m *member, _ string, rng *rand.Rand) error { return os.Truncate(store(m), rng.Int63n(8000)) },
		"an empty volume":   func(m *member, _ string, _ *rand.Rand) error { return os.RemoveAll(m.data()) },
		"a lost log": func(m *member, _ string, _ *rand.Rand) error {
			return os.RemoveAll(filepath.Join(m.data(), "member", "wal"))
		},
		olderCopy: func(m *member, older string, _ *rand.Rand) error {
			return errors.Join(os.RemoveAll(m.data()), os.Rename(older, m.data()))
		},
	}
	var faults []fault
	for name, corrupt := range methods {
		faults = append(faults, fault{name: damage + name, members: 3, run: func(c *cluster, rng *rand.Rand, duration time.Duration) error {
			return damageOne(c, name, corrupt, rng, duration)
		}})
	}
	slices.SortFunc(faults, func(a, b fault) int { return strings.Compare(a.name, b.name) })
	return faults
}

const olderCopy = "an older copy"

func damageOne(c *cluster, name string, corrupt func(*member, string, *rand.Rand) error, rng *rand.Rand, duration time.Duration) error {
	// The leader's damage causes an election during the repair.
	m := scopes[rng.Intn(2)].chosen(c, rng)[0]
	older := filepath.Join(m.dir, "older")
	if name == olderCopy {
		m.kill()
		if err := errors.Join(os.CopyFS(older, os.DirFS(m.data())), m.start(c.programs), m.ready()); err != nil {
			return err
		}
		time.Sleep(duration)
		// Only a leader is sure to know of the last acknowledgements, so it must be another member.
		if c.leader() == m {
			return os.RemoveAll(older)
		}
	}
	m.kill()
	waitedBefore := m.timesWaited()
	if err := errors.Join(corrupt(m, older, rng), m.start(c.programs)); err != nil {
		return err
	}
	if rng.Intn(2) == 0 {
		time.Sleep(time.Duration(rng.Intn(300)) * time.Millisecond)
		m.kill()
		if err := m.start(c.programs); err != nil {
			return err
		}
	}
	if name == olderCopy {
		if err := emptyOlderCopy(c, m, waitedBefore); err != nil {
			return err
		}
	}
	return m.ready()
}

// timesWaited counts the log lines in which the member says that it waits with an older copy.
func (m *member) timesWaited() int {
	log, _ := os.ReadFile(filepath.Join(m.dir, "log"))
	return bytes.Count(log, []byte("lost-entries records"))
}

// emptyOlderCopy does what the member advises. A copy that lacks no acknowledged entry serves, and stays.
func emptyOlderCopy(c *cluster, m *member, waitedBefore int) error {
	return c.plan.within(func(ctx context.Context) error {
		if m.timesWaited() == waitedBefore {
			_, err := m.kv.Get(ctx, "ready")
			return err
		}
		m.kill()
		return errors.Join(os.RemoveAll(m.data()), m.start(c.programs))
	})
}

// flipBits changes a bit in each tenth page. Some of these pages are not in use.
func flipBits(path string, rng *rand.Rand) error {
	data, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	for offset := rng.Intn(200); offset < len(data); offset += 10 * 4096 {
		data[offset] ^= 1
	}
	return os.WriteFile(path, data, 0o600)
}

// damages is whether the plan changes the files of a member.
func (p plan) damages() bool {
	return slices.ContainsFunc(p.Faults, func(f planned) bool { return strings.HasPrefix(f.Name, damage) })
}

// unexpectedRepair finds a repair that would hide a bug: one for different data, or one without damage.
func (c *cluster) unexpectedRepair() error {
	for _, m := range append(c.list(), c.gone...) {
		log, _ := os.ReadFile(filepath.Join(m.dir, "log"))
		for line := range strings.Lines(string(log)) {
			isRepair := strings.Contains(line, "repairs itself") && !c.plan.damages() && !c.plan.disks()
			if isRepair || strings.Contains(line, `"kind":"divergence"`) || strings.Contains(line, "have different data") {
				return fmt.Errorf("%s: %s", m.name, line)
			}
		}
	}
	return nil
}
