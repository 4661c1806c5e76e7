package api

import (
	"encoding/binary"
	"fmt"
	"io"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	. "etched.local/compat-tests/support/harness"
)

// probed is the time that the answer to a probe tells.
var probed = regexp.MustCompile(`"Now":"[^"]+"`)

// ofPeer asks at the address for members, and gives status, body and headers of the answer.
func ofPeer(c *Case, method, path, body string, headers ...field) string {
	c.Helper()
	r, err := http.NewRequestWithContext(c.Context(), method, "http://"+c.Server.Peer+path, strings.NewReader(body))
	require.NoError(c, err)
	r.Close = true // some connections are ended behind their answer
	for _, header := range headers {
		r.Header.Set(header.Name, header.Value)
	}
	answer, err := http.DefaultTransport.RoundTrip(r)
	if err != nil {
		return "no answer"
	}
	defer answer.Body.Close()
	// etcd breaks off behind some refusals, when all of the text is there.
	text, _ := io.ReadAll(answer.Body)
	lines := []string{fmt.Sprint(answer.StatusCode), fmt.Sprintf("%q", probed.ReplaceAll(text, nil))}
	for _, name := range slices.Sorted(maps.Keys(answer.Header)) {
		if !slices.Contains([]string{"Connection", "Content-Length", "Date"}, name) {
			lines = append(lines, name+": "+strings.Join(answer.Header[name], ", "))
		}
	}
	return strings.Join(lines, "\n")
}

func TestPeerPortAnswersVersionAndMembers(t *testing.T) {
	OnBoth(t, func(c *Case) {
		agreed(c, "3.7.0")
		for _, path := range []string{
			"/version", "/version/", "/members", "/members?linearizable=true", "/members/", "/members/promote", "/members/promote/",
			"/members/hashkv", "/leases", "/leases/", "/leases/internal", "/downgrade", "/downgrade/enabled",
			"/raft", "/raft/", "/raft/probing", "/raft/snapshot", "/raft/stream", "/raft/stream/", "/raft/stream/message/1", "/raft/nope",
			"/", "/health", "/metrics", "/v3/kv/range", "/nope",
		} {
			for _, method := range []string{"GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS"} {
				c.Note(method+" "+path, ofPeer(c, method, path, ""))
			}
		}
	})
}

// absent adds a learner that never starts.
func absent(c *Case, name, url string) *pb.MemberAddResponse {
	c.Helper()
	added := Call(c, c.Cluster.MemberAdd, &pb.MemberAddRequest{PeerURLs: []string{url}, IsLearner: true})
	c.Mask(added.Member.ID, name)
	c.Mask(fmt.Sprintf("%x", added.Member.ID), name+" hex")
	return added
}

// letter is a message of raft's, which has a place in the log in case it is about a snapshot.
func letter(kind raftpb.MessageType, from, to uint64) string {
	place := &raftpb.SnapshotMetadata{Index: proto.Uint64(5), Term: proto.Uint64(1)}
	message := &raftpb.Message{Type: kind.Enum(), From: &from, To: &to, Snapshot: &raftpb.Snapshot{Metadata: place}}
	return string(need(proto.Marshal(message)))
}

