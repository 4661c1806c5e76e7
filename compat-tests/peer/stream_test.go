package peer

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	. "etched.local/compat-tests/support/harness"
)

// Entries between two looks at what both members have.
const batch = 60

// setting reads a number of the environment: ETCHED_SEED plays a stream again, ETCHED_BATCHES makes it longer.
func setting(t *testing.T, name string, otherwise uint64) uint64 {
	text := os.Getenv(name)
	if text == "" {
		return otherwise
	}
	value, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	return value
}

// pair is an etcd and a server of ours that follow one leader of the test's.
type pair struct {
	*testing.T
	leader *Leader
	both   []*Server
	// Peer addresses by name.
	members map[string]string
	// Whether they have been started again.
	again bool
}

func startPair(t *testing.T) *pair { return startPairWith(t, Etcd, "3.7.0") }

// startPairWith has this release of etcd, in a cluster of this version.
func startPairWith(t *testing.T, release Kind, version string) *pair {
	members := map[string]string{"leader": FreePort(t), string(release): FreePort(t), "etched": FreePort(t)}
	p := &pair{T: t, members: members, leader: Lead(t, members["leader"], members[string(release)], members["etched"])}
	set := &membershippb.ClusterVersionSetRequest{Ver: version}
	p.leader.Propose((&Entries{}).Entry(&pb.InternalRaftRequest{Header: &pb.RequestHeader{ID: 1}, ClusterVersionSet: set}))
	started := make(chan *Server)
	// Neither is ever to want an election.
	flags := []string{"--heartbeat-interval", "1000", "--election-timeout", "20000", "--initial-election-tick-advance=false"}
	for _, kind := range []Kind{release, Etched} {
		go func() { started <- startMember(t, kind, string(kind), members, flags...) }()
	}
	p.both = []*Server{<-started, <-started}
	slices.SortFunc(p.both, func(a, b *Server) int { return strings.Compare(string(a.Kind), string(b.Kind)) })
	return p
}

// settle waits until both have applied the whole log and removed what it compacted, and gives what they hold.
func (p *pair) settle() [2]map[string]map[string]string {
	p.Helper()
	var rows [2]map[string]map[string]string
	for number, server := range p.both {
		about := pb.NewMaintenanceClient(server.Dial(p))
		Within(p, time.Minute, string(server.Kind)+" has applied all", func() bool {
			status, err := about.Status(p.Context(), &pb.StatusRequest{})
			return err == nil && status.RaftAppliedIndex == p.leader.Last()
		})
		Within(p, time.Minute, string(server.Kind)+" has removed what is compacted", func() bool {
			rows[number] = Rows(p, server)
			meta := rows[number]["meta"]
			meta["confState"] = sorted(p, meta["confState"])
			// Each member sets its own when it gets round to it.
			delete(meta, "storageVersion")
			return meta["scheduledCompactRev"] == meta["finishedCompactRev"]
		})
	}
	return rows
}

// compare fails with all that differs.
func (p *pair) compare() map[string]map[string]string {
	p.Helper()
	rows := p.settle()
	var differences []string
	for bucket := range maps.Keys(merged(rows[0], rows[1])) {
		etcd, etched := rows[0][bucket], rows[1][bucket]
		for _, key := range slices.Sorted(maps.Keys(merged(etcd, etched))) {
			one, oneHas := etcd[key]
			other, otherHas := etched[key]
			if one != other || oneHas != otherHas {
				differences = append(differences, fmt.Sprintf("%s %q\n   etcd:   %v %q\n   etched: %v %q", bucket, key, oneHas, one, otherHas, other))
			}
		}
	}
	if len(differences) > 0 {
		p.Fatalf("they hold different things:\n%s", strings.Join(differences[:min(20, len(differences))], "\n"))
	}
	floor := int64(-1)
	if scheduled := rows[0]["meta"]["scheduledCompactRev"]; scheduled != "" {
		floor = int64(binary.BigEndian.Uint64([]byte(scheduled)))
	}
	etcd, etched := p.said(p.both[0], floor), p.said(p.both[1], floor)
	for number := range max(len(etcd), len(etched)) {
		if number >= min(len(etcd), len(etched)) || etcd[number] != etched[number] {
			p.Fatalf("they say different things, compacted at %d:\netcd:   %s\netched: %s", floor, etcd[number:], etched[number:])
		}
	}
	return rows[0]
}

