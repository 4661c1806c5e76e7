package clusters

import (
	"context"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	. "etched.local/compat-tests/support/harness"
)

const (
	periodic    = "--corrupt-check-time=500ms"
	compactions = "--compact-hash-check-time=500ms"
)

func alarms(t *testing.T, s *Server) []*pb.AlarmMember {
	t.Helper()
	answer, err := client(t, s).AlarmList(soon(t))
	require.NoError(t, err)
	return answer.Alarms
}

// load writes, deletes and compacts by way of all members until it is told to stop.
func load(t *testing.T, members []*Server, seed uint64, empties bool, stop <-chan struct{}) {
	var writers sync.WaitGroup
	for number := range members {
		c := client(t, members[number])
		random := rand.New(rand.NewPCG(seed, uint64(number)))
		writers.Go(func() {
			for {
				select {
				case <-stop:
					return
				default:
				}
				ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
				change(ctx, c, random, empties)
				cancel()
				// The other tests need the processors too.
				time.Sleep(GateOrAll(10*time.Millisecond, 0))
			}
		})
	}
	writers.Wait()
}

// change may fail while leaders change: what it is for is that members answer for different revisions and floors.
func change(ctx context.Context, c *clientv3.Client, random *rand.Rand, empties bool) {
	key := fmt.Sprint("k", random.IntN(50))
	switch dice := random.IntN(40); {
	case dice < 26:
		_, _ = c.Put(ctx, key, strings.Repeat("v", random.IntN(200)))
	case dice < 32:
		_, _ = c.Delete(ctx, key)
	case dice < 36:
		_, _ = c.Txn(ctx).Then(clientv3.OpPut("a", key), clientv3.OpDelete(key), clientv3.OpPut(key+"x", key)).Commit()
	case dice == 36 && empties:
		_, _ = c.Delete(ctx, "", clientv3.WithFromKey())
	default:
		answer, err := c.Get(ctx, "a")
		if err == nil {
			_, _ = c.Compact(ctx, max(1, answer.Header.Revision-random.Int64N(3)*random.Int64N(40)))
		}
	}
}

//test:long
func TestChecksOfMembersNeverAccuseASoundOne(t *testing.T) {
	t.Parallel()
	seed := Seed(t)
	each(t, func(t *testing.T, kinds []Kind) {
		members := StartCluster(t, kinds, "--corrupt-check-time=100ms", "--compact-hash-check-time=100ms",
			"--feature-gates=CompactHashCheck=true,InitialCorruptCheck=true").Members
		// Where nothing exists, etcd's own leader accuses members whose compaction has not come as far.
		empties := true
		for _, s := range members {
			empties = empties && !s.Real()
		}
		put(t, client(t, members[0]), "a", "always there")
		stop, done := make(chan struct{}), make(chan struct{})
		go func() {
			load(t, members, seed, empties, stop)
			close(done)
		}()
		for _, s := range members {
			lead(t, members, s)
			checked := func(text string) int { return strings.Count(s.Log(), text) }
			const peers, compaction = `"number-of-peers-checked":2`, "successfully checked hash on whole cluster"
			before, compacted := checked(peers), checked(compaction)
			Within(t, 30*time.Second, "checks with both others", func() bool {
				return checked(peers) > before+10 && checked(compaction) > compacted+3
			})
		}
		for _, s := range members {
			s.Stop(t)
			s.Restart(t)
			if !strings.Contains(s.Log(), "initial corruption checking passed; no corruption") {
				t.Errorf("%s started without a check", s.Kind)
			}
		}
		close(stop)
		<-done
		for _, s := range members {
			if raised := alarms(t, s); len(raised) != 0 {
				t.Errorf("alarms of a sound cluster at %s: %v", s.Kind, raised)
			}
			require.NotContains(t, s.Log(), "different data")
			require.Empty(t, setAside(t, s))
		}
		sameHash(t, members)
	})
}

// corrupt changes one value in etcd's database.
func corrupt(t *testing.T, s *Server) {
	t.Helper()
	db, err := bbolt.Open(filepath.Join(s.DataDir, "member", "snap", "db"), 0o600, nil)
	require.NoError(t, err)
	defer db.Close()
	err = db.Update(func(tx *bbolt.Tx) error {
		records := tx.Bucket([]byte("key"))
		name, bytes := records.Cursor().First()
		var record mvccpb.KeyValue
		if err := proto.Unmarshal(bytes, &record); err != nil {
			return err
		}
		record.Value = append(record.Value, "altered"...)
		altered, err := proto.Marshal(&record)
		if err != nil {
			return err
		}
		return records.Put(name, altered)
	})
	require.NoError(t, err)
}

