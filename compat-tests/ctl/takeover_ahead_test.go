package ctl

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// What a member of etcd's has when it is ended soon after it took a snapshot of its leader's. The advice that a refused take-over gives has to help.
func TestAMemberWhoseDatabaseIsNotWhereItsLogIsCanBeTakenOverOnceEtcdHasCaughtUp(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	for name, lay := range map[string]func(snap string, database []byte, index uint64) error{
		// https://github.com/etcd-io/etcd/issues/20426
		"the database is ahead of the log": func(snap string, database []byte, _ uint64) error {
			return os.WriteFile(filepath.Join(snap, "db"), database, 0o600)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster := harness.StartCluster(t, []harness.Kind{harness.Etcd, harness.Etcd, harness.Etcd}, harness.StableLeader)
			first, late := cluster.Members[0], cluster.Members[2]
			kv := pb.NewKVClient(first.Dial(t))
			put := func(count int) {
				for i := range count {
					if _, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte(fmt.Sprint("key", i%7)), Value: []byte("value")}); err != nil {
						t.Fatal(err)
					}
				}
			}
			put(20)
			late.Stop(t)
			put(20)
			status, err := pb.NewMaintenanceClient(first.Dial(t)).Status(t.Context(), &pb.StatusRequest{})
			require.NoError(t, err)
			require.NoError(t, lay(filepath.Join(late.DataDir, "member", "snap"), harness.Database(t, first), status.RaftAppliedIndex))
			late.Kind = harness.Etched
			said := late.Refused(t)
			if !strings.Contains(said, "start etcd once more, with the other members running, until it has caught up") {
				t.Errorf("it does not say what helps:\n%s", said)
			}
			late.Kind = harness.Etcd
			late.Restart(t)
			put(5)
			sameHash(t, first, late)
			late.Stop(t)
			late.Kind = harness.Etched
			late.Restart(t)
			put(5)
			sameHash(t, first, late)
		})
	}
}

// sameHash waits until both members have the same keys.
func sameHash(t *testing.T, members ...*harness.Server) {
	t.Helper()
	var said []string
	harness.Eventually(t, "both have one hash", func() bool {
		said = nil
		for _, member := range members {
			hash, err := pb.NewMaintenanceClient(member.Dial(t)).HashKV(t.Context(), &pb.HashKVRequest{})
			require.NoError(t, err)
			said = append(said, fmt.Sprintf("%d at %d above %d", hash.Hash, hash.Header.Revision, hash.CompactRevision))
		}
		return said[0] == said[1]
	})
}