func TestPeerPortTakesMessagesFromMembersOfItsClusterOnly(t *testing.T) {
	OnBoth(t, func(c *Case) {
		gone := absent(c, "gone", "http://127.0.0.1:9").Member.ID
		Call(c, c.Cluster.MemberRemove, &pb.MemberRemoveRequest{ID: gone})
		added := absent(c, "known", "http://127.0.0.1:10")
		known, own := added.Member.ID, added.Header.MemberId
		good := []field{
			{Name: "X-Server-Version", Value: "3.7.1"}, {Name: "X-Min-Cluster-Version", Value: "3.0.0"},
			{Name: "X-Etcd-Cluster-ID", Value: fmt.Sprintf("%x", added.Header.ClusterId)},
			{Name: "X-Raft-To", Value: fmt.Sprintf("%x", own)},
		}
		ask := func(step, method, path, body string, other ...field) {
			c.Helper()
			c.Note(step, ofPeer(c, method, path, body, append(slices.Clone(good), other...)...))
		}
		for _, other := range []field{
			{Name: "X-Server-Version"}, {Name: "X-Server-Version", Value: "2.3.8"}, {Name: "X-Min-Cluster-Version", Value: "3.8.0"},
			{Name: "X-Etcd-Cluster-ID"}, {Name: "X-Etcd-Cluster-ID", Value: "5"}, {Name: "X-Raft-To"}, {Name: "X-Raft-To", Value: "5"},
		} {
			step := fmt.Sprintf(" with %s %q", other.Name, other.Value)
			ask("stream"+step, "GET", fmt.Sprintf("/raft/stream/message/%x", known), "", other)
			ask("message"+step, "POST", "/raft", "\xff", other)
			ask("snapshot"+step, "POST", "/raft/snapshot", "", other)
		}
		for _, path := range []string{
			"", "msgapp", "msgapp/", "msgapp/x", "msgapp/5", "message/5", fmt.Sprintf("nope/%x", known),
			fmt.Sprintf("msgapp/%x", gone), fmt.Sprintf("message/%x", gone),
		} {
			ask("stream "+path, "GET", "/raft/stream/"+path, "")
		}
		for _, r := range []struct{ name, body string }{
			{"nothing", ""}, {"none", "\xff"}, {"a large one that is none", strings.Repeat("\xff", 1<<20)},
			{"for another", letter(raftpb.MsgApp, known, 5)}, {"from who was removed", letter(raftpb.MsgApp, gone, own)},
			{"that members send to themselves only", letter(raftpb.MsgHup, known, own)},
		} {
			ask("message: "+r.name, "POST", "/raft", r.body)
		}
		sized := func(message string) string {
			return string(binary.BigEndian.AppendUint64(nil, uint64(len(message)))) + message
		}
		for _, r := range []struct{ name, body string }{
			{"part of a length", "\x00\x00"}, {"a length alone", sized("12345")[:8]}, {"part of a message", sized("12345")[:10]},
			{"too long a message", strings.Repeat("\xff", 8)}, {"no message", sized("\xff")},
			{"another message", sized(letter(raftpb.MsgApp, known, own))},
			{"for another", sized(letter(raftpb.MsgSnap, known, 5))}, {"from who was removed", sized(letter(raftpb.MsgSnap, gone, own))},
		} {
			ask("snapshot: "+r.name, "POST", "/raft/snapshot", r.body)
		}
		stillServes(c)
	})
}

func TestPeerPortAnswersWhatMembersAskALeader(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Grant(5, 600)
		for range 3 {
			c.Put("a", "1")
		}
		Ask(c, "compaction", c.KV.Compact, &pb.CompactionRequest{Revision: 3, Physical: true})
		learner := absent(c, "learner", "http://127.0.0.1:9")
		// Of leases the bodies are protobuf: field 1 is the id, or the question that has it.
		for _, r := range []struct{ method, path, body string }{
			{"POST", "/leases", "\x08\x05"}, {"POST", "/leases", "\x08\x06"}, {"POST", "/leases", "\x08"},
			{"POST", "/leases", strings.Repeat("\x08\x06", 32<<10+1)},
			{"POST", "/leases/internal", "\x0a\x02\x08\x06"}, {"POST", "/leases/internal", "\x0a"},
			{"POST", "/members/promote/x", ""}, {"POST", "/members/promote/+5", ""}, {"POST", "/members/promote/5", ""},
			{"POST", fmt.Sprint("/members/promote/", learner.Member.ID), ""},
			{"POST", fmt.Sprint("/members/promote/", learner.Header.MemberId), ""},
			{"GET", "/members/hashkv", `{}`}, {"GET", "/members/hashkv", `{"revision":4}`}, {"GET", "/members/hashkv", `{"revision":2}`},
			{"GET", "/members/hashkv", `{"revision":9}`}, {"GET", "/members/hashkv", `{"revision":"4"}`},
			{"GET", "/members/hashkv", `{"revision":4.5}`}, {"GET", "/members/hashkv", `{} x`}, {"GET", "/members/hashkv", `[]`},
			{"GET", "/members/hashkv", `null`},
		} {
			c.Note(r.path+" "+short(r.body), ofPeer(c, r.method, r.path, r.body))
		}
		c.Note("a hash for another cluster", ofPeer(c, "GET", "/members/hashkv", `{}`, field{Name: "X-Etcd-Cluster-ID", Value: "5"}))
	})
}
