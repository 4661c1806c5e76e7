package ctl

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/storage/wal/walpb"
	"google.golang.org/protobuf/proto"

	"etched.local/compat-tests/support/harness"
)

// Who the members of an old directory are: release 3.5 keeps them twice, and 3.4 wrote them elsewhere.

// snapshotRecord is the kind of record in the log that says where a snapshot of raft's stands.
const snapshotRecord = 5

// withoutMembers takes from the log's snapshot records what releases before 3.5 did not write into them.
func withoutMembers(t *testing.T, data string) {
	t.Helper()
	segments, err := filepath.Glob(filepath.Join(data, "member", "wal", "*.wal"))
	if err != nil || len(segments) == 0 {
		t.Fatal(segments, err)
	}
	var crc uint32
	changed := 0
	for _, segment := range segments {
		rest, err := os.ReadFile(segment)
		require.NoError(t, err)
		length, made := len(rest), []byte{}
		for len(rest) >= 8 {
			size := binary.LittleEndian.Uint64(rest)
			if size == 0 {
				break
			}
			frame := size & (1<<56 - 1)
			var record walpb.Record
			require.NoError(t, proto.Unmarshal(rest[8:8+frame], &record))
			rest = rest[8+(frame+7)/8*8:]
			var mark walpb.Snapshot
			if record.GetType() == snapshotRecord {
				require.NoError(t, proto.Unmarshal(record.Data, &mark))
				if mark.ConfState != nil {
					changed++
				}
				mark.ConfState = nil
				if record.Data, err = proto.Marshal(&mark); err != nil {
					t.Fatal(err)
				}
			}
			crc = crc32.Update(crc, crc32.MakeTable(crc32.Castagnoli), record.Data)
			record.Crc = proto.Uint32(crc)
			bytes, err := proto.Marshal(&record)
			require.NoError(t, err)
			size, pad := uint64(len(bytes)), (8-len(bytes)%8)%8
			if pad > 0 {
				size |= uint64(0x80|pad) << 56
			}
			made = append(binary.LittleEndian.AppendUint64(made, size), append(bytes, make([]byte, pad)...)...)
		}
		require.NoError(t, os.WriteFile(segment, append(made, make([]byte, length-len(made))...), 0o600))
	}
	if changed == 0 {
		t.Fatal("no snapshot record had members")
	}
}

func TestALogWhoseLastSnapshotIsOfEtcd34IsTakenOver(t *testing.T) {
	eachOlder(t, func(t *testing.T, kind harness.Kind) {
		from := sourceOf(t, kind, "--snapshot-count", "100")
		for i := range 250 {
			from.Put(fmt.Sprint("key", i), "value")
		}
		from.Server.Stop(t)
		data := from.Server.DataDir
		withoutMembers(t, data)
		// It is what that etcd goes on from.
		oracle := harness.Start(t, kind, "--data-dir", copied(t, data))
		want, err := pb.NewMaintenanceClient(oracle.Dial(t)).HashKV(t.Context(), &pb.HashKVRequest{})
		require.NoError(t, err)
		checked(t, data, "etched can convert this directory")
		aside := t.TempDir()
		harness.RunProgram(t, "sh", "-c", `mv "$0"/member/snap/*.snap "$1"`, data, aside)
		leftAlone(t, data, "its last snapshot was written by etcd 3.4", "--snapshot-count=10")
		harness.RunProgram(t, "sh", "-c", `mv "$1"/*.snap "$0"/member/snap`, data, aside)
		served := harness.Start(t, harness.Etched, "--data-dir", data)
		hash, err := pb.NewMaintenanceClient(served.Dial(t)).HashKV(t.Context(), &pb.HashKVRequest{})
		if err != nil || hash.Hash != want.Hash {
			t.Errorf("%v, %v instead of %v", err, hash, want)
		}
	})
}

func TestLearnersCountThatEtcdLetIn(t *testing.T) {
	eachOlder(t, func(t *testing.T, kind harness.Kind) {
		allowed, flags := 1, []string(nil) // release 3.5 has no flag for it
		if kind != "etcd-3.5" {
			allowed, flags = 2, []string{"--max-learners=2"}
		}
		from := sourceOf(t, kind, flags...)
		// A directory without versions has the limit of release 3.5.
		settled(t, from)
		for number := 1; number <= 3; number++ {
			urls := fmt.Sprint("--peer-urls=http://127.0.0.1:", number)
			_, stderr, code := from.Execute("", "member", "add", "y", "--learner", urls)
			if (code == 0) != (number <= allowed) {
				t.Fatal(number, stderr)
			}
		}
		from.Server.Stop(t)
		checked(t, from.Server.DataDir, "etched can convert this directory")
		served := harness.Start(t, harness.Etched, "--data-dir", from.Server.DataDir, "--max-learners=2")
		list, err := pb.NewClusterClient(served.Dial(t)).MemberList(t.Context(), &pb.MemberListRequest{})
		if err != nil || len(list.Members) != 1+allowed {
			t.Error(list, err)
		}
	})
}
