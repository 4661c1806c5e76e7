package faults

// Setups repeat a fault with other clients or with a larger cluster.

import (
	"context"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// setup describes the cluster and the clients of a row. The zero value has three members without authentication, and
// calls with a deadline.
type setup struct {
	// label is the part of the row's name between the role of the target and the fault.
	label string
	// hasPassword enables authentication with simple tokens.
	hasPassword bool
	// hasNoDeadlines lets each call wait until the server responds or the play ends.
	hasNoDeadlines bool
	// hasTwoEndpoints gives the clients, the balancer and the proxy only the target and one sound member.
	hasTwoEndpoints bool
	// hasFiveMembers applies the fault to the target and to one follower. These two still reach each other.
	hasFiveMembers bool
	// hasTLS gives each member a second client port, with TLS. Only applications use it.
	hasTLS bool
}

// setupRows combines each setup with the two faults in which a running member cannot serve its clients.
func setupRows() []row {
	password := setup{label: "password", hasPassword: true}
	noDeadlines := setup{label: "no-deadlines", hasNoDeadlines: true}
	twoEndpoints := setup{label: "two-endpoints", hasTwoEndpoints: true}
	// Go's client logs in before each stream. With two endpoints, every stream can then go to the same member.
	both := setup{label: "two-endpoints-password", hasTwoEndpoints: true, hasPassword: true}
	five := setup{label: "two-of-five", hasFiveMembers: true}
	return []row{
		cutOff.with(password).at(leader), restartBehindFirewall.with(password).at(follower),
		cutOff.with(noDeadlines).at(leader), restartBehindFirewall.with(noDeadlines).at(follower),
		cutOff.with(both).at(follower), restartBehindFirewall.with(twoEndpoints).at(follower),
		cutOff.with(five).at(leader), restartBehindFirewall.with(five).at(follower),
	}
}

func (r row) with(s setup) row {
	r.name, r.setup = s.label+"-"+r.name, s
	if s.hasPassword {
		// All members share the CPUs of one machine, so the default cost of a login would delay other calls.
		r.flags = slices.Concat(r.flags, []string{"--bcrypt-cost=4"})
	}
	return r
}

func (s setup) memberNames() []string {
	if s.hasFiveMembers {
		return []string{"m1", "m2", "m3", "m4", "m5"}
	}
	return []string{"m1", "m2", "m3"}
}

// affected returns the members that get the fault.
func (c *cluster) affected() []*member {
	if c.row.hasFiveMembers {
		return []*member{c.target, c.members[4]}
	}
	return []*member{c.target}
}

// unaffected returns the other members.
func (c *cluster) unaffected() []*member {
	return slices.DeleteFunc(slices.Clone(c.members), func(m *member) bool { return slices.Contains(c.affected(), m) })
}

// clientEndpoints returns the endpoints of a client that has several. The first is the target.
func (c *cluster) clientEndpoints() []string {
	if c.row.hasTwoEndpoints {
		return c.endpoints()[:2]
	}
	return c.endpoints()
}

// account is a user with its password. A client with the zero value does not log in.
type account struct{ name, password string }

// enableAuthentication creates a user that may read and write all keys, and reconnects the test's own clients as root.
func (c *cluster) enableAuthentication() {
	root, admin := account{"root", "root-password"}, c.members[0].admin
	c.user = account{"application", "application-password"}
	for _, user := range []account{root, c.user} {
		c.must("the user is added", func(ctx context.Context) error {
			_, err := admin.UserAdd(ctx, user.name, user.password)
			return ignoreError(err, rpctypes.ErrUserAlreadyExist)
		})
		c.must("the role is added", func(ctx context.Context) error {
			_, err := admin.RoleAdd(ctx, user.name)
			return ignoreError(err, rpctypes.ErrRoleAlreadyExist)
		})
		c.must("the role is granted", func(ctx context.Context) error {
			_, err := admin.UserGrantRole(ctx, user.name, user.name)
			return err
		})
	}
	c.must("the permission is granted", func(ctx context.Context) error {
		_, err := admin.RoleGrantPermission(ctx, c.user.name, "\x00", "\x00", clientv3.PermissionType(clientv3.PermReadWrite))
		return err
	})
	c.must("authentication is enabled", func(ctx context.Context) error {
		_, err := admin.AuthEnable(ctx)
		// Only a cluster with authentication rejects the retry for its missing user.
		return ignoreError(err, rpctypes.ErrUserEmpty)
	})
	for _, m := range c.members {
		m.admin = c.connectAs(root, m.endpoint())
	}
}