// sorted is a ConfState whose members stand in order, which they do not on every etcd.
func sorted(t *pair, text string) string {
	var state raftpb.ConfState
	if err := json.Unmarshal([]byte(text), &state); err != nil {
		t.Fatalf("%q: %v", text, err)
	}
	slices.Sort(state.Voters)
	slices.Sort(state.Learners)
	return state.String()
}

// said is what a server says it has, save where that depends on its past. Of hashes at and below the floor a member keeps
// those that it happened to compute. And an etcd that starts again takes peer URLs from its log that it had refused before.
func (p *pair) said(server *Server, floor int64) []string {
	p.Helper()
	lines, _ := State(p, server)
	return slices.DeleteFunc(lines, func(line string) bool {
		// etcd 3.5 does not list the permission that the role root always has.
		if p.both[0].Kind != Etcd && strings.HasPrefix(line, "role root ") {
			return true
		}
		var revision int64
		_, err := fmt.Sscanf(line, "hash at %d:", &revision)
		return err == nil && revision <= floor || p.again && strings.HasPrefix(line, "member ")
	})
}

func merged[V any](one, other map[string]V) map[string]V {
	all := maps.Clone(one)
	if all == nil {
		all = map[string]V{}
	}
	maps.Copy(all, other)
	return all
}

// Both follow one leader that commits whatever chance comes up with. What they hold then is read from their snapshots, row
// by row, and asked of them: every revision's hash, keys, leases, users, roles, alarms, members.
func TestEtcdAndWeMakeTheSameOfEveryLog(t *testing.T) {
	t.Run("etched", func(t *testing.T) {
		seed := setting(t, "ETCHED_SEED", 1)
		t.Logf("ETCHED_SEED=%d plays it again", seed)
		startPair(t).follow(&Entries{Rand: rand.New(rand.NewPCG(seed, 0)), Closed: FreePort(t)})
	})
}

func TestEtcd35AndWeMakeTheSameOfARandomLog(t *testing.T) {
	t.Run("etched", func(t *testing.T) {
		random := rand.New(rand.NewPCG(setting(t, "ETCHED_SEED", 1), 0))
		startPairWith(t, "etcd-3.5", "3.5.0").follow(&Entries{Rand: random, Closed: FreePort(t), Older: "3.5.0"})
	})
}

// follow commits batches of entries, and compares both members after each, and after a restart.
func (p *pair) follow(entries *Entries) {
	t := p.T
	var last []*raftpb.Entry
	t.Cleanup(func() {
		for _, entry := range last {
			if request := (&pb.InternalRaftRequest{}); t.Failed() && proto.Unmarshal(entry.Data, request) == nil {
				t.Log("in the last batch:", request)
			}
		}
	})
	for range setting(t, "ETCHED_BATCHES", 6) {
		entries.Look(p.compare())
		last = append(entries.Batch(batch), entries.Open())
		p.leader.Propose(last...)
	}
	p.compare()
	for _, server := range p.both {
		server.Kill()
	}
	RestartAll(t, p.both)
	p.again = true
	p.compare()
	// What hangs on a lease goes with it.
	p.leader.Propose(entries.Calm()...)
	for _, lease := range leases {
		p.leader.Propose(entries.Entry(&pb.InternalRaftRequest{LeaseRevoke: &pb.LeaseRevokeRequest{ID: lease}}))
	}
	p.compare()
}
