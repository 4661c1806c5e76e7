package main

// A second cluster in the pool of addresses. Its leader gets the address of a stopped member. That member returns at
// another address, and becomes the leader, so that the others send it their renewals.
//
// Two leases tell the clusters apart: one is granted after the snapshot for the copy, and one is revoked after it.

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/robust/promises"
	"etched.local/compat-tests/support/process"
)

// neighbour is a kind of second cluster.
type neighbour struct {
	restored bool
	// twin is a cluster with the same names, and so with the same ids. It has a hosts file of its own.
	twin bool
}

func (n neighbour) run(c *cluster, rng *rand.Rand, duration time.Duration) error {
	moved, snapshot := scopes[0].chosen(c, rng)[0], filepath.Join(c.dir, "snapshot.db")
	leases, err := c.saveBetweenLeases(snapshot)
	if err != nil {
		return err
	}
	if err := c.leavePool(moved, rng); err != nil {
		return err
	}
	second := &cluster{programs: c.programs, dir: filepath.Join(c.dir, "second"), plan: c.plan, network: c.network, pool: c.pool}
	defer second.close()
	names := []string{"neighbour"}
	if n.twin {
		others := c.without(moved)
		names = []string{moved.name, others[0].name, others[1].name}
	}
	if err := n.start(second, names, snapshot); err != nil {
		return fmt.Errorf("the second cluster: %w", err)
	}
	time.Sleep(duration)
	if err := c.enterPool(moved); err != nil {
		return err
	}
	if err := c.makeLeader(moved); err != nil {
		return err
	}
	return errors.Join(c.renewEverywhere(leases), second.checkSeparate(leases[0]))
}

// saveBetweenLeases saves a snapshot. It returns a live lease that the snapshot lacks, and a revoked one that it has.
func (c *cluster) saveBetweenLeases(path string) (leases [2]int64, err error) {
	m := c.list()[0]
	grant := func(ctx context.Context, id *int64) error {
		granted, err := m.kv.Grant(ctx, promises.LongTTL)
		if err != nil {
			return err
		}
		*id = int64(granted.ID)
		return promises.AttachKey(ctx, m.kv, *id)
	}
	err = c.plan.within(func(ctx context.Context) error {
		if err := grant(ctx, &leases[1]); err != nil {
			return err
		}
		bytes, err := m.snapshot(ctx)
		return errors.Join(err, os.WriteFile(path, bytes, 0o600), errorOnly(m.kv.Revoke(ctx, clientv3.LeaseID(leases[1]))),
			grant(ctx, &leases[0]))
	})
	if err != nil {
		return leases, err
	}
	return leases, c.renewEverywhere(leases)
}

// renewEverywhere only records the responses. They are checked with all other renewals.
func (c *cluster) renewEverywhere(leases [2]int64) error {
	for _, m := range c.callable() {
		for _, lease := range leases {
			if err := c.plan.within(func(ctx context.Context) error { return errorOnly(c.promises.Renew(ctx, m, lease)) }); err != nil {
				return fmt.Errorf("a renewal is not kept: %s gives no response: %w", m.Name, err)
			}
		}
	}
	return nil
}

// start starts the second cluster. The first name gets the lowest free address, and leads.
func (n neighbour) start(c *cluster, names []string, snapshot string) error {
	hosts, lines := filepath.Join(c.dir, "hosts"), ""
	for _, name := range names {
		m, err := newMember(c.network, c.dir, name, etched, c.plan)
		if err != nil {
			return err
		}
		m.wrapper = []string{"unshare", "--mount", "sh", "-c", `mount --bind "$0" /etc/hosts && exec "$@"`, hosts}
		lines += fmt.Sprintln(c.giveAddress(m), name+domain)
		c.members = append(c.members, m)
	}
	if err := os.WriteFile(hosts, []byte(lines), 0o600); err != nil {
		return err
	}
	for _, m := range c.members {
		c.configure(m, "new")
		if n.restored {
			restore := slices.Concat(m.wrapper, []string{c.programs.tool, "snapshot", "restore", snapshot}, c.settings(m).Identity())
			if _, err := process.Run(exec.Command(restore[0], restore[1:]...)); err != nil {
				return err
			}
		}
		if err := m.start(c.programs); err != nil {
			return err
		}
	}
	if err := c.ready(); err != nil {
		return err
	}
	return c.makeLeader(c.members[0])
}

// makeLeader makes this member the leader.
func (c *cluster) makeLeader(m *member) error {
	return c.plan.within(func(ctx context.Context) error {
		switch leader := c.leader(); leader {
		case m:
			return nil
		case nil:
			return errors.New("there is no leader")
		default:
			return errorOnly(leader.kv.MoveLeader(ctx, m.id.Load()))
		}
	})
}

// checkSeparate checks that the second cluster still serves, and does not have this lease of the first one.
func (c *cluster) checkSeparate(lease int64) error {
	if err := errors.Join(c.ready(), c.unexpectedRepair()); err != nil {
		return fmt.Errorf("the second cluster: %w", err)
	}
	return c.plan.within(func(ctx context.Context) error {
		response, err := c.members[0].kv.TimeToLive(ctx, clientv3.LeaseID(lease))
		if err == nil && response.TTL > 0 {
			return fatal{fmt.Errorf("the second cluster has lease %x of the first one", lease)}
		}
		return err
	})
}
