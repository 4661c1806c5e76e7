package peer

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// An etcd that was killed and leads again before it has gone through its log sends a database with more in it than its message says:
// https://github.com/etcd-io/etcd/issues/20426.
func TestAMemberTakesNoDatabaseThatHasMoreThanItsMessageSays(t *testing.T) {
	t.Run("etched", func(t *testing.T) {
		p := startPair(t)
		etcd, etched := p.both[0], p.both[1]
		entries := &Entries{}
		put := func(count int) {
			for i := range count {
				put := &pb.PutRequest{Key: []byte(fmt.Sprint("key", i%7)), Value: []byte("value")}
				p.leader.Propose(entries.Entry(&pb.InternalRaftRequest{Header: &pb.RequestHeader{ID: 1}, Put: put}))
			}
		}
		put(20)
		p.compare()
		etched.Kill()
		put(20)
		about := pb.NewMaintenanceClient(etcd.Dial(t))
		Eventually(t, "etcd has applied all", func() bool {
			status, err := about.Status(t.Context(), &pb.StatusRequest{})
			return err == nil && status.RaftAppliedIndex == p.leader.Last()
		})
		database, last := Database(t, etcd), p.leader.Last()
		p.leader.SendInstead(p.members["etched"], &Snapshot{last - 10, database})
		serves := etched.Begin(t)
		if !etched.Real() {
			line := fmt.Sprintf("the database is at index %d of term 2, but its snapshot message specifies index %d", last, last-10)
			Eventually(t, "it is refused", func() bool { return strings.Contains(etched.Log(), line) })
			// By now the leader has caught up.
			p.leader.SendInstead(p.members["etched"], &Snapshot{last, database})
		}
		serves()
		put(5)
		p.compare()
		left, err := filepath.Glob(filepath.Join(etched.DataDir, "member", "snap", "*"))
		if err != nil || len(left) != 1 && !etched.Real() {
			t.Errorf("beside the store there is more: %v, %v", left, err)
		}
	})
}
