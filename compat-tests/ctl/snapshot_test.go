package ctl

import (
	"encoding/json"
	"errors"
	"io"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// etcdutl runs the real etcdutl to its end; it must succeed.
func (c *Case) etcdutl(args ...string) string { c.Helper(); return c.tool("etcdutl", args...) }

func (c *Case) tool(name string, args ...string) string {
	c.Helper()
	return harness.Stdout(c, exec.Command(harness.Binary(name), args...))
}

// seedEveryBucket writes what shows in a snapshot: overwritten, deleted, compacted, large, leased.
func seedEveryBucket(c *Case) {
	c.Helper()
	Seed(c)
	c.Delete("date")
	c.Put("large", strings.Repeat("x", 100_000))
	harness.Call(c.Case, c.KV.Compact, &pb.CompactionRequest{Revision: 5, Physical: true})
	c.Put("date", "again")
	// Concurrent puts share their syncs. They are equal, so each order gives the same history.
	for batch := range 30 {
		put, ctx := &pb.PutRequest{Key: []byte("many" + strings.Repeat("/", batch%7)), Value: []byte("value")}, c.Context()
		results := make(chan error, 20)
		for range cap(results) {
			go func() {
				_, err := c.KV.Put(ctx, put)
				results <- err
			}()
		}
		for range cap(results) {
			require.NoError(c, <-results)
		}
	}
}

func (c *Case) hashKV(step string, from pb.MaintenanceClient) *pb.HashKVResponse {
	c.Helper()
	answer, err := from.HashKV(c.Context(), &pb.HashKVRequest{})
	require.NoError(c, err)
	answer.Header = nil
	c.Record(step, answer)
	return answer
}

// Another server may write at any time for itself, so what counts is recorded, not the bytes.
func TestASnapshotIsRestoredByEtcdutlAndServedByEtcdWithTheSameHash(t *testing.T) {
	OnBoth(t, func(c *Case) {
		seedEveryBucket(c)
		settled(c.T, c)
		before := c.hashKV("hash", c.Maintenance)
		file := filepath.Join(c.TempDir(), "snapshot")
		c.Mask(file, "file")
		c.Run("snapshot", "save", file)
		var status struct {
			Revision int64
			TotalKey int
			Version  string
		}
		require.NoError(c, json.Unmarshal([]byte(c.etcdutl("snapshot", "status", file, "-w", "json")), &status))
		c.Notef("status", "%+v", status)
		after := c.restoredByEtcdutl(file)
		if before.Hash != after.Hash || before.HashRevision != after.HashRevision {
			c.Errorf("hash %v, restored %v", before, after)
		}
		raised := c.restoredByEtcdutl(file, "--bump-revision", "1000", "--mark-compacted")
		if raised.HashRevision != before.HashRevision+1000 || raised.CompactRevision != raised.HashRevision {
			c.Errorf("hash %v, restored with a raised revision %v", before, raised)
		}
	})
}

// restoredByEtcdutl has real etcd serve what its own tool makes of a snapshot, and records what it holds.
func (c *Case) restoredByEtcdutl(file string, flags ...string) *pb.HashKVResponse {
	c.Helper()
	data := filepath.Join(c.TempDir(), "data")
	c.etcdutl(append([]string{"snapshot", "restore", file, "--data-dir", data,
		"--initial-cluster", "default=" + harness.AdvertisedPeer, "--initial-advertise-peer-urls", harness.AdvertisedPeer}, flags...)...)
	restored := harness.Start(c.T, harness.Etcd, "--data-dir", data)
	conn := restored.Dial(c.T)
	hash := c.hashKV("hash of the restored", pb.NewMaintenanceClient(conn))
	answer, err := pb.NewLeaseClient(conn).LeaseTimeToLive(c.Context(), &pb.LeaseTimeToLiveRequest{ID: 0x4d2, Keys: true})
	require.NoError(c, err)
	c.Notef("lease", "%d s granted, keys %q", answer.GrantedTTL, answer.Keys)
	everything, err := pb.NewKVClient(conn).Range(c.Context(), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	require.NoError(c, err)
	c.Notef("keys", "%v", everything.Kvs)
	return hash
}

func TestASnapshotComesInPartsOf32KiBWithWhatIsLeftAndItsVersion(t *testing.T) {
	OnBoth(t, func(c *Case) {
		seedEveryBucket(c)
		settled(c.T, c)
		stream, err := c.Maintenance.Snapshot(c.Context(), &pb.SnapshotRequest{})
		require.NoError(c, err)
		var parts []*pb.SnapshotResponse
		for {
			part, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				break
			}
			require.NoError(c, err)
			parts = append(parts, part)
		}
		total := int(parts[0].RemainingBytes) + len(parts[0].Blob)
		for i, part := range parts[:len(parts)-1] {
			total -= len(part.Blob)
			last := i == len(parts)-2
			if part.RemainingBytes != uint64(total) || (len(part.Blob) != 32<<10 && !last) {
				c.Errorf("part %d has %d bytes, %d remain", i, len(part.Blob), part.RemainingBytes)
			}
			if part.Version != "3.7.0" || part.Header != nil {
				c.Errorf("part %d: version %q, header %v", i, part.Version, part.Header)
			}
		}
		end := parts[len(parts)-1]
		c.Notef("end", "%d bytes, %d remain, version %s; database of whole pages: %t",
			len(end.Blob), end.RemainingBytes, end.Version, total == 0)
	})
}

func TestASnapshotIsOfOneRevisionWhileWritesGoOn(t *testing.T) {
	OnBoth(t, func(c *Case) {
		seedEveryBucket(c)
		stop, stopped := make(chan struct{}), make(chan struct{})
		go func() {
			defer close(stopped)
			for {
				select {
				case <-stop:
					return
				default:
					// Both keys in one revision: a snapshot must have both or none of it.
					put := func(key string) *pb.RequestOp {
						return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key)}}}
					}
					if _, err := c.KV.Txn(c.T.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{put("left"), put("right")}}); err != nil {
						return
					}
				}
			}
		}()
		for range 3 {
			acknowledged := harness.Call(c.Case, c.KV.Range, &pb.RangeRequest{Key: []byte("left")})
			c.snapshotHolds(acknowledged.Header.Revision)
		}
		close(stop)
		<-stopped
	})
}

// snapshotHolds saves a snapshot, serves it by etcd, and checks that it has everything up to a revision.
func (c *Case) snapshotHolds(revision int64) {
	c.Helper()
	folder := c.TempDir()
	file, data := filepath.Join(folder, "snapshot"), filepath.Join(folder, "data")
	c.Must("snapshot", "save", file)
	c.etcdutl("snapshot", "restore", file, "--data-dir", data,
		"--initial-cluster", "default="+harness.AdvertisedPeer, "--initial-advertise-peer-urls", harness.AdvertisedPeer)
	restored := harness.Start(c.T, harness.Etcd, "--data-dir", data)
	defer restored.Kill()
	answer, err := pb.NewKVClient(restored.Dial(c.T)).Range(c.Context(), &pb.RangeRequest{Key: []byte("left"), RangeEnd: []byte("righu")})
	require.NoError(c, err)
	if answer.Header.Revision < revision {
		c.Errorf("the snapshot ends at revision %d, %d was acknowledged before", answer.Header.Revision, revision)
	}
	pairs := map[string]int64{}
	for _, kv := range answer.Kvs {
		pairs[string(kv.Key)] = kv.ModRevision
	}
	if pairs["left"] != pairs["right"] {
		c.Errorf("half of a revision: %v", pairs)
	}
}
