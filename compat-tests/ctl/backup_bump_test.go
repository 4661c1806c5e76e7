package ctl

import (
	"fmt"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// A restored cluster must not use a revision again that a client may have seen.

const bumpMargin = 1_000_000_000

func TestBackupRestoreStartsAboveTheHighestRevisionOfAllTimelines(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	src, b := sourceOf(t, harness.Etched), inFolder(t)
	highest := putNumbered(src, "key", 5)
	b.visit(t, src)
	first := b.timelines(t)[0].Timeline
	for range 2 {
		restored := b.restored(t, "--timeline", first, "--revision", "3")
		require.Equal(t, highest+bumpMargin+1, restored.Put("later", "1").Header.Revision)
		watch, err := pb.NewWatchClient(restored.Conn).Watch(t.Context())
		require.NoError(t, err)
		resume := &pb.WatchCreateRequest{Key: []byte("later"), StartRevision: highest + 1}
		require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: resume}}))
		var response *pb.WatchResponse
		for response == nil || response.Created {
			response, err = watch.Recv()
			require.NoError(t, err)
		}
		require.Equal(t, highest+bumpMargin, response.CompactRevision)
		b.visit(t, restored)
		highest += bumpMargin + 1
	}
	kept := b.restored(t, "--timeline", first, "--revision", "3", "--bump-revision", "0")
	_, err := kept.KV.Range(t.Context(), &pb.RangeRequest{Key: []byte("key0"), Revision: 2})
	require.NoError(t, err)
	require.EqualValues(t, 4, kept.Put("later", "1").Header.Revision)
}

func TestBackupRestoreOfSeveralMembersRequiresTheBumpThatItPrints(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	// The backup ends with revision 7.
	b, bump := releasedBackup(t), fmt.Sprint(bumpMargin+2)
	restore := func(flags ...string) []string {
		return append(flags, "--revision", "5", "--data-dir", filepath.Join(t.TempDir(), "data"),
			"--initial-cluster", "default=http://localhost:2380,other=http://localhost:2381")
	}
	b.refuses(t, "pass each the same --bump-revision "+bump, "restore", restore()...)
	b.refuses(t, "pass each the same --bump-revision "+bump, "restore", restore("--mark-compacted")...)
	b.refuses(t, "--mark-compacted required", "restore", restore("--bump-revision", bump, "--mark-compacted=false")...)
	require.Contains(t, b.must(t, "restore", restore("--bump-revision", bump)...), "raised the revision by "+bump)
	b.refuses(t, "pass each member --bump-revision "+bump, "restore", restore("--bump-revision", "2")...)
	require.Contains(t, b.must(t, "restore", restore("--bump-revision", "0", "-w", "json")...), `"bumpRevision":0`)
}

func TestSecondRestoreNeedsAHigherBumpExceptForALateMember(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	src, b := sourceOf(t, harness.Etched), inFolder(t)
	putNumbered(src, "key", 5)
	b.visit(t, src)
	from := func(revision string, flags ...string) []string {
		return append(flags, "--timeline", b.timelines(t)[0].Timeline, "--revision", revision, "--bump-revision", fmt.Sprint(bumpMargin))
	}
	restored := b.restored(t, from("5")...)
	restored.Put("later", "1")
	b.visit(t, restored)
	several := []string{"--initial-cluster", "default=http://localhost:2380,other=http://localhost:2381"}
	data := []string{"--data-dir", filepath.Join(t.TempDir(), "data")}
	b.refuses(t, "watches would miss events", "restore", append(from("4", several...), data...)...)
	b.refuses(t, "watches would miss events", "restore", from("5", data...)...)
	require.Contains(t, b.must(t, "restore", append(from("5", several...), data...)...), "restored late")
}
