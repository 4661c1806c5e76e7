package clusters

// Members on small real volumes. ETCHED_SEED and ETCHED_VOLUME_STEPS choose another or a longer random run.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"maps"
	"math"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

const volumeBytes = 64 << 20

// newVolume mounts a volume in the namespace of a process that lives as long as the test, and returns its path.
func newVolume(t *testing.T, bytes int) string {
	dir := t.TempDir()
	script := fmt.Sprintf(`mount -t tmpfs -o size=%d none "$0"; echo mounted; exec sleep infinity`, bytes)
	holder := Background(t, exec.Command("unshare", "--map-root-user", "--mount", "sh", "-ec", script, dir))
	require.NoError(t, holder.Await("mounted", time.Minute))
	return fmt.Sprintf("/proc/%d/root%s", holder.Pid(), dir)
}

// tenant writes to the first member of a cluster, and remembers what was acknowledged.
type tenant struct {
	t       *testing.T
	members []*Server
	client  *clientv3.Client
	source  *rand.ChaCha8
	sums    map[string]uint32
	puts    int
}

func newTenant(t *testing.T, members []*Server, seed uint64) *tenant {
	var key [32]byte
	copy(key[:], fmt.Sprint(seed))
	return &tenant{t: t, members: members, client: client(t, members[0]), source: rand.NewChaCha8(key), sums: map[string]uint32{}}
}

func onVolumes(t *testing.T, kinds []Kind, bytes int, seed uint64) *tenant {
	NeedsEtched(t)
	Needs(t, "namespaces")
	t.Parallel()
	cluster := PrepareCluster(t, kinds)
	for _, member := range cluster.Members {
		member.DataDir = filepath.Join(newVolume(t, bytes), "data")
	}
	cluster.Begin(t)
	return newTenant(t, cluster.Members, seed)
}

func (u *tenant) randomBytes(length int) []byte {
	bytes := make([]byte, length)
	_, _ = u.source.Read(bytes)
	return bytes
}

// write puts about so many bytes. The keys begin with the letters of groups in turn. It returns the first error.
func (u *tenant) write(groups string, keyBytes, valueBytes, total int, options ...clientv3.OpOption) error {
	for entryBytes := keyBytes + valueBytes; total > 0; {
		var puts []clientv3.Op
		sums := map[string]uint32{}
		for range min(100, 1+400_000/entryBytes) {
			u.puts++
			key, value := fmt.Sprintf("%c/%08d/%s", groups[u.puts%len(groups)], u.puts, u.randomBytes(keyBytes)), u.randomBytes(valueBytes)
			puts, sums[key] = append(puts, clientv3.OpPut(key, string(value), options...)), crc32.ChecksumIEEE(value)
			total -= entryBytes
		}
		if _, err := u.client.Txn(soon(u.t)).Then(puts...).Commit(); err != nil {
			return err
		}
		maps.Copy(u.sums, sums)
	}
	return nil
}

// forget is called after a deletion. Only a refused one has surely left its keys.
func (u *tenant) forget(prefix string, err error) {
	if !errors.Is(err, rpctypes.ErrNoSpace) {
		maps.DeleteFunc(u.sums, func(key string, _ uint32) bool { return strings.HasPrefix(key, prefix) })
	}
}

// remove deletes a group and compacts, as the manual says: fewer keys at a time if a deletion is refused.
func (u *tenant) remove(group string) {
	limit := int64(1 << 16)
	Within(u.t, 2*time.Minute, "the removal of group "+group, func() bool {
		u.requireAlive()
		response, err := u.client.Get(soon(u.t), group, clientv3.WithPrefix(), clientv3.WithKeysOnly(), clientv3.WithLimit(limit))
		if err != nil {
			return false
		}
		_, err = u.client.Compact(soon(u.t), response.Header.Revision, clientv3.WithCompactPhysical())
		if len(response.Kvs) == 0 {
			return err == nil || errors.Is(err, rpctypes.ErrCompacted)
		}
		if _, err = u.client.Delete(soon(u.t), group, clientv3.WithRange(string(response.Kvs[len(response.Kvs)-1].Key)+"\x00")); err != nil {
			limit = max(10, int64(len(response.Kvs))/2)
		}
		return false
	})
	u.forget(group, nil)
}

func (u *tenant) removeAll() {
	for _, group := range "abcl" {
		u.remove(string(group))
	}
	u.awaitWrites()
}

func (u *tenant) requireAlive() {
	for _, member := range u.members {
		require.True(u.t, member.Alive(), "%s has exited", member.Name())
	}
}

