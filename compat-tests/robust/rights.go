package main

// In a round with users, one client gives a right to a user, revokes it, and then tries it at all members.
// Each turn has its own user and role, because a grant without a response can be applied at any later time.
// Watches and renewals are not tried: like serializable reads, they are checked against the member's own state.

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"math/rand"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"google.golang.org/grpc/metadata"
)

// attempt is a call that needs a right which is revoked at some time.
type attempt struct {
	User, Use, Member, Revocation string
	// Call is before the request was sent, and Revoked is after the response to the revocation.
	Call, Revoked time.Duration
	Allowed       bool
}

func validateRights(attempts []attempt) error {
	for _, a := range attempts {
		if a.Allowed && a.Call >= a.Revoked {
			return fmt.Errorf("a revoked right is used: %s allowed %s to %s at %v, after %s at %v",
				a.Member, a.Use, a.User, a.Call, a.Revocation, a.Revoked)
		}
	}
	return nil
}

// privilege is what a user may do. Each one includes those before it.
type privilege int

const (
	noPrivilege privilege = iota
	mayRead
	mayWrite
	mayAdminister
)

// tenantCall gets a name that is a user, its password, its role, and the prefix of its keys.
type tenantCall func(ctx context.Context, client *clientv3.Client, name string) error

func errorOnly[T any](_ T, err error) error { return err }

func permitTenant(ctx context.Context, client *clientv3.Client, name string, permission clientv3.PermissionType) error {
	return errorOnly(client.RoleGrantPermission(ctx, name, name, clientv3.GetPrefixRangeEnd(name), permission))
}

type revocation struct {
	name          string
	before, after privilege
	call          tenantCall
}

var revocations = []revocation{
	{"RoleRevokePermission", mayWrite, noPrivilege, func(ctx context.Context, client *clientv3.Client, name string) error {
		return errorOnly(client.RoleRevokePermission(ctx, name, name, clientv3.GetPrefixRangeEnd(name)))
	}},
	{"a grant of READ", mayWrite, mayRead, func(ctx context.Context, client *clientv3.Client, name string) error {
		return permitTenant(ctx, client, name, clientv3.PermissionType(clientv3.PermRead))
	}},
	{"UserRevokeRole", mayWrite, noPrivilege, func(ctx context.Context, client *clientv3.Client, name string) error {
		return errorOnly(client.UserRevokeRole(ctx, name, name))
	}},
	{"RoleDelete", mayWrite, noPrivilege, func(ctx context.Context, client *clientv3.Client, name string) error {
		return errorOnly(client.RoleDelete(ctx, name))
	}},
	{"UserDelete", mayAdminister, noPrivilege, func(ctx context.Context, client *clientv3.Client, name string) error {
		return errorOnly(client.UserDelete(ctx, name))
	}},
	{"the loss of the role root", mayAdminister, noPrivilege, func(ctx context.Context, client *clientv3.Client, name string) error {
		return errorOnly(client.UserRevokeRole(ctx, name, string(root)))
	}},
}

type guardedCall struct {
	name  string
	needs privilege
	// strict is whether etcd is known to allow it too long.
	strict bool
	call   tenantCall
}

var guardedCalls = []guardedCall{
	{"Range", mayRead, false, func(ctx context.Context, client *clientv3.Client, name string) error {
		return errorOnly(client.Get(ctx, name))
	}},
	{"a Txn that reads", mayRead, false, func(ctx context.Context, client *clientv3.Client, name string) error {
		return errorOnly(client.Txn(ctx).Then(clientv3.OpGet(name)).Commit())
	}},
	{"a Txn that only compares", mayRead, true, func(ctx context.Context, client *clientv3.Client, name string) error {
		return errorOnly(client.Txn(ctx).If(clientv3.Compare(clientv3.Version(name), "=", 0)).Commit())
	}},
	{"Put", mayWrite, false, func(ctx context.Context, client *clientv3.Client, name string) error {
		return errorOnly(client.Put(ctx, name, ""))
	}},
	{"DeleteRange", mayWrite, false, func(ctx context.Context, client *clientv3.Client, name string) error {
		return errorOnly(client.Delete(ctx, name))
	}},
	{"a nested Txn", mayWrite, true, func(ctx context.Context, client *clientv3.Client, name string) error {
		return errorOnly(client.Txn(ctx).Then(clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut(name, "")}, nil)).Commit())
	}},
	{"Resign", mayWrite, true, func(ctx context.Context, client *clientv3.Client, name string) error {
		leader := &electionpb.LeaderKey{Name: []byte(name), Key: []byte(name + "/1"), Rev: 1, Lease: 1}
		return errorOnly(electionpb.NewElectionClient(client.ActiveConnection()).Resign(ctx, &electionpb.ResignRequest{Leader: leader}))
	}},
	{"UserList", mayAdminister, false, func(ctx context.Context, client *clientv3.Client, _ string) error {
		return errorOnly(client.UserList(ctx))
	}},
	{"Compact", mayAdminister, true, func(ctx context.Context, client *clientv3.Client, _ string) error {
		// Only a caller with the right learns that the revision is wrong.
		if _, err := client.Compact(ctx, 1<<60); !errors.Is(err, rpctypes.ErrFutureRev) {
			return err
		}
		return nil
	}},
	{"TimeToLive", mayRead, true, func(ctx context.Context, client *clientv3.Client, name string) error {
		response, err := client.TimeToLive(ctx, tenantLease(name), clientv3.WithAttachedKeys())
		if err == nil && len(response.Keys) == 0 {
			return rpctypes.ErrLeaseNotFound
		}
		return err
	}},
}

