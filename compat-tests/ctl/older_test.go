package ctl

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	bolt "go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// Directories that older releases of etcd wrote, and damaged ones.

// older are releases whose directories are taken over, as their servers' programs are called.
var older = []harness.Kind{"etcd-3.5", "etcd-3.6"}

// olderSources are the releases for tests that use only their client API.
var olderSources = harness.GateOrAll(older[:1], older)

// sourceOf is a server of this kind.
func sourceOf(t *testing.T, kind harness.Kind, flags ...string) *Case {
	t.Helper()
	return caseOn(t, harness.Start(t, kind, append([]string{"--bcrypt-cost", "4"}, flags...)...))
}

// caseOn is a case on a server that runs.
func caseOn(t *testing.T, server *harness.Server) *Case {
	t.Helper()
	conn := server.Dial(t)
	return &Case{Case: &harness.Case{T: t, Server: server, Conn: conn, KV: pb.NewKVClient(conn), Lease: pb.NewLeaseClient(conn),
		Maintenance: pb.NewMaintenanceClient(conn), Cluster: pb.NewClusterClient(conn)}}
}

var copied = harness.CopyOf

// needs leaves a test out where this kind of server is not there.
func needs(t *testing.T, kind harness.Kind) {
	t.Helper()
	if _, err := os.Stat(harness.Binary(string(kind))); err != nil {
		t.Skipf("[needs %s]", kind)
	}
}

// eachOlder runs a test for each older release that is there.
func eachOlder(t *testing.T, body func(t *testing.T, kind harness.Kind)) {
	t.Helper()
	t.Parallel()
	if harness.Binary("etched") == harness.Binary("etcd") {
		return // on two oracles there is nothing to take over
	}
	for _, kind := range older {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			needs(t, kind)
			body(t, kind)
		})
	}
}

// ends are ways to leave a server of this kind alone with its directory.
func ends(kind harness.Kind) map[string]func(t *testing.T) string {
	return map[string]func(t *testing.T) string{
		"killed, with users asked for and snapshots of raft's": func(t *testing.T) string {
			from := sourceOf(t, kind, "--snapshot-count", "100")
			fill(from)
			from.Must("auth", "enable")
			from.Server.Kill()
			return from.Server.DataDir
		},
		"killed under writes": func(t *testing.T) string {
			from := sourceOf(t, kind, "--snapshot-count", "500")
			load(t, from, 1500)
			return from.Server.DataDir
		},
	}
}

// sameForBoth compares what this kind of server and etched find in the same directory.
func sameForBoth(t *testing.T, kind harness.Kind, data string) {
	t.Helper()
	var said [2][]string
	for round, server := range []harness.Kind{kind, harness.Etched} {
		mine := copied(t, data)
		served := harness.Start(t, server, "--data-dir", mine, "--bcrypt-cost", "4")
		said[round], _, _ = content(t, served)
		// Release 3.5 does not say that root may do everything, only does as if.
		said[round] = slices.DeleteFunc(said[round], func(line string) bool { return strings.HasPrefix(line, "role root ") })
		said[round] = append(said[round], history(t, served)...)
		served.Stop(t)
	}
	compare(t, said[0], said[1])
}

func TestADirectoryOfAnOlderEtcdIsTheSameForItAndForWhoTookItOver(t *testing.T) {
	eachOlder(t, func(t *testing.T, kind harness.Kind) {
		all := ends(kind)
		all["with a learner that never started"] = func(t *testing.T) string {
			from := sourceOf(t, kind)
			fill(from)
			from.Must("member", "add", "y", "--learner", "--peer-urls=http://127.0.0.1:1")
			from.Server.Kill()
			return from.Server.DataDir
		}
		for name, leave := range all {
			t.Run(name, func(t *testing.T) { sameForBoth(t, kind, leave(t)) })
		}
	})
}

