package ctl

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"etched.local/compat-tests/support/harness"
)

// restoresOfARound limits the revisions from one round, so that they come from many faults.
const restoresOfARound = 20

// This test backs up the clusters of `robust`, and takes some minutes for each kind of server:
//
//	BACKUP_ROBUST=200 compat-tests/run --only TestABackupUnderTheFaultsOfRobust -v ctl
//
// BACKUP_ROBUST is the number of revisions that are restored for each kind. `--seed` repeats a run.
//
//test:long
func TestABackupUnderTheFaultsOfRobustHasTheHashesOfTheServer(t *testing.T) {
	wanted, _ := strconv.Atoi(os.Getenv("BACKUP_ROBUST"))
	if wanted == 0 {
		t.Skip("[needs $BACKUP_ROBUST]")
	}
	robust := filepath.Join(t.TempDir(), "robust")
	harness.RunProgram(t, "go", "build", "-o", robust, "../robust")
	first, _ := strconv.ParseInt(os.Getenv("ETCHED_SEED"), 10, 64)
	if first == 0 {
		first = time.Now().Unix()
	}
	for number, kind := range append([]harness.Kind{harness.Etched, harness.Etcd}, older...) {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			needs(t, kind)
			restored, rounds := 0, 0
			for ; restored < wanted; rounds++ {
				require.Less(t, rounds, wanted, "too few revisions can be restored")
				seed := first + int64(1000*number+rounds)
				restored += backUpRound(t, robust, kind, seed, min(wanted-restored, restoresOfARound))
			}
			t.Logf("%d revisions of %d rounds were restored, and each has the hash that a member reported", restored, rounds)
		})
	}
}

// noting is a program that notes its flags in a file, and then becomes a server of this kind.
func noting(t *testing.T, kind harness.Kind, notes string) string {
	t.Helper()
	flags := `"$@"`
	if kind == "etcd-3.5" {
		flags = `$(echo "$@" | sed -E 's/--(watch-progress-notify-interval|snapshot-catchup-entries)/--experimental-\1/g')`
	}
	path := filepath.Join(filepath.Dir(notes), string(kind))
	script := fmt.Sprintf("#!/bin/sh\necho \"$@\" >> '%s'\nexec '%s' %s\n", notes, harness.Binary(string(kind)), flags)
	require.NoError(t, os.WriteFile(path, []byte(script), 0o700))
	return path
}

var (
	clientURL      = regexp.MustCompile(`--listen-client-urls (\S+)`)
	initialCluster = regexp.MustCompile(`--initial-cluster (\S+)`)
	roundLine      = regexp.MustCompile(`(?m)^(ok  |FAIL) seed .*(\n  +.*)*`)
)

// endpointsIn waits until all members of the round have noted their flags. There are none if robust has left the round out.
func endpointsIn(t *testing.T, notes string, round *copying) (urls []string) {
	t.Helper()
	harness.Within(t, patience, "the members of the round", func() bool {
		text, _ := os.ReadFile(notes)
		urls = nil
		for _, found := range clientURL.FindAllStringSubmatch(string(text), -1) {
			urls = append(urls, found[1])
		}
		members := initialCluster.FindStringSubmatch(string(text))
		return hasEnded(round) || members != nil && len(urls) > strings.Count(members[1], ",")
	})
	return urls
}

func hasEnded(c *copying) bool {
	select {
	case <-c.done:
		return true
	default:
		return false
	}
}

