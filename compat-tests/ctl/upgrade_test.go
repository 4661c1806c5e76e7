package ctl

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// written lists data directories of each release of etched and of each format of its store. In each, the last write is only in
// the log, because the server was killed. A new release adds a directory, and the old ones stay as they are: today's server must
// open them. All have the same history. Since format 2, it has a long value that is stored compressed.
// Since format 3, it has another one that is larger than a page.
var written = []struct {
	file string
	// What HashKV said at a revision.
	revision int64
	hash     uint32
}{
	{"etched-0.1.tar.gz", 8, 1507828204},
	{"etched-0.1-format-2.tar.gz", 8, 1957767642},
	{"etched-format-3.tar.gz", 8, 2560683661},
	// Its index was saved before a compaction and two more writes, by a build that saves it for any store.
	{"etched-saved-index.tar.gz", 8, 1981708723},
	// Converted from format 3. It also has a deleted value that spans three blocks, and dead records from a compaction.
	{"etched-format-4.tar.gz", 8, 1981708723},
}

func TestDirectoriesOfEarlierReleasesOpenInThisOne(t *testing.T) {
	t.Parallel()
	if harness.Binary("etched") == harness.Binary("etcd") {
		return // etcd has releases of its own
	}
	there, err := filepath.Glob(filepath.Join("testdata", "etched-*.tar.gz"))
	if err != nil || len(there) != len(written) {
		t.Errorf("%d archives are listed, there are %v (%v)", len(written), there, err)
	}
	for _, release := range written {
		t.Run(release.file, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			harness.RunProgram(t, "tar", "-xzf", filepath.Join("testdata", release.file), "-C", dir)
			served := harness.Start(t, harness.Etched, "--data-dir", filepath.Join(dir, "fix"))
			require.Equal(t, strings.Contains(release.file, "index"), len(served.Lines("read the saved key index")) > 0)
			conn := served.Dial(t)
			hash, err := pb.NewMaintenanceClient(conn).HashKV(t.Context(), &pb.HashKVRequest{Revision: release.revision})
			if err != nil || hash.Hash != release.hash {
				t.Errorf("hash at %d: %v, %v", release.revision, hash, err)
			}
			answer, err := pb.NewKVClient(conn).Range(t.Context(), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
			require.NoError(t, err)
			var keys []string
			var leased [][]byte
			for _, key := range answer.Kvs {
				if key.Lease != 0 {
					leased = append(leased, key.Key)
				}
				keys = append(keys, fmt.Sprintf("%s=%s", key.Key, key.Value))
			}
			if found := strings.Join(keys, " "); found != "a=3 c=4 d=5 e=6 f=7" {
				t.Errorf("keys: %s", found)
			}
			leases, err := pb.NewLeaseClient(conn).LeaseLeases(t.Context(), &pb.LeaseLeasesRequest{})
			if err != nil || len(leases.Leases) != 1 {
				t.Fatalf("leases: %v, %v", leases, err)
			}
			lease, err := pb.NewLeaseClient(conn).LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: leases.Leases[0].ID, Keys: true})
			require.NoError(t, err)
			require.NotEmpty(t, leased)
			require.Equal(t, leased, lease.Keys)
			users, err := pb.NewAuthClient(conn).UserList(t.Context(), &pb.AuthUserListRequest{})
			if err != nil || strings.Join(users.Users, " ") != "alice root" {
				t.Errorf("users: %v, %v", users, err)
			}
			role, err := pb.NewAuthClient(conn).RoleGet(t.Context(), &pb.AuthRoleGetRequest{Role: "reader"})
			if err != nil || len(role.Perm) != 1 {
				t.Errorf("role: %v, %v", role, err)
			}
			if _, err := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("now"), Value: []byte("1")}); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestAChangeOfTheStoresFormatIsReportedOnce(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	const words = "a newer format, which an older etched refuses"
	for name, reports := range map[string]func(data string) int{
		"start": func(data string) int {
			served := harness.Start(t, harness.Etched, "--data-dir", data)
			served.Stop(t)
			return strings.Count(served.Log(), words)
		},
		"defrag": func(data string) int {
			_, said, code := execute(t, "etchedutl", "defrag", "--data-dir", data)
			require.Zero(t, code, said)
			return strings.Count(said, words)
		},
	} {
		dir := t.TempDir()
		require.NoError(t, exec.Command("tar", "-xzf", filepath.Join("testdata", "etched-0.1-format-2.tar.gz"), "-C", dir).Run())
		require.Equal(t, 1, reports(filepath.Join(dir, "fix")), name)
		require.Zero(t, reports(filepath.Join(dir, "fix")), name)
	}
}

func TestMigrateCheckReportsWhatTheConversionOfAnOlderFormatNeeds(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	dir := t.TempDir()
	harness.RunProgram(t, "tar", "-xzf", filepath.Join("testdata", "etched-format-3.tar.gz"), "-C", dir)
	data := filepath.Join(dir, "fix")
	check := func(flags ...string) string {
		printed, said, code := execute(t, "etchedutl", append([]string{"migrate", "--check", "--data-dir", data}, flags...)...)
		require.Zero(t, code, said)
		return printed
	}
	require.Regexp(t, `store format 3, which the next start converts\n.* about 0.1 s and needs \d+ MB`, check())
	var report struct{ StoreFormat, NeededBytes, FreeBytes int64 }
	require.NoError(t, json.Unmarshal([]byte(check("-w", "json")), &report))
	require.True(t, report.StoreFormat == 3 && 0 < report.NeededBytes && report.NeededBytes < report.FreeBytes, "%+v", report)

	require.Contains(t, check(), "were not checked: add --settings")
	settings := filepath.Join(dir, "etched.env")
	require.NoError(t, os.WriteFile(settings, []byte("ETCD_ROOT_PASSWORD=secret\nETCD_DATA_DIR=/elsewhere\n"), 0o600))
	for _, format := range []string{"simple", "json"} {
		printed := check("--settings", settings, "-w", format)
		require.Contains(t, printed, "a root password is set")
		require.Contains(t, printed, "the settings specify /elsewhere")
	}

	served := harness.Start(t, harness.Etched, "--data-dir", data)
	require.NotEmpty(t, served.Lines("converting the database"))
	require.Contains(t, check(), "no conversion is needed")
}