func TestAClusterOfAnOlderEtcdBecomesOneOfEtchedAtOnce(t *testing.T) {
	eachOlder(t, func(t *testing.T, kind harness.Kind) {
		c := &three{T: t, Cluster: harness.StartCluster(t, []harness.Kind{kind, kind, kind})}
		first, second, third := c.Members[0], c.Members[1], c.Members[2]
		version := strings.TrimPrefix(string(kind), "etcd-") + ".0"
		harness.WithinSlowly(t, 20*time.Second, "the cluster's version is that of its members", func() bool {
			return harness.Rows(t, second)["cluster"]["clusterVersion"] == version
		})
		c.lead(1)
		from := caseOn(t, second)
		Seed(from)
		first.Stop(t)
		// The first one has to get it from the others, when all are etched's.
		from.Put("late", "1")
		before, _ := harness.State(t, second)
		second.Stop(t)
		third.Kill()
		for _, s := range c.Members {
			s.Kind = harness.Etched
		}
		harness.RestartAll(t, c.Members)
		c.storage("3.7.0")
		allSay := func(want []string) {
			t.Helper()
			for _, s := range c.Members {
				said, _ := harness.State(t, s)
				compare(t, want, said)
			}
		}
		allSay(before)
		caseOn(t, first).Put("after", "1")
		after, _ := harness.State(t, first)
		allSay(after)
	})
}

// editDatabase changes the database of a stopped etcd.
func editDatabase(t *testing.T, data string, edit func(tx *bolt.Tx) error) {
	t.Helper()
	database, err := bolt.Open(filepath.Join(data, "member", "snap", "db"), 0o600, nil)
	require.NoError(t, err)
	require.NoError(t, database.Update(edit))
	require.NoError(t, database.Close())
}

// withExtraMemberRow returns a directory whose database has its versions, and a member that the log does not have.
func withExtraMemberRow(t *testing.T, kind harness.Kind) string {
	t.Helper()
	from := sourceOf(t, kind)
	awaitClusterVersion(t, []*harness.Server{from.Server}, kind)
	settled(t, from)
	from.Put("a", "1")
	from.Server.Stop(t)
	editDatabase(t, from.Server.DataDir, func(tx *bolt.Tx) error {
		return tx.Bucket([]byte("members")).Put([]byte("abcdef"), []byte(`{"id":11259375,"peerURLs":["http://127.0.0.1:1"],"name":"x"}`))
	})
	return from.Server.DataDir
}

func TestADirectoryWhoseMembersAreKeptTwiceDifferentlyHasThoseThatItsEtcdReads(t *testing.T) {
	eachOlder(t, func(t *testing.T, kind harness.Kind) {
		data := withExtraMemberRow(t, kind)
		if kind == "etcd-3.5" {
			require.NotContains(t, etched(t, "--data-dir", copied(t, data)).Must("member", "list"), "abcdef")
		}
		checked(t, data, "etched can convert this directory")
	})
}

// etcd 3.6 can store its storage version four seconds after its cluster version.
func TestADirectoryOfEtcd36WithoutAStorageVersionIsNotTakenForOneOfEtcd35(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd36}, func(t *testing.T, kind harness.Kind) {
		data := withExtraMemberRow(t, kind)
		editDatabase(t, data, func(tx *bolt.Tx) error { return tx.Bucket([]byte("meta")).Delete([]byte("storageVersion")) })
		checked(t, data, "etched can convert this directory")
	})
}

// flips is how many bits are turned, one at a time, in each file.
var flips = harness.GateOrAll(15, 40)

//test:long
func TestADirectoryWithABitTurnedIsTakenOrRefusedInOneLine(t *testing.T) {
	t.Parallel()
	from := source(t)
	fill(from)
	from.Server.Kill()
	seed := harness.Seed(t)
	random := rand.New(rand.NewPCG(seed, 0))
	for _, pattern := range []string{"snap/db", "wal/*.wal"} {
		files, err := filepath.Glob(filepath.Join(from.Server.DataDir, "member", pattern))
		if err != nil || len(files) == 0 {
			t.Fatal(files, err)
		}
		sound, err := os.ReadFile(files[0])
		if err != nil {
			t.Fatal(err)
		}
		used := len(bytes.TrimRight(sound, "\x00"))
		file, err := os.OpenFile(files[0], os.O_WRONLY, 0)
		require.NoError(t, err)
		defer file.Close()
		set := func(at int, value byte) {
			_, err := file.WriteAt([]byte{value}, int64(at))
			require.NoError(t, err)
		}
		for range flips {
			at := random.IntN(used)
			set(at, sound[at]^(1<<random.IntN(8)))
			command := exec.Command(harness.Binary("etchedutl"), "migrate", "--check", "--data-dir", from.Server.DataDir)
			output, err := command.CombinedOutput()
			code, line := command.ProcessState.ExitCode(), string(output)
			fits := code == 0 && strings.Contains(line, "etched can convert this directory")
			refused := code == 1 && strings.HasPrefix(line, "Error: cannot convert") && strings.Count(line, "\n") == 1
			notEtcds := code == 1 && strings.HasSuffix(line, "is not an etcd database file\n")
			if !fits && !refused && !notEtcds {
				t.Fatalf("seed %d, byte %d of %s: %v\n%s", seed, at, files[0], err, output)
			}
			set(at, sound[at])
		}
	}
	checked(t, from.Server.DataDir, "etched can convert this directory")
}

