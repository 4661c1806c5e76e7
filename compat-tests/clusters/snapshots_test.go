package clusters

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"reflect"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	. "etched.local/compat-tests/support/harness"
)

// as is a client with the rights of a user, whose password is its name.
func as(t *testing.T, s *Server, user string) *clientv3.Client {
	t.Helper()
	var c *clientv3.Client
	Within(t, 20*time.Second, "a login of "+user, func() (in bool) {
		var err error
		c, err = clientv3.New(clientv3.Config{Endpoints: []string{s.Client}, DialTimeout: Deadline, Logger: zap.NewNop(),
			Username: user, Password: user})
		return err == nil
	})
	t.Cleanup(func() { c.Close() })
	return c
}

// fill makes something of each kind that a snapshot has to bring, alarm and authentication last, and gives the leases.
func fill(t *testing.T, s *Server) (leases []clientv3.LeaseID) {
	t.Helper()
	c := client(t, s)
	for number := range 20 {
		lease, err := c.Grant(soon(t), int64(1000+number))
		if err != nil {
			t.Fatal(err)
		}
		leases = append(leases, lease.ID)
		if _, err := c.Put(soon(t), fmt.Sprint("leased", number), "v", clientv3.WithLease(lease.ID)); err != nil {
			t.Fatal(err)
		}
	}
	var last int64
	for number := range 200 {
		answer, err := c.Put(soon(t), fmt.Sprint("k", number%70), strings.Repeat("v", number))
		if err != nil {
			t.Fatal(err)
		}
		last = answer.Header.Revision
		if number%10 == 0 {
			if _, err := c.Delete(soon(t), fmt.Sprint("k", number%70)); err != nil {
				t.Fatal(err)
			}
		}
	}
	_, err := c.Compact(soon(t), last-100)
	steps := []error{err}
	for _, user := range []string{"root", "user"} {
		_, added := c.UserAdd(soon(t), user, user)
		_, made := c.RoleAdd(soon(t), user)
		_, granted := c.UserGrantRole(soon(t), user, user)
		steps = append(steps, added, made, granted)
	}
	everything := clientv3.PermissionType(clientv3.PermReadWrite)
	_, granted := c.RoleGrantPermission(soon(t), "user", "u", clientv3.GetPrefixRangeEnd("u"), everything)
	raised := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: id(t, s), Alarm: pb.AlarmType_NOSPACE}
	_, alarmed := pb.NewMaintenanceClient(c.ActiveConnection()).Alarm(soon(t), raised)
	_, enabled := c.AuthEnable(soon(t))
	for _, err := range append(steps, granted, alarmed, enabled) {
		if err != nil {
			t.Fatal(err)
		}
	}
	return leases
}

// held is what a member says of everything but its keys.
func held(t *testing.T, c *clientv3.Client, leases []clientv3.LeaseID) (all []string) {
	t.Helper()
	alarms, failed := c.AlarmList(soon(t))
	users, err := c.UserList(soon(t))
	if failed != nil || err != nil {
		t.Fatal(failed, err)
	}
	all = append(all, fmt.Sprint(alarms.Alarms), fmt.Sprint(users.Users))
	for _, user := range users.Users {
		roles, failed := c.UserGet(soon(t), user)
		role, err := c.RoleGet(soon(t), user)
		if failed != nil || err != nil {
			t.Fatal(failed, err)
		}
		all = append(all, fmt.Sprint(roles.Roles), fmt.Sprint(role.Perm))
	}
	known, err := c.Leases(soon(t))
	if err != nil {
		t.Fatal(err)
	}
	there := map[clientv3.LeaseID]bool{}
	for _, lease := range known.Leases {
		there[lease.ID] = true
	}
	for _, lease := range leases {
		left, err := c.TimeToLive(soon(t), lease, clientv3.WithAttachedKeys())
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, fmt.Sprintf("%v %d %s", there[lease], left.GrantedTTL, left.Keys))
	}
	return all
}

