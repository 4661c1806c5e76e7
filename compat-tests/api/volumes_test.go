package api

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	. "etched.local/compat-tests/support/harness"
)

// overwrite puts so many megabytes into one key, in values of 100 kB, and compacts what is old. It says how far it came.
func overwrite(t *testing.T, server *Server, megabytes int) string {
	kv := pb.NewKVClient(server.Dial(t))
	ctx, stop := context.WithTimeout(t.Context(), 3*time.Minute)
	defer stop()
	for round := range 10 * megabytes {
		put := &pb.PutRequest{Key: []byte("a"), Value: bytes.Repeat([]byte{byte(round)}, 100_000)}
		done, err := kv.Put(ctx, put)
		if err == nil && round%10 == 9 {
			_, err = kv.Compact(ctx, &pb.CompactionRequest{Revision: done.Header.Revision - 1})
		}
		if err != nil {
			return fmt.Sprintf("%d MB: %v", round/10, err)
		}
	}
	return "all"
}

// Neither the log nor old values take the room of new ones for long. etcd keeps five files of its log, of 64 MB each: one of
// them leaves no room for data in the first of these volumes, and two fit into the second.
func TestASmallVolumeTakesAnyNumberOfOverwrites(t *testing.T) {
	needsRoot(t)
	for _, size := range GateOrAll([]int{64}, []int{64, 130}) {
		t.Run(fmt.Sprintf("%d MB", size), func(t *testing.T) {
			etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
				dir := t.TempDir()
				if kind == Etcd && size == 64 {
					return "ends at its start, or soon after it"
				}
				server := StartBy(t, kind, mount(dir, size), "--data-dir="+dir+"/data")
				if server.Real() {
					return overwrite(t, server, 100)
				}
				return overwrite(t, server, 150)
			})
			t.Logf("etcd: %s", etcd)
			if etched != "all" {
				t.Errorf("etched: %s", etched)
			}
		})
	}
}

// fillUp puts values that do not compress, each under a key of its own, until the server refuses one; how many it took.
func fillUp(ctx context.Context, t *testing.T, kv pb.KVClient, most int) int {
	value := make([]byte, 100_000)
	for count := range most {
		_, _ = rand.Read(value)
		put := &pb.PutRequest{Key: fmt.Appendf(nil, "full/%d", count), Value: value}
		if _, err := kv.Put(ctx, put); err != nil {
			t.Logf("after %d values: %v", count, err)
			return count
		}
	}
	return most
}

// mount gives a server a volume of so many megabytes.
func mount(dir string, megabytes int) Way {
	return Way{Through: shell(fmt.Sprintf("mount -t tmpfs -o size=%dm none %s", megabytes, dir))}
}

// disarm clears alarm NOSPACE of a member.
func disarm(ctx context.Context, t *testing.T, conn grpc.ClientConnInterface, member uint64) {
	request := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: member, Alarm: pb.AlarmType_NOSPACE}
	if _, err := pb.NewMaintenanceClient(conn).Alarm(ctx, request); err != nil {
		t.Fatal(err)
	}
}

// A deletion adds a tombstone for each key before a compaction gives room back. An etcd ends when its volume is full.
//
//test:long
func TestADeletionOfManyKeysDoesNotBlockAStoreOnAFullVolume(t *testing.T) {
	needsRoot(t)
	const keys, each = 150_000, 5000
	dir := t.TempDir()
	server := StartBy(t, Etched, mount(dir, 64), "--data-dir="+dir+"/data", "--max-txn-ops=5000")
	conn := server.Dial(t)
	ctx, stop := context.WithTimeout(t.Context(), 5*time.Minute)
	defer stop()
	kv := pb.NewKVClient(conn)
	key := func(number int) []byte { return fmt.Appendf(nil, "many/%025d", number) }
	for first := 0; first < keys; first += each {
		puts := &pb.TxnRequest{}
		for number := first; number < first+each; number++ {
			put := &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key(number)}}
			puts.Success = append(puts.Success, &pb.RequestOp{Request: put})
		}
		if _, err := kv.Txn(ctx, puts); err != nil {
			t.Fatal(err)
		}
	}
	if fillUp(ctx, t, kv, 640) == 640 {
		t.Fatal("the volume is not full")
	}
	var member uint64
	for first, many := 0, keys; first < keys; {
		gone, err := kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: key(first), RangeEnd: key(first + many)})
		if err == nil {
			first += many
			member = gone.Header.MemberId
			_, err = kv.Compact(ctx, &pb.CompactionRequest{Revision: gone.Header.Revision, Physical: true})
		} else if strings.Contains(err.Error(), "database space exceeded") && many > 1000 {
			t.Logf("%d keys are too many at once", many)
			// Small steps find the largest deletion that is accepted, which leaves the least room.
			many -= many / 50
			continue
		}
		if err != nil {
			t.Fatalf("after %d keys: %v", first, err)
		}
	}
	disarm(ctx, t, conn, member)
	if _, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("k")}); err != nil {
		t.Error(err)
	}
}

// An etcd whose volume is full ends, and does not start again.
func TestAStoreThatFilledItsVolumeMakesRoomByACompaction(t *testing.T) {
	needsRoot(t)
	for _, size := range []int{64, 300} {
		t.Run(fmt.Sprintf("%d MB", size), func(t *testing.T) {
			dir := t.TempDir()
			server := StartBy(t, Etched, mount(dir, size), "--data-dir="+dir+"/data")
			conn := server.Dial(t)
			ctx, stop := context.WithTimeout(t.Context(), 2*time.Minute)
			defer stop()
			kv := pb.NewKVClient(conn)
			taken := fillUp(ctx, t, kv, 10*size)
			if taken == 10*size {
				t.Fatal("the volume is not full")
			}
			gone, err := kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("full/"), RangeEnd: []byte("full0")})
			if err != nil || gone.Deleted < int64(taken) {
				t.Fatal(gone, err)
			}
			if _, err := kv.Compact(ctx, &pb.CompactionRequest{Revision: gone.Header.Revision, Physical: true}); err != nil {
				t.Fatal(err)
			}
			disarm(ctx, t, conn, gone.Header.MemberId)
			if again := fillUp(ctx, t, kv, taken/2); again < taken/2 {
				t.Errorf("%d values after the compaction, %d before", again, taken)
			}
		})
	}
}