func TestATakeOverThatWasKilledIsDoneByTheNextStart(t *testing.T) {
	t.Parallel()
	if harness.Binary("etched") == harness.Binary("etcd") {
		return // on two oracles there is nothing to take over
	}
	from := source(t)
	value := strings.Repeat("x", 10_000)
	for batch := range 20 {
		puts := &pb.TxnRequest{}
		for i := range 50 {
			put := &pb.PutRequest{Key: fmt.Append(nil, "key", 50*batch+i), Value: []byte(value)}
			puts.Success = append(puts.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		harness.Call(from.Case, from.KV.Txn, puts)
	}
	from.Server.Stop(t)
	data := from.Server.DataDir
	snap := filepath.Join(data, "member", "snap")
	kills := 0
	for range 5 {
		server := harness.Background(t, etchedOn(data))
		harness.Eventually(t, "a take-over begins", func() bool {
			_, err := os.Stat(filepath.Join(snap, "db.takeover"))
			_, done := os.Stat(filepath.Join(snap, "db.etcd-3.7"))
			return err == nil || done == nil
		})
		server.Kill()
		if _, err := os.Stat(filepath.Join(snap, "db.takeover")); err == nil {
			kills++
		}
	}
	t.Logf("%d of 5 kills came before the end", kills)
	served := harness.Start(t, harness.Etched, "--data-dir", data)
	answer, err := pb.NewKVClient(served.Dial(t)).Range(t.Context(), &pb.RangeRequest{Key: []byte("key"), RangeEnd: []byte("kez"), CountOnly: true})
	if err != nil || answer.Count != 1000 {
		t.Error(answer, err)
	}
	if _, err := os.Stat(filepath.Join(snap, "db.takeover")); err == nil {
		t.Error("what the killed ones left is there still")
	}
}

// readOnly gives a copy of a directory that the user who looks at it may read and not write, and the tool for that user.
func readOnly(t *testing.T, data string) (string, func(arguments ...string) *exec.Cmd) {
	t.Helper()
	mine, tool := copied(t, data), filepath.Join(t.TempDir(), "etchedutl")
	for _, line := range [][]string{{"cp", harness.Binary("etchedutl"), tool}, {"chmod", "-R", "a-w,a+rX", mine},
		{"chmod", "a+rx", filepath.Dir(filepath.Dir(mine)), filepath.Dir(mine), filepath.Dir(tool)}} {
		harness.RunProgram(t, line[0], line[1:]...)
	}
	t.Cleanup(func() { _ = exec.Command("chmod", "-R", "u+w", mine).Run() })
	return mine, func(arguments ...string) *exec.Cmd {
		if os.Getuid() == 0 {
			// Nothing is forbidden to root.
			arguments = append([]string{"--reuid=65534", "--regid=65534", "--clear-groups", tool}, arguments...)
			return exec.Command("setpriv", arguments...)
		}
		return exec.Command(tool, arguments...)
	}
}

func TestADirectoryIsLookedAtByWhoMayOnlyReadIt(t *testing.T) {
	t.Parallel()
	from := source(t)
	fill(from)
	from.Server.Kill()
	data, tool := readOnly(t, from.Server.DataDir)
	output, err := tool("migrate", "--check", "--data-dir", data).CombinedOutput()
	if err != nil || !strings.Contains(string(output), "etched can convert this directory") {
		t.Errorf("%v\n%s", err, output)
	}
	// A user who can only read the files must still not open them while an etcd runs.
	database, err := bolt.Open(filepath.Join(data, "member", "snap", "db"), 0o600, nil)
	if os.Getuid() == 0 {
		if err != nil {
			t.Fatal(err)
		}
		defer database.Close()
		output, err = tool("migrate", "--check", "--data-dir", data).CombinedOutput()
		if err == nil || !strings.Contains(string(output), "in use by another process") {
			t.Errorf("beside who writes: %v\n%s", err, output)
		}
	}
}
