package api

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	. "etched.local/compat-tests/support/harness"
)

// together does n things at once and fails with the first few that were not right.
func together(c *Case, what string, n int, do func(i int) error) {
	c.Helper()
	failed := make(chan error, n)
	var all sync.WaitGroup
	for i := range n {
		all.Go(func() {
			if err := do(i); err != nil {
				failed <- err
			}
		})
	}
	all.Wait()
	close(failed)
	if count := len(failed); count > 0 {
		c.Fatalf("%s: %d of %d failed, one of them: %v", what, count, n, <-failed)
	}
}

func TestHundredsOfLoginsAtOnceAreAllAnswered(t *testing.T) {
	OnBoth(t, func(c *Case) {
		nobody(c).enable()
		auth := pb.NewAuthClient(c.Conn)
		together(c, "logins", 500, func(i int) error {
			ctx, cancel := context.WithTimeout(c.T.Context(), time.Minute)
			defer cancel()
			request, want := &pb.AuthenticateRequest{Name: "root", Password: "pw-root"}, codes.OK
			if i%2 == 1 {
				// No two passwords are the same, so each has to be looked at.
				request.Password, want = fmt.Sprint("wrong", i), codes.InvalidArgument
			}
			if _, err := auth.Authenticate(ctx, request); status.Code(err) != want {
				return fmt.Errorf("%q: %w", request.Password, err)
			}
			return nil
		})
	}, cheap...)
}

func TestClientsWithPasswordsGoOnAfterARestart(t *testing.T) {
	OnBoth(t, func(c *Case) {
		nobody(c).enable()
		clients := make([]*clientv3.Client, 200)
		put := func(i int) error {
			ctx, cancel := context.WithTimeout(c.T.Context(), time.Minute)
			defer cancel()
			_, err := clients[i].Put(ctx, fmt.Sprint("k", i), "v")
			return err
		}
		for i := range clients {
			config := clientv3.Config{Endpoints: []string{c.Server.Client}, Username: "root", Password: "pw-root"}
			clients[i] = NewClient(c, config)
		}
		together(c, "puts", len(clients), put)
		c.Server.Stop(c)
		c.Server.Restart(c)
		began := time.Now()
		together(c, "puts after the restart", len(clients), put)
		c.Logf("all are back after %v", time.Since(began))
	}, cheap...)
}

// A password that was right a moment ago may be known without being hashed again: not when anything has changed.
func TestAPasswordThatWasRightIsRefusedAsSoonAsItIsNot(t *testing.T) {
	OnBoth(t, func(c *Case) {
		root := nobody(c).enable()
		root.addUser("alice")
		login := func(when, password string) {
			c.Helper()
			for range 2 {
				_, err := root.auth.Authenticate(c.Context(), &pb.AuthenticateRequest{Name: "alice", Password: password})
				c.RecordError(when+" with "+password, err)
			}
		}
		login("at first", "pw-alice")
		change := &pb.AuthUserChangePasswordRequest{Name: "alice", Password: "other"}
		done(root, "change", root.auth.UserChangePassword, change)
		login("changed", "pw-alice")
		login("changed", "other")
		root = nobody(c).logIn("root", "pw-root")
		done(root, "delete", root.auth.UserDelete, &pb.AuthUserDeleteRequest{Name: "alice"})
		login("deleted", "other")
		root = nobody(c).logIn("root", "pw-root")
		root.addUser("alice")
		login("there again", "other")
		login("there again", "pw-alice")
	}, cheap...)
}