// backUpRound plays a round beside a backup, restores up to `count` of its revisions, and returns their number.
func backUpRound(t *testing.T, robust string, kind harness.Kind, seed int64, count int) int {
	t.Helper()
	folder := t.TempDir()
	defer os.RemoveAll(folder)
	notes := filepath.Join(folder, "flags")
	server := noting(t, kind, notes)
	beside := server
	if kind == harness.Etched {
		beside = noting(t, harness.Etcd, notes)
	}
	round := follow(t, exec.Command(robust, "-server", server, "-etcd", beside, "-etchedutl", harness.Binary("etchedutl"),
		"-seed", fmt.Sprint(seed), "-rounds", "1", "-kept", filepath.Join(folder, "kept")))
	urls := endpointsIn(t, notes, round)
	if len(urls) == 0 {
		return 0
	}
	// Without authentication, the user is not needed and does no harm.
	b := backups{place: filepath.Join(folder, "backup")}
	running := b.run(t, strings.Join(urls, ","), "--user", "root:root")
	hashes := hashesDuring(round, urls)
	require.False(t, hasEnded(running), "seed %d: the backup has ended: %s", seed, running.stderr.String())
	stop(t, running)
	var all []timeline
	if strings.Contains(running.stderr.String(), "stored a base") {
		all = b.timelines(t)
		require.Len(t, all, 1, "seed %d: %s", seed, running.stderr.String())
		// Only a compaction may cause a gap, and the backup has to report it.
		require.LessOrEqual(t, len(all[0].Gaps), strings.Count(running.stderr.String(), "Taking a new base"), "seed %d", seed)
	}
	restored := 0
	for _, told := range hashes {
		if restored < count && all != nil && all[0].has(told.revision) && b.restoresTo(t, seed, told) {
			restored++
		}
	}
	t.Logf("%s\n  backup: %+v, %d connections lost, %d revisions restored", roundLine.FindString(round.stdout.String()), all,
		strings.Count(running.stderr.String(), "the cluster is responding again"), restored)
	return restored
}

func (l timeline) has(revision int64) bool {
	for _, span := range l.Ranges {
		if span.FirstRevision <= revision && revision <= span.LastRevision {
			return true
		}
	}
	return false
}

// toldHash is an answer of HashKV.
type toldHash struct {
	revision, compacted int64
	hash                uint32
}

// hashesDuring asks random members for their hashes until the round ends. They are of different revisions, in random order.
func hashesDuring(round *copying, urls []string) (hashes []toldHash) {
	for ; !hasEnded(round); time.Sleep(50 * time.Millisecond) {
		told, err := hashOf(urls[rand.IntN(len(urls))])
		if err == nil && !slices.ContainsFunc(hashes, func(other toldHash) bool { return other.revision == told.revision }) {
			hashes = append(hashes, told)
		}
	}
	rand.Shuffle(len(hashes), func(one, two int) { hashes[one], hashes[two] = hashes[two], hashes[one] })
	return hashes
}

func hashOf(url string) (toldHash, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 300*time.Millisecond)
	defer cancel()
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{url}, Username: "root", Password: "root", Context: ctx, Logger: zap.NewNop()})
	if err != nil {
		return toldHash{}, err
	}
	defer client.Close()
	now, err := client.Get(ctx, "any", clientv3.WithSerializable())
	if err != nil {
		return toldHash{}, err
	}
	answer, err := pb.NewMaintenanceClient(client.ActiveConnection()).HashKV(ctx, &pb.HashKVRequest{Revision: now.Header.Revision})
	return toldHash{now.Header.Revision, answer.GetCompactRevision(), answer.GetHash()}, err
}

// restoresTo restores a revision, starts etched on it, and compares the hashes. A hash depends on the last compaction: the
// result is false if the base has a later one than the member had.
func (b backups) restoresTo(t *testing.T, seed int64, told toldHash) bool {
	t.Helper()
	data := filepath.Join(t.TempDir(), "data")
	defer os.RemoveAll(data)
	// A round can compact its first protected revisions before any base has the user root.
	b.must(t, "restore", "--revision", fmt.Sprint(told.revision), "--data-dir", data, "--bump-revision", "0", "--allow-no-auth",
		"--initial-cluster", "default="+harness.AdvertisedPeer, "--initial-advertise-peer-urls", harness.AdvertisedPeer)
	server := harness.Start(t, harness.Etched, "--data-dir", data)
	defer server.Kill()
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{server.URL()}, Username: "root", Password: "root", Logger: zap.NewNop()})
	require.NoError(t, err)
	defer client.Close()
	if told.compacted > 0 {
		// This fails if the base has this compaction or a later one.
		_, _ = client.Compact(t.Context(), told.compacted, clientv3.WithCompactPhysical())
	}
	answer, err := pb.NewMaintenanceClient(client.ActiveConnection()).HashKV(t.Context(), &pb.HashKVRequest{})
	require.NoError(t, err)
	require.Equal(t, told.revision, answer.Header.Revision, "seed %d", seed)
	if answer.CompactRevision > told.compacted {
		return false
	}
	require.Equal(t, told.hash, answer.Hash, "seed %d: %+v", seed, told)
	return true
}
