package clusters

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	. "etched.local/compat-tests/support/harness"
)

// How calls end that were under way when members went.
const (
	answered       = `OK ""`
	noLeader       = `Unavailable "etcdserver: no leader"`
	leaderChanged  = `Unavailable "etcdserver: leader changed"`
	timedOut       = `Unavailable "etcdserver: request timed out"`
	leaderFailed   = `Unavailable "etcdserver: request timed out, possibly due to previous leader failure"`
	connectionLost = `Unavailable "etcdserver: request timed out, possibly due to connection lost"`
	notLeader      = `FailedPrecondition "etcdserver: not leader"`
	noLearner      = `FailedPrecondition "etcdserver: can only promote a learner member"`
	notInSync      = `FailedPrecondition "etcdserver: can only promote a learner member which is in sync with leader"`
)

// Calls that end alike.
const (
	writes   = "put, grant, revocation, alarms"
	reads    = "get, members"
	ofLeases = "time to live, renewal"
	streams  = "watch with a leader, renewals with a leader"
)

// ending is how calls end at a member that leads afterwards, follows, or is alone.
type ending struct {
	role, calls string
	// Any of them is right: which one it is depends on the moment.
	etcd []string
	// What etched says, where that is not the same.
	etched []string
}

// loss is what becomes of three members, the first of which leads.
type loss struct {
	what string
	// Those who are killed, and whether they come back when the others know that they have no leader.
	gone []int
	back bool
	// Those whose clients are looked at.
	asked   []int
	endings []ending
}

func either(of ...string) []string { return of }

var losses = []loss{
	{what: "the leader", gone: []int{0}, asked: []int{1, 2}, endings: []ending{
		// The second one when the election took longer than two of its timeouts.
		{"leads", writes, either(leaderFailed, timedOut), nil},
		// etcd knows when it was elected itself, and not when another one was.
		{"follows", writes, either(timedOut), either(leaderFailed)},
		// etcd lets go of those whom the old leader was asked for, and asks the next one for all others; etched for all.
		{"leads", reads, either(leaderChanged, answered), either(answered)},
		{"follows", reads, either(leaderChanged, answered), either(answered)},
		{"leads", ofLeases, either(answered), nil},
		{"follows", ofLeases, either(answered), nil},
		{"leads", "promotion", either(notInSync, noLearner), nil},
		{"follows", "promotion", either(notInSync, noLearner), nil},
		{"leads", "change of the leader", either(notLeader), nil},
		{"follows", "change of the leader", either(notLeader), nil},
	}},
	{what: "the leader and a follower for a while", gone: []int{0, 1}, back: true, asked: []int{2}, endings: []ending{
		{"leads", writes, either(leaderFailed, connectionLost), nil},
		{"follows", writes, either(connectionLost), either(connectionLost, leaderFailed)},
		{"leads", reads, either(leaderChanged, answered), either(answered)},
		{"follows", reads, either(leaderChanged, answered), either(answered)},
		{"leads", ofLeases, either(answered), nil},
		{"follows", ofLeases, either(answered), nil},
		{"leads", "promotion", either(notInSync, noLearner), nil},
		{"follows", "promotion", either(notInSync, noLearner), nil},
	}},
	{what: "both followers", gone: []int{1, 2}, asked: []int{0}, endings: []ending{
		// Without a leader etcd does not look at its connections.
		{"alone", writes, either(timedOut), either(connectionLost)},
		{"alone", reads, either(timedOut), nil},
		// etcd's leader answers by itself until it notices; etched's asks the others whether it still leads.
		{"alone", ofLeases, either(answered), either(timedOut)},
		{"alone", streams, either(noLeader), nil},
	}},
}

// underWay are calls to a member, ready to begin: their connection is there, and streams are open.
func underWay(t *testing.T, s *Server, other uint64) map[string]func(context.Context) error {
	t.Helper()
	conn := s.Dial(t)
	kv, leases, watch := pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewWatchClient(conn)
	cluster, maintenance := pb.NewClusterClient(conn), pb.NewMaintenanceClient(conn)
	var granted [2]int64
	for i := range granted {
		lease, err := leases.LeaseGrant(soon(t), &pb.LeaseGrantRequest{TTL: 1000})
		require.NoError(t, err)
		granted[i] = lease.ID
	}
	kept, ended := granted[0], granted[1]
	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(t.Context(), "hasleader", "true"), 2*patience)
	t.Cleanup(cancel)
	return map[string]func(context.Context) error{
		"put":                    asked(kv.Put, &pb.PutRequest{Key: []byte("k")}),
		"grant":                  asked(leases.LeaseGrant, &pb.LeaseGrantRequest{TTL: 1000}),
		"revocation":             asked(leases.LeaseRevoke, &pb.LeaseRevokeRequest{ID: ended}),
		"alarms":                 asked(maintenance.Alarm, &pb.AlarmRequest{}),
		"get":                    asked(kv.Range, &pb.RangeRequest{Key: []byte("k")}),
		"members":                asked(cluster.MemberList, &pb.MemberListRequest{Linearizable: true}),
		"time to live":           asked(leases.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: kept}),
		"renewal":                streamed(leases.LeaseKeepAlive, &pb.LeaseKeepAliveRequest{ID: kept}),
		"promotion":              asked(cluster.MemberPromote, &pb.MemberPromoteRequest{ID: other}),
		"change of the leader":   asked(maintenance.MoveLeader, &pb.MoveLeaderRequest{TargetID: other}),
		"watch with a leader":    open(ctx, t, watch.Watch, CreateRequest(&pb.WatchCreateRequest{Key: []byte("other")})),
		"renewals with a leader": open(ctx, t, leases.LeaseKeepAlive, &pb.LeaseKeepAliveRequest{ID: kept}),
	}
}

