package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"os"
	"os/exec"
	"strings"
	"time"
)

// kind is whose program a member runs. Members of both kinds work in one cluster, and one becomes the other in place.
type kind string

const (
	etched kind = "etched"
	etcd   kind = "etcd"
)

func (k kind) other() kind {
	if k == etched {
		return etcd
	}
	return etched
}

// programs are those of both kinds, and etchedutl, which makes etched's data etcd's. With real etcd as the program under
// test both are the same, and a member that becomes the other kind only starts again.
type programs struct {
	under, beside, tool string
	// clock is the library that gives a member a wall clock of its own.
	clock string
	// python is an interpreter that has etcd3.
	python string
}

func (p programs) of(k kind) string {
	if k == etched {
		return p.under
	}
	return p.beside
}

// convert makes a directory that no server has open one that the other kind starts from. Etched takes etcd's as it is.
func (p programs) convert(data string, to kind) error {
	if to == etched || p.under == p.beside {
		return nil
	}
	made := data + ".new"
	output, err := exec.Command(p.tool, "migrate", "--to", release(), "--data-dir", data, "--out-dir", made).CombinedOutput()
	if err != nil {
		return fmt.Errorf("etchedutl migrate: %w: %s", err, output)
	}
	return errors.Join(os.RemoveAll(data), os.Rename(made, data))
}

func (m *member) is() kind {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.kind
}

func (m *member) set(to kind) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.kind = to
}

// become stops the member and starts the other kind on its data. Other goroutines that want to start the member wait.
func (c *cluster) become(m *member, to kind, end func() error) error {
	led := c.leader() == m
	stopped := c.history.now()
	m.moving.Lock()
	from, err := m.is(), end()
	ended := c.history.now()
	if err == nil {
		err = c.programs.convert(m.data(), to)
	}
	if err == nil {
		m.set(to)
		err = m.launch(c.programs)
	}
	m.moving.Unlock()
	if err == nil {
		err = m.ready()
	}
	served := c.history.now()
	c.history.restarted(restart{Member: m.name, From: stopped, Ended: ended, To: served})
	what := "a follower"
	if led {
		what = "the leader"
	}
	c.say("%s, %s: %s ended after %.2f s, %s served %.2f s later", m.name, what, from, (ended - stopped).Seconds(),
		to, (served - ended).Seconds())
	return err
}

// kindFaults change whose program members run.
func kindFaults() []fault {
	var all []fault
	for _, s := range scopes {
		all = append(all, fault{name: s.name + " becomes the other kind", members: 1, run: func(c *cluster, rng *rand.Rand, span time.Duration) error {
			for _, m := range s.chosen(c, rng) {
				end := m.stop
				if rng.Intn(2) == 0 {
					end = func() error { m.kill(); return nil }
				}
				if err := c.become(m, m.is().other(), end); err != nil {
					return err
				}
				time.Sleep(span / 4)
			}
			return nil
		}})
	}
	return append(all, fault{name: migration, members: 3, run: migrate})
}

// migration is a plan of its own: see newPlan.
const migration = "etcd becomes etched, member by member, and etcd again"

// migrate replaces the members of a cluster that serves, one after the other, there and back.
func migrate(c *cluster, _ *rand.Rand, span time.Duration) error {
	for _, to := range []kind{etched, etcd} {
		for _, m := range c.list() {
			if m.is() == to {
				continue
			}
			if err := c.become(m, to, m.stop); err != nil {
				return err
			}
			time.Sleep(span / 4)
			if err := c.equal(); err != nil {
				return err
			}
		}
	}
	return nil
}

// equal holds the members' hashes of the newest revision against each other.
func (c *cluster) equal() error {
	var revision int64
	err := c.plan.within(func(ctx context.Context) error {
		answer, err := c.list()[0].kv.Get(ctx, keysFrom)
		if err == nil {
			revision = answer.Header.Revision
		}
		return err
	})
	if err != nil {
		return err
	}
	hash, err := c.sameHash(revision)
	if err != nil {
		return err
	}
	var kinds []string
	for _, m := range c.list() {
		kinds = append(kinds, string(m.is()))
	}
	c.say("  %s have hash %d at revision %d", strings.Join(kinds, ", "), hash, revision)
	return nil
}
