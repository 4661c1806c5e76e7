package peer

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"
	"go.etcd.io/etcd/server/v3/etcdserver/api/snap"
	stats "go.etcd.io/etcd/server/v3/etcdserver/api/v2stats"
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"
)

const (
	heartbeat = 100 * time.Millisecond
	// An append without an answer is sent again after this time.
	resend = time.Second
	// Entries of one append.
	appendMax = 500
)

// Leader is a member that leads without ever having been elected, and commits whatever it is told to: followers obey
// a higher term. Its log is in memory. It speaks through etcd's own transport.
type Leader struct {
	mu        sync.Mutex
	id, term  uint64
	log       []*raftpb.Entry
	commit    uint64
	followers map[uint64]*follower
	transport *rafthttp.Transport
}

type follower struct {
	match, next uint64
	// When the append was sent that is not answered yet.
	sent time.Time
	// What is sent instead of entries until it is taken: as if the log did not reach back for this follower.
	snapshot *Snapshot
	sending  bool
}

// Snapshot is a database, and the index that its message says it stands at.
type Snapshot struct {
	Index    uint64
	Database []byte
}

// Lead starts a leader with the first of these peer addresses in a new cluster of all; it ends with the test.
func Lead(t *testing.T, addresses ...string) *Leader {
	t.Helper()
	listener, err := net.Listen("tcp", addresses[0])
	require.NoError(t, err)
	var ids []uint64
	for _, address := range addresses {
		ids = append(ids, memberID("http://"+address))
	}
	l := &Leader{id: ids[0], term: 2, followers: map[uint64]*follower{}}
	// What every member of a new cluster begins its log with, and has already.
	for range addresses {
		l.log = append(l.log, &raftpb.Entry{Term: proto.Uint64(1), Index: proto.Uint64(l.last() + 1)})
	}
	l.commit = l.last()
	l.transport = &rafthttp.Transport{
		Logger: zap.NewNop(), DialTimeout: time.Second, ID: types.ID(l.id), ClusterID: types.ID(clusterID(append([]uint64{}, ids...)...)),
		URLs: types.MustNewURLs([]string{"http://" + addresses[0]}), Raft: l, ErrorC: make(chan error, 1),
		ServerStats: stats.NewServerStats("leader", types.ID(l.id).String()),
		LeaderStats: stats.NewLeaderStats(zap.NewNop(), types.ID(l.id).String()),
	}
	require.NoError(t, l.transport.Start())
	routes := http.NewServeMux()
	routes.Handle("/", l.transport.Handler())
	routes.HandleFunc("/version", func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(map[string]string{"etcdserver": "3.7.1", "etcdcluster": "3.7.0", "storage": "3.7.0"})
	})
	// An empty etched asks its leader whether it has run before.
	routes.HandleFunc("/members", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("X-Etcd-Cluster-ID", l.transport.ClusterID.String())
		var members []map[string]any
		for number, address := range addresses {
			members = append(members, map[string]any{"id": ids[number], "peerURLs": []string{"http://" + address}})
		}
		_ = json.NewEncoder(w).Encode(members)
	})
	server := &http.Server{Handler: routes}
	go func() { _ = server.Serve(listener) }()
	for number, address := range addresses[1:] {
		l.followers[ids[number+1]] = &follower{next: l.last() + 1}
		l.transport.AddPeer(types.ID(ids[number+1]), []string{"http://" + address})
	}
	ended := make(chan struct{})
	go l.beat(ended)
	t.Cleanup(func() {
		close(ended)
		l.transport.Stop()
		server.Close()
	})
	return l
}

// Propose commits these entries, given by what stands in them, and gives the index of the last.
func (l *Leader) Propose(entries ...*raftpb.Entry) uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.propose(entries)
}

// Last is the index of the newest entry.
func (l *Leader) Last() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.last()
}

func (l *Leader) propose(entries []*raftpb.Entry) uint64 {
	for _, entry := range entries {
		l.log = append(l.log, &raftpb.Entry{
			Type: entry.GetType().Enum(), Data: entry.Data, Term: proto.Uint64(l.term), Index: proto.Uint64(l.last() + 1),
		})
	}
	l.spread()
	return l.last()
}

func (l *Leader) last() uint64 { return uint64(len(l.log)) }