// check reads all acknowledged writes.
func (u *tenant) check() {
	checksums := map[string]uint32{}
	Within(u.t, time.Minute, "a read", func() bool {
		u.requireAlive()
		stored, err := u.client.Get(soon(u.t), "", clientv3.WithPrefix())
		if err != nil {
			return false
		}
		for _, kv := range stored.Kvs {
			checksums[string(kv.Key)] = crc32.ChecksumIEEE(kv.Value)
		}
		return true
	})
	for key, sum := range u.sums {
		require.Equal(u.t, sum, checksums[key], "%.10s", key)
	}
}

func (u *tenant) awaitWrites() {
	Within(u.t, 2*time.Minute, "a write", func() bool { u.requireAlive(); return u.write("a", 0, 100, 1) == nil })
}

func awaitCatchUp(t *testing.T, s *Server) {
	reader := client(t, s)
	Within(t, 2*time.Minute, "a read at "+s.Name(), func() bool { _, err := reader.Get(soon(t), "a"); return err == nil })
}

// killAndRestart waits longer than Restart does, because a member is ready only when it has caught up.
func killAndRestart(t *testing.T, s *Server) {
	s.Kill()
	s.Launch(t)
	awaitCatchUp(t, s)
}

// takeSpace is another program, which leaves so many bytes of the volume of a member.
func takeSpace(t *testing.T, s *Server, freeBytes int64) (release func()) {
	file, err := os.CreateTemp(filepath.Dir(s.DataDir), "other")
	require.NoError(t, err)
	defer file.Close()
	Eventually(t, "the space", func() bool {
		var space syscall.Statfs_t
		require.NoError(t, syscall.Statfs(s.DataDir, &space))
		bytes := int64(space.Bavail)*space.Bsize - freeBytes
		return bytes <= 0 || syscall.Fallocate(int(file.Fd()), 0, 0, bytes) == nil
	})
	return func() { require.NoError(t, os.Remove(file.Name())) }
}

// ioBytes is the number of bytes that a server has read and written.
func ioBytes(t *testing.T, s *Server) (read, written int) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", s.Pid()))
	require.NoError(t, err)
	_, err = fmt.Sscanf(string(text), "rchar: %d\nwchar: %d", &read, &written)
	require.NoError(t, err)
	return read, written
}

// awaitIdle waits until a server has moved little more than its heartbeats for so long.
func awaitIdle(t *testing.T, s *Server, duration time.Duration) {
	before, since := 0, time.Now()
	Within(t, time.Minute, "a server at rest", func() bool {
		if read, written := ioBytes(t, s); read+written > before+100_000 {
			before, since = read+written, time.Now()
		}
		return time.Since(since) > duration
	})
}

//test:long
func TestFullVolumeWithScatteredFreePagesRecovers(t *testing.T) {
	u := onVolumes(t, []Kind{Etched}, volumeBytes, 1)
	require.ErrorIs(t, u.write("ab", 0, 3900, volumeBytes), rpctypes.ErrNoSpace)
	u.remove("a")
	u.awaitWrites()
	require.NoError(t, u.write("c", 0, 20_000, volumeBytes/8))
	require.ErrorIs(t, u.write("c", 0, 20_000, volumeBytes), rpctypes.ErrNoSpace)
	awaitIdle(t, u.members[0], 3*time.Second)
	u.members[0].Kill()
	u.members[0].Restart(t)
	u.check()
	u.remove("b")
	u.awaitWrites()
}

func TestServerRecoversAfterAnotherProcessFillsVolume(t *testing.T) {
	u := onVolumes(t, []Kind{Etched}, 2*volumeBytes, 1)
	require.NoError(t, u.write("a", 0, 100_000, volumeBytes/2))
	awaitIdle(t, u.members[0], time.Second)
	takeSpace(t, u.members[0], 0)
	require.ErrorIs(t, u.write("b", 0, 100_000, volumeBytes), rpctypes.ErrNoSpace)
	u.check()
	u.remove("a")
	u.awaitWrites()
	u.check()
}

func TestDeletesWorkAfterRestartWhileAnotherProcessFillsVolume(t *testing.T) {
	u := onVolumes(t, []Kind{Etched}, 2*volumeBytes, 1)
	server := u.members[0]
	require.NoError(t, u.write("abc", 0, 100_000, volumeBytes/4))
	server.Stop(t)
	takeSpace(t, server, 0)
	server.Restart(t)
	for _, group := range "abc" {
		takeSpace(t, server, 0)
		u.remove(string(group))
		u.check()
	}
}

