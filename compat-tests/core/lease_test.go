package core

import (
	"io"
	"math"
	"sort"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	. "etched.local/compat-tests/support/harness"
)

const (
	leaseExists = "etcdserver: lease already exists"
	ttlTooLarge = "etcdserver: too large lease TTL"
)

// timeToLive asks and records with the keys in order (etcd's have none) and the seconds left
// checked against a window instead of recorded. The lease has lost at most the time since `began`.
func timeToLive(c *Case, step string, id int64, began time.Time, atMost int64) {
	c.Helper()
	answer := Call(c, c.Lease.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: id, Keys: true})
	atLeast := int64(float64(answer.GrantedTTL) - time.Since(began).Seconds())
	if answer.TTL < atLeast || answer.TTL > atMost {
		c.Errorf("%s: TTL %d is not in %d..%d", step, answer.TTL, atLeast, atMost)
	}
	answer = proto.Clone(answer).(*pb.LeaseTimeToLiveResponse)
	answer.TTL = 0
	sort.Slice(answer.Keys, func(i, j int) bool { return string(answer.Keys[i]) < string(answer.Keys[j]) })
	c.Record(step, answer)
}

func TestLeaseGrantTakesOwnAndGivenIds(t *testing.T) {
	OnBoth(t, func(c *Case) {
		grant := c.Lease.LeaseGrant
		for _, id := range []int64{1, -1, 4711, math.MaxInt64, math.MinInt64} {
			Ask(c, "given id", grant, &pb.LeaseGrantRequest{ID: id, TTL: 60})
			Refuse(c, "the same again", grant, &pb.LeaseGrantRequest{ID: id, TTL: 5}, codes.FailedPrecondition, leaseExists)
		}
		for range 3 {
			answer, err := grant(c.Context(), &pb.LeaseGrantRequest{TTL: 100})
			if err != nil || answer.ID <= 0 {
				c.Fatalf("%v %v", answer, err)
			}
			c.Mask(answer.ID, "chosen")
			c.Record("chosen id", answer)
		}
		for _, ttl := range []int64{0, 1, 2, 3, -1, -100, 9_000_000_000} {
			answer := Ask(c, "smallest and largest TTL", grant, &pb.LeaseGrantRequest{ID: 5000 + ttl, TTL: ttl})
			if want := max(ttl, 2); answer.TTL != want {
				c.Errorf("TTL %d granted as %d", ttl, answer.TTL)
			}
		}
		for _, ttl := range []int64{9_000_000_001, math.MaxInt64} {
			Refuse(c, "too large", grant, &pb.LeaseGrantRequest{TTL: ttl}, codes.OutOfRange, ttlTooLarge)
			Refuse(c, "too large for a given id", grant, &pb.LeaseGrantRequest{ID: 9, TTL: ttl}, codes.OutOfRange, ttlTooLarge)
		}
		Refuse(c, "too large for an id in use", grant, &pb.LeaseGrantRequest{ID: 1, TTL: math.MaxInt64}, codes.OutOfRange, ttlTooLarge)
	})
}

func TestLeaseRevokeDeletesAllItsKeysInOneRevision(t *testing.T) {
	OnBoth(t, func(c *Case) {
		began := time.Now()
		c.Grant(7, 600)
		c.Grant(8, 600)
		for _, key := range []string{"m", "b", "z", "a", "q"} {
			LeasedPut(c, key, 7)
		}
		c.Put("q", "detached by a put without lease")
		LeasedPut(c, "z", 8)
		c.Delete("m")
		c.Put("free", "1")
		s := c.OpenWatch()
		s.Create("watch", WatchAll())
		timeToLive(c, "keys of 7", 7, began, 600)
		timeToLive(c, "keys of 8", 8, began, 600)
		Ask(c, "revoke", c.Lease.LeaseRevoke, &pb.LeaseRevokeRequest{ID: 7})
		if got := Describe(s.Next("events in byte order").Events); got != "D:a= D:b=" {
			c.Errorf("events: %s", got)
		}
		Refuse(c, "revoke again", c.Lease.LeaseRevoke, &pb.LeaseRevokeRequest{ID: 7}, codes.NotFound, leaseNotFound)
		Refuse(c, "revoke 0", c.Lease.LeaseRevoke, &pb.LeaseRevokeRequest{}, codes.NotFound, leaseNotFound)
		c.Delete("z")
		s.Next("delete")
		Ask(c, "revoke without keys keeps the revision", c.Lease.LeaseRevoke, &pb.LeaseRevokeRequest{ID: 8})
		c.Everything("end")
		Ask(c, "the id is free again", c.Lease.LeaseGrant, &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	})
}

func TestLeaseTimeToLiveOfAnUnknownLeaseIsMinusOne(t *testing.T) {
	OnBoth(t, func(c *Case) {
		for _, id := range []int64{0, 99, -99} {
			if answer := Ask(c, "unknown", c.Lease.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: id, Keys: true}); answer.TTL != -1 {
				c.Errorf("%v", answer)
			}
		}
		began := time.Now()
		c.Grant(5, 60)
		timeToLive(c, "rounded down, no keys", 5, began, 59)
		LeasedPut(c, "b", 5)
		LeasedPut(c, "a", 5)
		timeToLive(c, "with keys", 5, began, 59)
		answer, err := c.Lease.LeaseTimeToLive(c.Context(), &pb.LeaseTimeToLiveRequest{ID: 5})
		if err != nil || len(answer.Keys) != 0 {
			c.Errorf("keys were not asked for: %v %v", answer, err)
		}
	})
}