// altered gives a cluster, led by one kind, whose last member is of another and has stopped; its data is altered.
func altered(t *testing.T, sound, victim Kind, flags ...string) []*Server {
	members := StartCluster(t, []Kind{Etcd, Etcd, Etcd}, flags...).Members
	for number := range 10 {
		put(t, client(t, members[0]), fmt.Sprint("k", number), "v")
	}
	sameHash(t, members)
	last := members[2]
	for _, s := range members[:2] {
		s.Stop(t)
		s.Kind = sound
		s.Restart(t)
		put(t, client(t, s), "k0", "v")
	}
	Within(t, 20*time.Second, "leadership", func() bool {
		from := leader(t, members)
		if from == last {
			_, _ = client(t, from).MoveLeader(soon(t), id(t, members[0]))
		}
		return from != last
	})
	sameHash(t, members)
	last.Stop(t)
	last.Kind = victim
	// It would stop serving before an alarm.
	last.SetEnv("ETCHED_FEATURE_GATES=SelfRepair=false")
	corrupt(t, last)
	return members
}

var pairs = [][2]Kind{{Etched, Etcd}, {Etched, Etched}, {Etcd, Etched}}

func eachPair(t *testing.T, body func(t *testing.T, sound, victim Kind)) {
	for _, pair := range pairs {
		t.Run(fmt.Sprintf("%s checks %s", pair[0], pair[1]), func(t *testing.T) {
			t.Parallel()
			body(t, pair[0], pair[1])
		})
	}
}

// accused waits for the alarm of this member, and then nobody writes.
func accused(t *testing.T, members []*Server, victim uint64) {
	t.Helper()
	Within(t, 20*time.Second, "an alarm", func() bool { return len(alarms(t, members[0])) > 0 })
	for _, s := range members {
		Within(t, 20*time.Second, "refusals", func() bool {
			_, err := client(t, s).Put(soon(t), "k", "v")
			return err != nil && strings.Contains(err.Error(), "etcdserver: corrupt cluster")
		})
		raised := alarms(t, s)
		if len(raised) != 1 || raised[0].MemberID != victim || raised[0].Alarm != pb.AlarmType_CORRUPT {
			t.Errorf("alarms at %s: %v, want %x", s.Kind, raised, victim)
		}
	}
}

func TestAPeriodicCheckAccusesTheMemberWhoseDataIsOther(t *testing.T) {
	t.Parallel()
	eachPair(t, func(t *testing.T, sound, victim Kind) {
		members := altered(t, sound, victim, periodic)
		members[2].Restart(t)
		accused(t, members, id(t, members[2]))
	})
}

func TestAHashOfACompactionAccusesTheMemberWhoseDataIsOther(t *testing.T) {
	t.Parallel()
	eachPair(t, func(t *testing.T, sound, victim Kind) {
		flags := []string{compactions}
		if sound == Etcd { // In etched it is on.
			flags = append(flags, "--feature-gates=CompactHashCheck=true")
		}
		members := altered(t, sound, victim, flags...)
		answer, err := client(t, members[0]).Get(soon(t), "k0")
		require.NoError(t, err)
		if _, err := client(t, members[0]).Compact(soon(t), answer.Header.Revision-1); err != nil {
			t.Fatal(err)
		}
		// While a sound member lacks its hash, there is no majority, and a leader would accuse the whole cluster first.
		for _, s := range members[:2] {
			Eventually(t, "the hash of the compaction", func() bool { return strings.Contains(s.Log(), "storing new hash") })
		}
		// The first checks find this member in the middle of its compaction.
		members[2].RestartWith(t, "--compaction-batch-limit=1", "--compaction-sleep-interval=200ms")
		accused(t, members, id(t, members[2]))
	})
}

func TestAMemberWhoseDataIsOtherDoesNotStart(t *testing.T) {
	t.Parallel()
	eachPair(t, func(t *testing.T, sound, victim Kind) {
		members := altered(t, sound, victim, "--feature-gates=InitialCorruptCheck=true")
		log := members[2].Refused(t)
		if !strings.Contains(log, "found data inconsistency with peers") {
			t.Errorf("it did not say why:\n%s", log)
		}
		put(t, client(t, members[0]), "the others", "go on")
	})
}