// A crash can come between the alarm and the file that calls it the member's own.
func TestServerStartedOnFullDiskClearsAlarmWhenSpaceReturns(t *testing.T) {
	u := onVolumes(t, []Kind{Etched}, 2*volumeBytes, 1)
	server := u.members[0]
	request := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: id(t, server), Alarm: pb.AlarmType_NOSPACE}
	_, err := pb.NewMaintenanceClient(server.Dial(t)).Alarm(soon(t), request)
	require.NoError(t, err)
	server.Stop(t)
	release := takeSpace(t, server, 0)
	server.Restart(t)
	Within(t, time.Minute, "the file own-alarm", func() bool {
		_, err := os.Stat(filepath.Join(server.DataDir, "member", "own-alarm"))
		return err == nil
	})
	release()
	u.awaitWrites()
}

func TestWritesRejectedByAlarmAreNotProposed(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader).Members
	alarm := func(action pb.AlarmRequest_AlarmAction) {
		request := &pb.AlarmRequest{Action: action, MemberID: id(t, members[0]), Alarm: pb.AlarmType_NOSPACE}
		retryUntilAccepted(t, func(ctx context.Context) (*pb.AlarmResponse, error) {
			return pb.NewMaintenanceClient(members[0].Dial(t)).Alarm(ctx, request)
		})
	}
	u := newTenant(t, members[1:], 1)
	lastIndex := func() uint64 {
		awaitCatchUp(t, members[1])
		status, err := u.client.Status(soon(t), members[1].Client)
		require.NoError(t, err)
		return status.RaftIndex
	}
	alarm(pb.AlarmRequest_ACTIVATE)
	before := lastIndex()
	for range 30 {
		require.ErrorIs(t, u.write("a", 0, 100, 1), rpctypes.ErrNoSpace)
	}
	// The cluster version and an election can add entries.
	require.Less(t, lastIndex(), before+10)
	alarm(pb.AlarmRequest_DEACTIVATE)
	require.NoError(t, u.write("a", 0, 100, 1))
}

// withOneFullVolume starts a cluster whose last member has a small volume, which another program then fills.
func withOneFullVolume(t *testing.T, others Kind, isLeader bool, flags ...string) (u *tenant, full *Server, release func()) {
	NeedsEtched(t)
	Needs(t, "namespaces")
	t.Parallel()
	cluster := PrepareCluster(t, []Kind{others, others, Etched}, flags...)
	members := cluster.Members
	full = members[2]
	full.DataDir = filepath.Join(newVolume(t, 2*volumeBytes), "data")
	cluster.Begin(t)
	lead(t, members, map[bool]*Server{false: members[0], true: full}[isLeader])
	return newTenant(t, members, 1), full, takeSpace(t, full, 0)
}

func isOutForSpace(s *Server) bool { return strings.Contains(s.Log(), "waiting for space on the disk") }

func TestClusterKeepsServingWhenOneDiskIsFull(t *testing.T) {
	t.Parallel()
	for name, others := range map[string]Kind{"follower": Etched, "leader": Etched, "mixed": Etcd} {
		t.Run(name, func(t *testing.T) {
			// A member that does not answer within two of these timeouts does not count.
			u, full, release := withOneFullVolume(t, others, name == "leader", "--election-timeout=2500")
			for range 40 {
				require.NotErrorIs(t, u.write("a", 0, 100_000, 1), rpctypes.ErrNoSpace)
			}
			Within(t, time.Minute, "the standby", func() bool { return isOutForSpace(full) })
			u.awaitWrites()
			require.Empty(t, alarms(t, u.members[0]))
			release()
			awaitCatchUp(t, full)
			u.check()
			sameHash(t, u.members)
		})
	}
}

// The others never have the 128 MiB that count as plenty of space.
func TestSmallVolumeMemberDoesNotBlockWritesAfterDeletingAllKeys(t *testing.T) {
	NeedsEtched(t)
	Needs(t, "namespaces")
	t.Parallel()
	cluster := PrepareCluster(t, threeEtched, StableLeader, "--wal-dir=<data>-log")
	members := cluster.Members
	small := members[2]
	for i, megabytes := range []int{64, 64, 32} {
		// Only the database is on the volume.
		require.NoError(t, os.Symlink(newVolume(t, megabytes<<20), members[i].DataDir))
	}
	cluster.Begin(t)
	lead(t, members, members[0])
	small.Kill()
	u := newTenant(t, members[:2], 1)
	require.NoError(t, u.write("a", 0, 100_000, 38<<20))
	small.Launch(t)
	// The others have less space left than the small volume has in all.
	Within(t, 2*time.Minute, "the alarm", func() bool { return len(alarms(t, members[0])) > 0 })
	require.False(t, isOutForSpace(small))
	u.removeAll()
	Within(t, time.Minute, "the standby", func() bool { return isOutForSpace(small) })
	require.Empty(t, alarms(t, members[0]))
	require.NoError(t, u.write("b", 0, 100_000, 1<<20))
	u.check()
}