// open begins a stream and gives the wait for its end.
func open[Q, A any](ctx context.Context, t *testing.T, call func(context.Context, ...grpc.CallOption) (grpc.BidiStreamingClient[Q, A], error), request *Q) func(context.Context) error {
	t.Helper()
	stream, err := call(ctx)
	if err == nil {
		err = stream.Send(request)
	}
	if err == nil {
		_, err = stream.Recv()
	}
	require.NoError(t, err)
	return func(context.Context) error {
		_, err := stream.Recv()
		return err
	}
}

// role is what a member is now.
func role(t *testing.T, s *Server) string {
	t.Helper()
	now, err := client(t, s).Status(soon(t), s.URL())
	switch {
	case err != nil:
		t.Fatal(err)
		return ""
	case now.Leader == 0:
		return "alone"
	case now.Leader == now.Header.MemberId:
		return "leads"
	default:
		return "follows"
	}
}

// happens begins the calls as soon as members are gone, and gives how each ended, by the place of who was asked.
func (l loss) happens(t *testing.T, members []*Server, electsAtOnce bool) []map[string]string {
	t.Helper()
	other := id(t, members[l.gone[0]])
	said, calls := make([]map[string]string, len(l.asked)), make([]map[string]func(context.Context) error, len(l.asked))
	for place, number := range l.asked {
		said[place], calls[place] = map[string]string{}, underWay(t, members[number], other)
		// This call never waits, so it has to reach a follower. Milliseconds after the kill, the member may lead.
		if move := "change of the leader"; electsAtOnce {
			err := calls[place][move](soon(t))
			calls[place][move] = func(context.Context) error { return err }
		}
	}
	for _, number := range l.gone {
		members[number].Kill()
	}
	var lock sync.Mutex
	var all sync.WaitGroup
	for place := range l.asked {
		for name, call := range calls[place] {
			if !slices.ContainsFunc(l.endings, func(e ending) bool { return e.has(name) }) {
				continue
			}
			all.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), patience)
				defer cancel()
				err := call(ctx)
				lock.Lock()
				defer lock.Unlock()
				said[place][name] = fmt.Sprintf("%s %q", status.Code(err), status.Convert(err).Message())
			})
		}
	}
	if l.back {
		Within(t, patience, "the loss of the leader", func() bool { return role(t, members[l.asked[0]]) == "alone" })
		for _, number := range l.gone {
			members[number].Restart(t)
		}
	}
	all.Wait()
	return said
}

func (e ending) has(call string) bool { return slices.Contains(strings.Split(e.calls, ", "), call) }

func TestCallsUnderWayWhenMembersGoEndAsOnEtcd(t *testing.T) {
	const slow = "without FastFailover"
	for _, l := range losses {
		for name, kind := range map[string]Kind{"etcd": Etcd, "etched": Etched, slow: Etched} {
			t.Run(l.what+"/"+name, func(t *testing.T) {
				t.Parallel()
				var flags []string
				if name == slow {
					NeedsEtched(t)
					flags = []string{"--feature-gates=FastFailover=false"}
				}
				if !l.back {
					// The calls have to arrive within this time after the kill.
					flags = append(flags, "--election-timeout=3000")
				}
				members := StartCluster(t, []Kind{kind, kind, kind}, flags...).Members
				first := leader(t, members)
				members = append([]*Server{first}, without(members, first)...)
				for place, said := range l.happens(t, members, len(l.gone) == 1 && name != slow && !first.Real()) {
					member := members[l.asked[place]]
					now := role(t, member)
					for call, end := range said {
						at := slices.IndexFunc(l.endings, func(e ending) bool { return e.role == now && e.has(call) })
						if at < 0 {
							t.Errorf("%s at a member that %s: %s, and nothing was expected", call, now, end)
							continue
						}
						allowed := l.endings[at].etcd
						if own := l.endings[at].etched; own != nil && !member.Real() {
							allowed = own
						}
						// The next leader gets the writes again, unless the restart of a quorum takes longer than their timeout.
						if l.endings[at].calls == writes && now != "alone" && name != slow && !member.Real() {
							if !l.back {
								allowed = nil
							}
							allowed = slices.Concat(allowed, either(answered))
						}
						if !slices.Contains(allowed, end) {
							t.Errorf("%s at a member that %s: %s, expected one of %q", call, now, end, allowed)
						}
					}
				}
			})
		}
	}
}

// A follower may have forwarded a write to the paused leader, and then become leader itself. When the old leader wakes up, it
// forwards the write to the new one. etcd loses some of these writes.
//
//test:timed
func TestWritesThatAPausedLeaderHadAreDoneWhenItWakesUp(t *testing.T) {
	t.Parallel()
	members := StartCluster(t, []Kind{Etched, Etched, Etched}).Members
	if members[0].Real() {
		return // etcd in the place of etched
	}
	paused := leader(t, members)
	others := without(members, paused)
	signal(t, paused, syscall.SIGSTOP)
	var all sync.WaitGroup
	for _, s := range others {
		kv := pb.NewKVClient(s.Dial(t))
		all.Go(func() {
			if _, err := kv.Put(soon(t), &pb.PutRequest{Key: []byte("during"), Value: []byte("v")}); err != nil {
				t.Errorf("a write by way of %s: %v", s.Client, err)
			}
		})
	}
	leader(t, others)
	signal(t, paused, syscall.SIGCONT)
	all.Wait()
}
