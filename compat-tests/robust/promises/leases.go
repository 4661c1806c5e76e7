package promises

// Lease clients attach a key to a lease, and renew it at any member: early, at the last moment, and too late.

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

// grant returns the first confirmation of a new lease. It is empty if the context has ended.
func (c *caller) grant(ctx context.Context, ttl int64) (granted Renewal) {
	c.retry(ctx, func(ctx context.Context, m Member) error {
		callTime := c.now()
		response, err := m.Client.Grant(ctx, ttl)
		if err == nil {
			granted = Renewal{Lease: int64(response.ID), Member: m.Name, Call: callTime, Return: c.now(), TTL: response.TTL}
		}
		return err
	})
	return granted
}

func (c *caller) revoke(ctx context.Context, lease int64) {
	c.retry(ctx, func(ctx context.Context, m Member) error {
		_, err := m.Client.Revoke(ctx, clientv3.LeaseID(lease))
		return UnlessLeaseIsGone(err)
	})
}

// UnlessLeaseIsGone drops the error "lease not found".
func UnlessLeaseIsGone(err error) error {
	if errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return nil
	}
	return err
}

// AttachKey puts a key by which the witness sees the end of the lease.
func AttachKey(ctx context.Context, client *clientv3.Client, lease int64) error {
	_, err := client.Put(ctx, fmt.Sprintf("/leases/%x", lease), "", clientv3.WithLease(clientv3.LeaseID(lease)))
	return err
}

// Renew renews a lease, and records the response. Nobody may revoke the lease afterwards.
func (c *Clients) Renew(ctx context.Context, m Member, lease int64) (Renewal, error) {
	renewal := Renewal{Lease: lease, Member: m.Name, Call: c.now()}
	response, err := m.Client.KeepAliveOnce(ctx, clientv3.LeaseID(lease))
	renewal.Return = c.now()
	if err == nil {
		renewal.TTL = response.TTL
	} else if UnlessLeaseIsGone(err) != nil || !c.config.StrictLeases {
		return renewal, err
	}
	c.update(func(r *Record) { r.Renewals = append(r.Renewals, renewal) })
	return renewal, nil
}

func (c *caller) renewLeases(ctx context.Context, ttl int64) {
	for {
		last := c.grant(ctx, ttl)
		attach := func(ctx context.Context, m Member) error {
			return UnlessLeaseIsGone(AttachKey(ctx, m.Client, last.Lease))
		}
		if !c.retry(ctx, attach) {
			return
		}
		c.update(func(r *Record) { r.Renewals = append(r.Renewals, last) })
		for last.TTL > 0 && ctx.Err() == nil {
			if ttl != LongTTL && c.rng.Intn(3) == 0 {
				harness.Sleep(ctx, last.until()-c.now()-250*time.Millisecond)
			}
			c.pause(ctx, 600*time.Millisecond)
			c.switchMember()
			c.retry(ctx, func(ctx context.Context, m Member) (err error) {
				last, err = c.Renew(ctx, m, last.Lease)
				return err
			})
		}
	}
}
