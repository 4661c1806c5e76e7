package harness

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	bolt "go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// hashBytes end a snapshot: what stands before them, hashed.
const hashBytes = 32

// State is what a server says it has, one fact a line and the same on every member: hashes of revisions, every key,
// member, user, role, alarm. Leases are those it knows. The context is that of user root, when there has to be one.
func State(t testing.TB, server *Server) ([]string, context.Context) {
	t.Helper()
	var (
		conn  = server.Dial(t)
		kv    = pb.NewKVClient(conn)
		users = pb.NewAuthClient(conn)
		about = pb.NewMaintenanceClient(conn)
		ctx   = t.Context()
		lines []string
	)
	note := func(format string, values ...any) { lines = append(lines, fmt.Sprintf(format, values...)) }
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("%s: %v", server.Kind, err)
		}
	}
	login, err := users.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "secret"})
	if err == nil {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", login.Token)
	}
	auth, err := users.AuthStatus(ctx, &pb.AuthStatusRequest{})
	must(err)
	note("auth %v at %d", auth.Enabled, auth.AuthRevision)
	all, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	must(err)
	note("revision %d, cluster %x", all.Header.Revision, all.Header.ClusterId)
	for _, key := range all.Kvs {
		note("key %q: %d bytes, %d %d %d %x", key.Key, len(key.Value), key.CreateRevision, key.ModRevision, key.Version, key.Lease)
	}
	// Each revision of a short history, and each of the last ones.
	last, samples := all.Header.Revision, GateOrAll[int64](40, 200)
	for revision := int64(1); revision <= last+1; revision += max(1, min(last/samples, last-20-revision)) {
		hash, err := about.HashKV(ctx, &pb.HashKVRequest{Revision: revision})
		if err != nil {
			note("hash at %d: %v", revision, err)
		} else {
			note("hash at %d: %d above %d", revision, hash.Hash, hash.CompactRevision)
		}
	}
	leases, err := pb.NewLeaseClient(conn).LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	must(err)
	slices.SortFunc(leases.Leases, func(a, b *pb.LeaseStatus) int { return int(a.ID - b.ID) })
	for _, found := range leases.Leases {
		note("lease %x", found.ID)
	}
	members, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{})
	must(err)
	for _, member := range members.Members {
		note("member %x %q %v %v", member.ID, member.Name, member.PeerURLs, member.IsLearner)
	}
	roles, err := users.RoleList(ctx, &pb.AuthRoleListRequest{})
	must(err)
	for _, name := range roles.Roles {
		role, err := users.RoleGet(ctx, &pb.AuthRoleGetRequest{Role: name})
		must(err)
		note("role %s %v", name, role.Perm)
	}
	names, err := users.UserList(ctx, &pb.AuthUserListRequest{})
	must(err)
	for _, name := range names.Users {
		user, err := users.UserGet(ctx, &pb.AuthUserGetRequest{Name: name})
		must(err)
		note("user %s %v", name, user.Roles)
	}
	alarms, err := about.Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_GET})
	must(err)
	slices.SortFunc(alarms.Alarms, func(a, b *pb.AlarmMember) int {
		return int(a.MemberID) - int(b.MemberID) + 10*int(a.Alarm-b.Alarm)
	})
	note("alarms %v", alarms.Alarms)
	return lines, ctx
}

// Rows is all that stands in a server's snapshot, by bucket and key. Nobody has to log in.
func Rows(t testing.TB, server *Server) map[string]map[string]string {
	t.Helper()
	return RowsOf(t, Database(t, server))
}

// RowsOf is Rows for the bytes of a database.
func RowsOf(t testing.TB, database []byte) map[string]map[string]string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "snapshot")
	require.NoError(t, os.WriteFile(path, database, 0o600))
	defer os.Remove(path)
	rows, err := ReadRows(path)
	require.NoError(t, err)
	return rows
}

// ReadRows is Rows for a file in etcd's format.
func ReadRows(path string) (map[string]map[string]string, error) {
	database, err := bolt.Open(path, 0o600, &bolt.Options{ReadOnly: true})
	if err != nil {
		return nil, err
	}
	defer database.Close()
	rows := map[string]map[string]string{}
	err = database.View(func(tx *bolt.Tx) error {
		return tx.ForEach(func(name []byte, bucket *bolt.Bucket) error {
			found := map[string]string{}
			rows[string(name)] = found
			return bucket.ForEach(func(key, value []byte) error {
				found[string(key)] = string(value)
				return nil
			})
		})
	})
	return rows, err
}

// Database is the database that a server gives as its snapshot, without the hash behind it.
func Database(t testing.TB, server *Server) []byte {
	t.Helper()
	snapshot, err := DownloadSnapshot(t.Context(), server.Dial(t))
	require.NoError(t, err, "the snapshot of %s", server.Kind)
	return snapshot[:len(snapshot)-hashBytes]
}

// DownloadSnapshot returns a database, with its hash behind it.
func DownloadSnapshot(ctx context.Context, conn *grpc.ClientConn) (snapshot []byte, err error) {
	stream, err := pb.NewMaintenanceClient(conn).Snapshot(ctx, &pb.SnapshotRequest{})
	if err != nil {
		return nil, err
	}
	for {
		part, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return snapshot, nil
		}
		if err != nil {
			return nil, err
		}
		snapshot = append(snapshot, part.Blob...)
	}
}

// FlipBitsAt changes a bit in each place of a file that has this text, without another change to the file.
func FlipBitsAt(t testing.TB, path, text string) {
	t.Helper()
	data, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Contains(t, string(data), text)
	file, err := os.OpenFile(path, os.O_WRONLY, 0)
	require.NoError(t, err)
	defer file.Close()
	for offset := 0; bytes.Contains(data[offset:], []byte(text)); offset++ {
		offset += bytes.Index(data[offset:], []byte(text))
		_, err = file.WriteAt([]byte{data[offset] ^ 1}, int64(offset))
		require.NoError(t, err)
	}
}
