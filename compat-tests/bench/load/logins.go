package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	root     = "root"
	password = "a password"
	// Each password is used by so many clients.
	clientsOfUser = 10
)

// withUsers turns authentication on while something runs, with one role and so many users that have it. Root grants
// the role what it may do.
func (b *bench) withUsers(ctx context.Context, users int, run func(root *clientv3.Client, role string) error) error {
	const role = "role"
	first := b.conns[0]
	_, err := first.RoleAdd(ctx, role)
	for user := range users {
		if err == nil {
			_, err = first.UserAdd(ctx, userName(user), password)
		}
		if err == nil {
			_, err = first.UserGrantRole(ctx, userName(user), role)
		}
	}
	if err == nil {
		_, err = first.UserAdd(ctx, root, password)
	}
	if err == nil {
		_, err = first.UserGrantRole(ctx, root, root)
	}
	if err == nil {
		_, err = first.AuthEnable(ctx)
	}
	if err != nil {
		return err
	}
	admin, err := dialAs(b.endpoints[0], root, password)
	if err != nil {
		return err
	}
	defer func() { _ = admin.Close() }()
	err = run(admin, role)
	_, off := admin.AuthDisable(ctx)
	return errors.Join(err, off, b.forgetUsers(ctx, users, role))
}

func (b *bench) forgetUsers(ctx context.Context, users int, role string) error {
	_, err := b.conns[0].UserDelete(ctx, root)
	for user := range users {
		if err == nil {
			_, err = b.conns[0].UserDelete(ctx, userName(user))
		}
	}
	if err == nil {
		_, err = b.conns[0].RoleDelete(ctx, role)
	}
	return err
}

func userName(user int) string { return fmt.Sprintf("user%d", user) }

// runLogins has clients connect, log in and read a key, all at once.
func runLogins(ctx context.Context, b *bench) error {
	users := max(b.clients/clientsOfUser, 1)
	return b.withUsers(ctx, users, func(root *clientv3.Client, role string) error {
		_, err := root.RoleGrantPermission(ctx, role, b.key(b.first), b.end(), clientv3.PermissionType(clientv3.PermReadWrite))
		if err != nil {
			return err
		}
		w := workload{clients: b.clients, total: int64(b.clients),
			request: func(ctx context.Context, worker int, n int64, _ time.Time) error {
				conn, err := dialAs(b.endpoints[worker%len(b.endpoints)], userName(int(n)%users), password)
				if err != nil {
					return err
				}
				defer func() { _ = conn.Close() }()
				return readOne(ctx, conn, b.key(b.first))
			}}
		return b.measured(ctx, "logins", w)
	})
}

// runPermissions grants a role one range after the other, then has its user read and write keys in all of them.
func runPermissions(ctx context.Context, b *bench) error {
	return b.withUsers(ctx, 1, func(root *clientv3.Client, role string) error {
		inRange := func(n int64) string { return fmt.Sprintf("range%08d/", n%b.ranges) }
		grants := workload{clients: b.clients, total: b.ranges,
			request: func(ctx context.Context, _ int, n int64, _ time.Time) error {
				_, err := root.RoleGrantPermission(ctx, role, inRange(n), clientv3.GetPrefixRangeEnd(inRange(n)),
					clientv3.PermissionType(clientv3.PermReadWrite))
				return err
			}}
		if err := b.measured(ctx, "grants", grants); err != nil {
			return err
		}
		var conns []*clientv3.Client
		for i := range b.connections {
			conn, err := dialAs(b.endpoints[i%len(b.endpoints)], userName(0), password)
			if err != nil {
				return err
			}
			defer func() { _ = conn.Close() }()
			conns = append(conns, conn)
		}
		return b.measured(ctx, "checks", b.workload(func(ctx context.Context, worker int, n int64, _ time.Time) error {
			key, conn := inRange(int64(b.mixed(n)>>1))+"key", conns[worker%len(conns)]
			if n%2 == 0 {
				_, err := conn.Get(ctx, key)
				return err
			}
			_, err := conn.Put(ctx, key, "value")
			return err
		}))
	})
}
