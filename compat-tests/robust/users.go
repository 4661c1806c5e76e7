package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/robust/promises"
)

// user is whom a client says to be; nobody in rounds without authentication. The password is the name.
type user string

const (
	nobody user = ""
	root   user = "root"
	// ordinary may do what clients here do: read and write their keys.
	ordinary user = "worker"
)

// as is the user in a round with authentication.
func (p plan) as(u user) user {
	if p.Users {
		return u
	}
	return nobody
}

// already takes an answer to a second attempt for that to the first.
func already(err error) error {
	if errors.Is(err, rpctypes.ErrUserAlreadyExist) || errors.Is(err, rpctypes.ErrRoleAlreadyExist) {
		return nil
	}
	return err
}

// enableUsers makes both users and has the cluster ask everyone who they are from then on.
func (c *cluster) enableUsers() error {
	by := c.list()[0].kv
	steps := []func(ctx context.Context) error{
		func(ctx context.Context) error {
			_, err := by.UserAdd(ctx, string(root), string(root))
			return already(err)
		},
		func(ctx context.Context) error {
			_, err := by.UserGrantRole(ctx, string(root), string(root))
			return err
		},
		func(ctx context.Context) error { _, err := by.RoleAdd(ctx, string(ordinary)); return already(err) },
		func(ctx context.Context) error { return permit(ctx, by) },
		func(ctx context.Context) error {
			_, err := by.RoleGrantPermission(ctx, string(ordinary), promises.KeysFrom, promises.KeysEnd, clientv3.PermissionType(clientv3.PermReadWrite))
			return err
		},
		func(ctx context.Context) error {
			_, err := by.UserAdd(ctx, string(ordinary), string(ordinary))
			return already(err)
		},
		func(ctx context.Context) error {
			_, err := by.UserGrantRole(ctx, string(ordinary), string(ordinary))
			return err
		},
		func(ctx context.Context) error { _, err := by.AuthEnable(ctx); return err },
	}
	for number, step := range steps {
		if err := c.plan.within(step); err != nil {
			return fmt.Errorf("step %d to users: %w", number, err)
		}
	}
	return nil
}

func permit(ctx context.Context, by *clientv3.Client) error {
	_, err := by.RoleGrantPermission(ctx, string(ordinary), keysFrom, keysEnd, clientv3.PermissionType(clientv3.PermReadWrite))
	return err
}

// userChanges is a fault for rounds with users; a plan that has it is one.
const userChanges = "changes of users"

// changeUsers does what makes every token's revision an old one; nothing of it concerns the clients' own rights.
func changeUsers(ctx context.Context, _ *cluster, m *member, rng *rand.Rand) {
	name := fmt.Sprint("guest", rng.Intn(5))
	switch rng.Intn(4) {
	case 0:
		_, _ = m.kv.UserAdd(ctx, name, name)
	case 1:
		_, _ = m.kv.UserGrantRole(ctx, name, string(ordinary))
	case 2:
		_, _ = m.kv.UserDelete(ctx, name)
	case 3:
		_ = permit(ctx, m.kv)
	}
}

// sameUsers holds what members know of users against each other.
func (c *cluster) sameUsers() error {
	return c.plan.within(func(ctx context.Context) error {
		var first string
		for _, m := range c.list() {
			status, err := m.kv.AuthStatus(ctx)
			if err != nil {
				return err
			}
			users, err := m.kv.UserList(ctx)
			if err != nil {
				return err
			}
			text := fmt.Sprint(status.Enabled, status.AuthRevision, users.Users)
			for _, name := range users.Users {
				// There are many of these, and sameTables compares them too.
				if strings.HasPrefix(name, tenantPrefix) {
					continue
				}
				one, err := m.kv.UserGet(ctx, name)
				if err != nil {
					return err
				}
				text += fmt.Sprint(one.Roles)
			}
			if first == "" {
				first = text
			}
			if text != first {
				return fmt.Errorf("%s knows users %s, others %s", m.name, text, first)
			}
		}
		return nil
	})
}