// Etcd issue 14571: a member that had its users by a snapshot refused what the others applied. Etcd issue 20271: what a
// member was sent was no whole database.
//
//test:long
func TestAMemberOfOneKindIsBroughtUpToDateByASnapshotOfTheOther(t *testing.T) {
	t.Parallel()
	for _, kinds := range [][]Kind{{Etched, Etcd, Etched}, {Etcd, Etched, Etcd}, {Etched, Etched, Etcd}} {
		t.Run(fmt.Sprint(kinds[0], " to ", kinds[1]), func(t *testing.T) {
			t.Parallel()
			members := StartCluster(t, kinds, StableLeader, "--snapshot-count=50", "--snapshot-catchup-entries=5").Members
			leads, lags := members[0], members[1]
			put(t, client(t, lags), "before", "v")
			lags.Kill()
			lead(t, without(members, lags), leads)
			leases := fill(t, leads)
			lags.Restart(t)
			Within(t, 20*time.Second, "a snapshot", func() bool { return hasSnapshot(lags) })
			root := func(s *Server) *clientv3.Client { return as(t, s, "root") }
			sameHashes(t, members, root)
			want := held(t, root(leads), leases)
			for _, s := range members {
				if got := held(t, root(s), leases); !reflect.DeepEqual(got, want) {
					t.Errorf("%s has\n%q\nand the leader\n%q", s.Kind, got, want)
				}
				if _, err := as(t, s, "user").Put(soon(t), "u/a", "v"); err == nil || !strings.Contains(err.Error(), "space exceeded") {
					t.Errorf("%s takes a write under an alarm: %v", s.Kind, err)
				}
			}
			if _, err := root(lags).AlarmDisarm(soon(t), &clientv3.AlarmMember{}); err != nil {
				t.Fatal(err)
			}
			for _, s := range members {
				c := as(t, s, "user")
				if _, err := c.Put(soon(t), "u/a", string(s.Kind)); err != nil {
					t.Errorf("%s refuses what its user may do: %v", s.Kind, err)
				}
				if _, err := c.Put(soon(t), "a", "v"); err == nil || !strings.Contains(err.Error(), "permission denied") {
					t.Errorf("%s takes what its user may not do: %v", s.Kind, err)
				}
			}
			sameHashes(t, members, root)
			// What it was sent has to open again.
			lags.Kill()
			lags.Restart(t)
			sameHashes(t, members, root)
		})
	}
}

// hasSnapshot is whether a member got one since its process began.
func hasSnapshot(s *Server) bool {
	return strings.Contains(s.Log(), "received and saved database snapshot")
}

// leaveBehind lets a member hang until it needs a snapshot, one that takes a while.
func leaveBehind(t *testing.T, lags *Server, writer *clientv3.Client) {
	t.Helper()
	signal(t, lags, syscall.SIGSTOP)
	// More entries than the 512 that can be under way to one member, and enough bytes.
	value := make([]byte, 100<<10)
	_, _ = rand.Read(value)
	for number := range 640 {
		put(t, writer, fmt.Sprint("k", number), string(value))
	}
	signal(t, lags, syscall.SIGCONT)
}

//test:long
func TestWritesAndReadsGoOnWhileASnapshotIsUnderWay(t *testing.T) {
	t.Parallel()
	if Binary(string(Etched)) == Binary(string(Etcd)) {
		return // etcd may have all of this under way to a member that hangs, and then sends no snapshot
	}
	members := StartCluster(t, []Kind{Etched, Etched, Etched}, "--snapshot-catchup-entries=5").Members
	leads, lags := members[0], members[1]
	lead(t, members, leads)
	writer, reader := client(t, leads), client(t, lags)
	put(t, reader, "before", "v")
	leaveBehind(t, lags, writer)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	look := comesAlwaysIn(t, lags)
	arrived := func() bool { return hasSnapshot(lags) }
	during := 0
	for !arrived() {
		comes := strings.Contains(lags.Log(), "receiving database snapshot")
		put(t, writer, "during", "v")
		answer, err := reader.Get(ctx, "before", clientv3.WithSerializable())
		switch {
		case err != nil:
			// Only the new start on the snapshot may end a read.
			Within(t, time.Second, "the snapshot, or an answer instead of "+err.Error(), arrived)
		case len(answer.Kvs) != 1:
			t.Fatal(answer)
		case comes && !arrived():
			during++
		}
	}
	// If one of the two waited for the snapshot, there would be none, or one whose end was not in the log yet.
	if during < 2 {
		t.Errorf("%d writes and reads while a snapshot was under way", during)
	}
	get(t, reader, "during", "v")
	look()
}