func TestFullMemberKeepsAlarmOnlyWhileNeededForQuorum(t *testing.T) {
	u, full, _ := withOneFullVolume(t, Etched, false, "--election-timeout=2500")
	other := u.members[1]
	other.Kill()
	require.ErrorIs(t, u.write("a", 0, 100_000, volumeBytes), rpctypes.ErrNoSpace)
	require.False(t, isOutForSpace(full))
	other.Launch(t)
	Within(t, time.Minute, "the standby", func() bool { return isOutForSpace(full) })
	u.awaitWrites()
	other.Kill()
	Within(t, time.Minute, "the return of the full member", func() bool { return httpBody(full, "/livez") == "ok\n" })
	awaitCatchUp(t, u.members[0])
}

//test:long
func TestMembersOnSmallVolumesSurviveRandomEvents(t *testing.T) {
	t.Parallel()
	steps, err := strconv.Atoi(cmp.Or(os.Getenv("ETCHED_VOLUME_STEPS"), "6"))
	require.NoError(t, err)
	for _, kinds := range GateOrAll([][]Kind{threeEtched}, [][]Kind{{Etched}, threeEtched}) {
		t.Run(fmt.Sprint(len(kinds)), func(t *testing.T) {
			u := onVolumes(t, kinds, volumeBytes, Seed(t))
			random := rand.New(rand.NewPCG(Seed(t), uint64(len(kinds))))
			// Each event comes once before any comes again.
			events := random.Perm(volumeEvents)
			for number := range steps {
				u.step(random, events[number%volumeEvents])
				u.check()
			}
			u.removeAll()
			sameHash(t, u.members)
			for _, member := range u.members {
				awaitIdle(t, member, time.Second)
			}
		})
	}
}

const volumeEvents = 6

// step writes values of one size, while one thing happens. If that fills a volume, it makes space again.
func (u *tenant) step(random *rand.Rand, event int) {
	t, member := u.t, u.members[len(u.members)-1]
	keyBytes, valueBytes := []int{0, 0, 300, 3000}[random.IntN(4)], int(100*math.Pow(10, 4*random.Float64()))
	total := min(random.IntN(volumeBytes*3/4), 10_000*valueBytes)
	groups := []string{"a", "ab", "abc", "aaaaaaac"}[random.IntN(4)]
	freeBytes, order := random.Int64N(2)*random.Int64N(4<<20), random.Perm(4)
	t.Logf("event %d: %d bytes to %s, keys of %d, values of %d", event, total, groups, keyBytes, valueBytes)
	var writeErr error
	switch event {
	case 0:
		writeErr = u.write(groups, keyBytes, valueBytes, total)
	case 1:
		var lease *clientv3.LeaseGrantResponse
		if lease, writeErr = u.client.Grant(soon(t), 3600); writeErr == nil {
			writeErr = u.write("l", keyBytes, valueBytes, total, clientv3.WithLease(lease.ID))
			_, err := u.client.Revoke(soon(t), lease.ID)
			u.forget("l", err)
		}
	case 2:
		release := takeSpace(t, member, freeBytes)
		writeErr = u.write(groups, keyBytes, valueBytes, total)
		u.check()
		release()
	case 3:
		if len(u.members) > 1 {
			member.Kill()
		}
		writeErr = u.write(groups, keyBytes, valueBytes, total)
		killAndRestart(t, member)
	case 4:
		// Every second page gets free, and then come values that need several pages in a row.
		u.removeAll()
		t.Log(u.write("ab", 0, 3900, volumeBytes))
		u.remove("a")
		u.awaitWrites()
		writeErr = u.write("c", 0, 20_000+valueBytes/10, volumeBytes)
	case 5:
		// A member misses more data than its volume can hold, and the compactions in between.
		u.removeAll()
		if len(u.members) > 1 {
			awaitCatchUp(t, member)
			member.Kill()
		}
		members := u.members
		u.members = members[:max(1, len(members)-1)]
		for range 3 {
			u.remove("a")
			u.awaitWrites()
			writeErr = u.write("a", 0, max(valueBytes, 10_000), volumeBytes*3/10)
		}
		killAndRestart(t, member)
		u.members = members
	}
	if writeErr == nil {
		return
	}
	t.Log(writeErr)
	u.check()
	for _, group := range order {
		if u.remove("abcl"[group : group+1]); dbSizeInUse(t, u.members[0]) < volumeBytes/3 {
			break
		}
	}
	u.awaitWrites()
}