// SendInstead lets the member at this address have no entries before it has taken this snapshot, which is sent again and again
// until then.
func (l *Leader) SendInstead(address string, snapshot *Snapshot) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.followers[memberID("http://"+address)].snapshot = snapshot
}

func (l *Leader) sendSnapshot(id uint64, f *follower) {
	if f.sending {
		return
	}
	f.sending = true
	index, database := f.snapshot.Index, f.snapshot.Database
	voters := []uint64{l.id}
	for id := range l.followers {
		voters = append(voters, id)
	}
	message := l.message(id, raftpb.MsgSnap)
	message.Snapshot = &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{
		Index: &index, Term: l.log[index-1].Term, ConfState: &raftpb.ConfState{Voters: voters},
	}}
	l.transport.SendSnapshot(snap.NewMessage(message, io.NopCloser(bytes.NewReader(database)), int64(len(database))))
}

// spread sends each follower what it lacks, unless it still has to answer.
func (l *Leader) spread() {
	for id, f := range l.followers {
		if f.snapshot != nil {
			l.sendSnapshot(id, f)
			continue
		}
		if f.next > l.last() || time.Since(f.sent) < resend {
			continue
		}
		f.sent = time.Now()
		message := l.message(id, raftpb.MsgApp)
		message.Index, message.LogTerm = proto.Uint64(f.next-1), l.log[f.next-2].Term
		message.Entries = l.log[f.next-1 : min(l.last(), f.next-1+appendMax)]
		message.Commit = proto.Uint64(l.commit)
		l.transport.Send([]*raftpb.Message{message})
	}
}

func (l *Leader) message(to uint64, kind raftpb.MessageType) *raftpb.Message {
	return &raftpb.Message{Type: kind.Enum(), To: &to, From: &l.id, Term: proto.Uint64(l.term)}
}

// beat keeps the followers from wanting another leader.
func (l *Leader) beat(ended chan struct{}) {
	for beats := time.NewTicker(heartbeat); ; {
		select {
		case <-beats.C:
		case <-ended:
			return
		}
		l.mu.Lock()
		l.tell()
		l.spread()
		l.mu.Unlock()
	}
}

// tell says how far the log is committed.
func (l *Leader) tell() {
	for id, f := range l.followers {
		message := l.message(id, raftpb.MsgHeartbeat)
		message.Commit = proto.Uint64(min(f.match, l.commit))
		l.transport.Send([]*raftpb.Message{message})
	}
}

// Process takes a follower's message.
func (l *Leader) Process(_ context.Context, message *raftpb.Message) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if message.GetTerm() > l.term {
		l.term = message.GetTerm() + 1
	}
	f := l.followers[message.GetFrom()]
	switch {
	case f == nil:
	case message.GetType() == raftpb.MsgProp:
		l.propose(message.Entries)
	case message.GetType() == raftpb.MsgReadIndex:
		answer := l.message(message.GetFrom(), raftpb.MsgReadIndexResp)
		answer.Index, answer.Entries = proto.Uint64(l.commit), message.Entries
		l.transport.Send([]*raftpb.Message{answer})
	case message.GetType() == raftpb.MsgAppResp:
		f.sent = time.Time{}
		if message.GetReject() {
			f.next = max(f.match, min(message.GetRejectHint(), message.GetIndex()-1)) + 1
		} else {
			f.match = max(f.match, message.GetIndex())
			f.next = f.match + 1
		}
		if f.match > l.commit {
			l.commit = f.match
			l.tell()
		}
		l.spread()
	}
	return nil
}

// IsIDRemoved is for rafthttp, as what follows.
func (l *Leader) IsIDRemoved(uint64) bool { return false }

// ReportUnreachable forgets what was on its way.
func (l *Leader) ReportUnreachable(id uint64) {
	// In a new goroutine, because the caller may hold the lock.
	go func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if f := l.followers[id]; f != nil {
			f.sent = time.Time{}
		}
	}()
}

// ReportSnapshot hears whether a snapshot was taken.
func (l *Leader) ReportSnapshot(id uint64, status raft.SnapshotStatus) {
	// In a new goroutine, because the caller may hold the lock.
	go func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		f := l.followers[id]
		f.sending = false
		if status == raft.SnapshotFinish && f.snapshot != nil {
			f.match, f.snapshot = f.snapshot.Index, nil
			f.next = f.match + 1
		}
	}()
}