// The writes must end within the 30 s for which a leader keeps the entries after a snapshot.
//
//test:timed
func TestWritesAfterASnapshotThatExceedTheLeadersMemoryCauseNoSecondOne(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	for _, kind := range []Kind{Etched, Etcd} {
		cluster := PrepareCluster(t, []Kind{Etched, Etched, kind}, "--snapshot-catchup-entries=5", StableLeader)
		leads, lags := cluster.Members[0], cluster.Members[2]
		leads.SetEnv("GOMEMLIMIT=64MiB")
		cluster.RelayWithRoundTrip(t, 150*time.Millisecond)
		cluster.Begin(t)
		lead(t, cluster.Members, leads)
		writer, value := client(t, leads), make([]byte, 1<<20)
		_, _ = rand.Read(value)
		lags.Stop(t)
		for range 15 {
			put(t, writer, "before", "v")
		}
		lags.Restart(t)
		get(t, client(t, lags), "before", "v")
		snapshots := len(leads.Lines("sending database snapshot"))
		require.NotZero(t, snapshots)
		lags.Stop(t)
		for number := range 22 {
			put(t, writer, fmt.Sprint(number), string(value))
		}
		lags.Restart(t)
		sameHash(t, cluster.Members)
		require.Len(t, leads.Lines("sending database snapshot"), snapshots)
		require.NotEmpty(t, leads.Lines("the entries after a snapshot exceed their memory"))
	}
}

// comesAlwaysIn connects to a member again and again until it is told to look what came of that: none may be refused.
func comesAlwaysIn(t *testing.T, s *Server) (look func()) {
	address := strings.TrimPrefix(s.Client, "http://")
	ctx, end := context.WithCancel(t.Context())
	refused := make(chan error, 1)
	go func() {
		defer close(refused)
		for each := time.NewTicker(time.Millisecond); ctx.Err() == nil; <-each.C {
			connection, err := net.Dial("tcp", address)
			if err != nil {
				refused <- err
				return
			}
			connection.Close()
		}
	}()
	return func() {
		end()
		if err := <-refused; err != nil {
			t.Error("a client was refused while the member got a snapshot:", err)
		}
	}
}

// Etcd issue 15271: a watch went back in time.
func TestAWatchAtAMemberThatGetsASnapshotTellsEachRevisionOnceAndInOrder(t *testing.T) {
	t.Parallel()
	if Binary(string(Etched)) == Binary(string(Etcd)) {
		return // for the same reason as above
	}
	members := StartCluster(t, []Kind{Etched, Etched, Etched}, StableLeader, "--snapshot-catchup-entries=5").Members
	leads, lags := members[0], members[1]
	lead(t, members, leads)
	writer := client(t, leads)
	watch := client(t, lags).Watch(t.Context(), "", clientv3.WithPrefix(), clientv3.WithRev(1))
	// Each revision is one put, the first of them has number 2.
	next := int64(2)
	toldAfter := func(key string) {
		t.Helper()
		put(t, writer, key, "v")
		answer, err := writer.Get(soon(t), key)
		if err != nil {
			t.Fatal(err)
		}
		for next <= answer.Header.Revision {
			select {
			case told := <-watch:
				if err := told.Err(); err != nil || len(told.Events) == 0 {
					t.Fatalf("the watch ended before revision %d: %v", next, err)
				}
				for _, event := range told.Events {
					if event.Kv.ModRevision != next {
						t.Fatalf("revision %d instead of %d", event.Kv.ModRevision, next)
					}
					next++
				}
			case <-time.After(time.Minute):
				t.Fatalf("revision %d is not told", next)
			}
		}
	}
	toldAfter("before")
	leaveBehind(t, lags, writer)
	Within(t, time.Minute, "a snapshot", func() bool { return hasSnapshot(lags) })
	toldAfter("after")
	toldAfter("last")
}
