//go:build load

// The users of the long run. The operator, the backup and the apiserver have certificates. Visitors log in with a
// password, and leave without cleaning up.

package operator

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	visitInterval   = 200 * time.Millisecond
	visitorPassword = "secret"
	visitorPrefix   = "/visitors/"
	listedPrefix    = "/registry/pods/"
)

func (s *soak) enableAuth() {
	for _, args := range [][]string{
		{"role", "add", "root"},
		{"role", "add", "apiserver"},
		{"role", "grant-permission", "apiserver", "--prefix", "readwrite", "/registry/"},
		{"role", "add", "visitor"},
		{"role", "grant-permission", "visitor", "--prefix", "readwrite", visitorPrefix},
		{"role", "grant-permission", "visitor", "--prefix", "read", listedPrefix},
		{"user", "add", "root", "--no-password"},
		{"user", "grant-role", "root", "root"},
		{"user", "add", "backup", "--no-password"},
		{"user", "grant-role", "backup", "root"},
		{"user", "add", "apiserver", "--no-password"},
		{"user", "grant-role", "apiserver", "apiserver"},
		{"user", "add", "visitor:" + visitorPassword},
		{"user", "grant-role", "visitor", "visitor"},
		{"auth", "enable"},
	} {
		s.etcdctl(args...)
	}
}

// visit makes a new connection to the member. It leaves a token, a lease, a keep-alive stream and a watch behind.
func (c *cluster) visit(ctx context.Context, m *machine, anonymousTLS *tls.Config) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	client, err := clientv3.New(clientv3.Config{Context: ctx, Endpoints: []string{c.url(m.client)}, TLS: anonymousTLS,
		Username: "visitor", Password: visitorPassword, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	defer client.Close()
	lease, err := client.Grant(ctx, leaseSeconds)
	if err != nil {
		return err
	}
	if _, err := client.KeepAlive(ctx, lease.ID); err != nil {
		return err
	}
	key := fmt.Sprint(visitorPrefix, lease.ID)
	put, err := client.Put(ctx, key, "", clientv3.WithLease(lease.ID))
	if err != nil {
		return err
	}
	if response := <-client.Watch(ctx, key, clientv3.WithRev(put.Header.Revision)); len(response.Events) == 0 {
		return fmt.Errorf("the watch has no event: %v", response.Err())
	}
	if _, err := client.Get(ctx, listedPrefix, clientv3.WithPrefix(), clientv3.WithLimit(20)); err != nil {
		return err
	}
	switch _, err := client.Put(ctx, listedPrefix, ""); {
	case errors.Is(err, rpctypes.ErrPermissionDenied):
		return nil
	case err == nil:
		c.recordViolation("a forbidden write", fmt.Errorf("a visitor has written %s", listedPrefix))
		return nil
	default:
		return err
	}
}