func TestLeaseListIsOrderedByExpiry(t *testing.T) {
	OnBoth(t, func(c *Case) {
		Ask(c, "none", c.Lease.LeaseLeases, &pb.LeaseLeasesRequest{})
		for id, ttl := range map[int64]int64{1: 500, 2: 100, 3: 900, 4: 300, -5: 200} {
			c.Grant(id, ttl)
		}
		Ask(c, "by expiry", c.Lease.LeaseLeases, &pb.LeaseLeasesRequest{})
		Call(c, c.Lease.LeaseRevoke, &pb.LeaseRevokeRequest{ID: 4})
		Ask(c, "after a revoke", c.Lease.LeaseLeases, &pb.LeaseLeasesRequest{})
	})
}

func TestLeaseKeepAliveAnswersEachRequestOfTheStream(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Grant(5, 60)
		stream, err := c.Lease.LeaseKeepAlive(c.Context())
		require.NoError(c, err)
		for _, r := range []struct {
			name    string
			id, ttl int64
		}{{"renewed", 5, 60}, {"unknown", 99, 0}, {"renewed after an unknown one", 5, 60}, {"zero", 0, 0}} {
			require.NoError(c, stream.Send(&pb.LeaseKeepAliveRequest{ID: r.id}))
			answer, err := stream.Recv()
			if err != nil || answer.TTL != r.ttl || answer.ID != r.id {
				c.Fatalf("%s: %v %v", r.name, answer, err)
			}
			c.Record(r.name, answer)
		}
		for range 3 {
			require.NoError(c, stream.Send(&pb.LeaseKeepAliveRequest{ID: 5}))
		}
		for range 3 {
			answer, err := stream.Recv()
			require.NoError(c, err)
			c.Record("pipelined", answer)
		}
		require.NoError(c, stream.CloseSend())
		if _, err := stream.Recv(); err != io.EOF {
			c.Errorf("half-close ended with %v", err)
		}
	})
}

//test:timed
func TestLeaseExpiryDeletesItsKeysInOneRevision(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Grant(6, 600)
		LeasedPut(c, "stays", 6)
		asked := time.Now()
		c.Grant(5, 2)
		for _, key := range []string{"c", "a", "b"} {
			LeasedPut(c, key, 5)
		}
		s := c.OpenWatch()
		r := WatchAll()
		r.PrevKv = true
		s.Create("watch", r)
		began := time.Now()
		if got := Describe(s.Next("expiry").Events); got != "D:a= D:b= D:c=" {
			c.Errorf("events: %s", got)
		}
		if took := time.Since(began); time.Since(asked) < 2*time.Second || took > 6*time.Second {
			c.Errorf("a lease of 2 s expired after %v", took)
		}
		c.Everything("after")
		Ask(c, "gone", c.Lease.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: 5})
		Refuse(c, "no more", c.KV.Put, &pb.PutRequest{Key: []byte("a"), Lease: 5}, codes.NotFound, leaseNotFound)
	})
}

//test:timed
func TestLeaseKeptAliveDoesNotExpire(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Grant(5, 2)
		c.Grant(6, 2)
		LeasedPut(c, "kept", 5)
		LeasedPut(c, "dropped", 6)
		stream, err := c.Lease.LeaseKeepAlive(c.T.Context())
		require.NoError(c, err)
		s := c.OpenWatch()
		s.Create("watch", WatchAll())
		dropped := make(chan struct{})
		go func() {
			ticker := time.NewTicker(300 * time.Millisecond)
			defer ticker.Stop()
			for {
				select {
				case <-dropped:
					return
				case <-ticker.C:
					if stream.Send(&pb.LeaseKeepAliveRequest{ID: 5}) != nil {
						return
					}
				}
			}
		}()
		if got := Describe(s.Next("the other one expires").Events); got != "D:dropped=" {
			c.Errorf("events: %s", got)
		}
		c.Everything("the kept one is there")
		close(dropped)
		if got := Describe(s.Next("until it is kept no more").Events); got != "D:kept=" {
			c.Errorf("events: %s", got)
		}
	})
}

func TestLeasesOutliveARestartWithTheirFullTTL(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Grant(5, 100)
		c.Grant(6, 200)
		c.Grant(7, 300)
		LeasedPut(c, "a", 5)
		LeasedPut(c, "b", 5)
		LeasedPut(c, "b", 6)
		LeasedPut(c, "gone", 7)
		Call(c, c.Lease.LeaseRevoke, &pb.LeaseRevokeRequest{ID: 7})
		began := time.Now()
		c.Crash()
		timeToLive(c, "5", 5, began, 101)
		timeToLive(c, "6", 6, began, 201)
		Ask(c, "7 stays revoked", c.Lease.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: 7})
		Ask(c, "list", c.Lease.LeaseLeases, &pb.LeaseLeasesRequest{})
		Ask(c, "revoke works", c.Lease.LeaseRevoke, &pb.LeaseRevokeRequest{ID: 5})
		c.Everything("end")
	})
}

func TestLeaseMinimumFollowsTheElectionTimeout(t *testing.T) {
	OnBoth(t, func(c *Case) {
		answer := Ask(c, "raised", c.Lease.LeaseGrant, &pb.LeaseGrantRequest{ID: 1, TTL: 1})
		if answer.TTL != 5 {
			c.Errorf("1.5 x 3 s rounded up is 5, granted %d", answer.TTL)
		}
	}, "--election-timeout", "3000", "--heartbeat-interval", "100")
}