// tenantLease is the id of a lease with one key of this user.
func tenantLease(name string) clientv3.LeaseID {
	return 1<<32 + clientv3.LeaseID(crc32.ChecksumIEEE([]byte(name)))
}

const tenantPrefix = "tenant"

// tenant is a user who is about to lose a right.
type tenant struct {
	name, token string
	revocation  revocation
}

// revokeRights takes turns until the context ends, and returns all attempts.
func (c *cluster) revokeRights(ctx context.Context) (attempts []attempt) {
	rng := rand.New(rand.NewSource(c.plan.Seed))
	anyMember := func() *member { return scopes[0].chosen(c, rng)[0] }
	var wg sync.WaitGroup
	var mu sync.Mutex
	// It grows after each failure, so that a turn succeeds on a slow machine.
	timeout := hurry + 3*c.plan.RoundTrip
	for number := 0; ctx.Err() == nil; number++ {
		t := &tenant{name: fmt.Sprintf("%s%d-", tenantPrefix, number), revocation: revocations[rng.Intn(len(revocations))]}
		err := c.admit(ctx, anyMember(), t, 4*timeout)
		// A fault can begin now, and the other clients can write: a change of users refuses the writes under way.
		select {
		case <-ctx.Done():
		case <-time.After(time.Duration(200+rng.Intn(500))*time.Millisecond + 6*c.plan.RoundTrip):
		}
		if err != nil || !c.revoke(ctx, t, anyMember, timeout) {
			timeout = min(timeout+timeout/2, patience)
			continue
		}
		revoked := c.history.now()
		for _, m := range c.list() {
			for _, u := range guardedCalls {
				if u.needs > t.revocation.after && u.needs <= t.revocation.before && (!u.strict || c.isStrict(m.is())) {
					wg.Go(func() {
						a := c.try(ctx, m, t, u, revoked)
						mu.Lock()
						defer mu.Unlock()
						attempts = append(attempts, a)
					})
				}
			}
		}
	}
	wg.Wait()
	return attempts
}

// admit makes the user, logs in, and uses the right once. No step is repeated.
func (c *cluster) admit(ctx context.Context, m *member, t *tenant, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	role, lease := string(root), tenantLease(t.name)
	var err error
	if t.revocation.before != mayAdminister {
		role = t.name
		err = errors.Join(errorOnly(m.kv.RoleAdd(ctx, role)), permitTenant(ctx, m.kv, role, clientv3.PermissionType(clientv3.PermReadWrite)))
	}
	err = errors.Join(err, errorOnly(m.kv.UserAdd(ctx, t.name, t.name)), errorOnly(m.kv.UserGrantRole(ctx, t.name, role)),
		errorOnly(pb.NewLeaseClient(m.kv.ActiveConnection()).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: int64(lease), TTL: 600})))
	if err != nil {
		return err
	}
	login, err := m.anonymous.Authenticate(ctx, t.name, t.name)
	if err != nil {
		return err
	}
	t.token = login.Token
	return errorOnly(m.anonymous.Put(t.withToken(ctx), t.name+"leased", "", clientv3.WithLease(lease)))
}

func (t *tenant) withToken(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, t.token)
}

// revoke returns whether a member has confirmed the revocation.
func (c *cluster) revoke(ctx context.Context, t *tenant, anyMember func() *member, timeout time.Duration) bool {
	for range 4 {
		callCtx, cancel := context.WithTimeout(ctx, timeout)
		err := t.revocation.call(callCtx, anyMember().kv, t.name)
		cancel()
		if err == nil {
			return true
		}
	}
	return false
}

func (c *cluster) try(ctx context.Context, m *member, t *tenant, u guardedCall, revoked time.Duration) attempt {
	ctx, cancel := context.WithTimeout(t.withToken(ctx), patience)
	defer cancel()
	a := attempt{User: t.name, Use: u.name, Member: m.name, Revocation: t.revocation.name, Revoked: revoked, Call: c.history.now()}
	a.Allowed = u.call(ctx, m.anonymous, t.name) == nil
	return a
}
