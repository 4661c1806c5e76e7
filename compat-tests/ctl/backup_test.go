package ctl

import (
	"encoding/json"
	"fmt"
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
	"sigs.k8s.io/yaml"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// A backup follows a live server, real etcd or etched. What it restores has to have the server's hash.

// patience is how long a test waits for writes and for their backup: a busy disk takes seconds for each of them.
const patience = time.Minute

// backups is a place, and what an object store there needs in the environment.
type backups struct {
	place string
	env   []string
	// only is the timeline whose status counts, if there are several.
	only string
}

func inFolder(t *testing.T) backups {
	return backups{place: filepath.Join(t.TempDir(), "backup")}
}

func (b backups) command(args ...string) *exec.Cmd {
	command := exec.Command(harness.Binary("etchedutl"), append([]string{"backup"}, args...)...)
	command.Env = append(os.Environ(), b.env...)
	return process.Tied(command)
}

// run starts `backup run`.
func (b backups) run(t *testing.T, endpoint string, more ...string) *copying {
	t.Helper()
	return follow(t, b.command(append([]string{"run", "--endpoints", endpoint, "--to", b.place}, more...)...))
}

// follow starts a command that runs until the test ends.
func follow(t *testing.T, command *exec.Cmd) *copying {
	t.Helper()
	c := &copying{t: t, command: command, done: make(chan struct{})}
	c.command.Stdout, c.command.Stderr = &c.stdout, &c.stderr
	require.NoError(t, c.command.Start())
	go func() {
		_ = c.command.Wait()
		close(c.done)
	}()
	t.Cleanup(func() { _ = c.command.Process.Kill(); <-c.done })
	return c
}

// must runs a command that reads the backup, and returns its output.
func (b backups) must(t *testing.T, name string, more ...string) string {
	t.Helper()
	return harness.MustRun(t, b.command(append([]string{name, "--from", b.place}, more...)...))
}

// reaches waits until everything up to the server's present revision is stored.
func (b backups) reaches(t *testing.T, from *Case) int64 {
	t.Helper()
	revision := from.Put("last", "1").Header.Revision
	b.stores(t, revision)
	return revision
}

// stores waits until a revision is in the backup.
func (b backups) stores(t *testing.T, revision int64) {
	t.Helper()
	harness.WithinSlowly(t, patience, fmt.Sprintf("revision %d in the backup", revision), func() bool {
		var status struct{ Revision int64 }
		said, err := b.command("status", "--from", b.place, "--timeline", b.only, "-w", "json").Output()
		return err == nil && json.Unmarshal(said, &status) == nil && status.Revision >= revision
	})
}

// restores is how many random revisions are compared with the server. BACKUP_REVISIONS makes the tests longer.
func restores(t *testing.T) int {
	t.Helper()
	text := os.Getenv("BACKUP_REVISIONS")
	if text == "" {
		return 2
	}
	count, err := strconv.Atoi(text)
	require.NoError(t, err)
	return count
}

// matches compares the last revision and some random ones with the server.
func (b backups) matches(t *testing.T, from *Case, oldest int64) {
	t.Helper()
	last := b.reaches(t, from)
	revisions := []int64{last}
	for range restores(t) {
		revisions = append(revisions, oldest+rand.Int64N(last-oldest))
	}
	for _, revision := range revisions {
		said := b.must(t, "verify", "--endpoints", from.Server.URL(), "--revision", strconv.FormatInt(revision, 10))
		require.Contains(t, said, "the cluster has the same hash")
	}
}

func stop(t *testing.T, running *copying) {
	t.Helper()
	running.signal(syscall.SIGTERM)
	running.wait()
	if !running.command.ProcessState.Success() {
		t.Errorf("%v: %s", running.command.ProcessState, running.stderr.String())
	}
}

func onEach(t *testing.T, body func(t *testing.T, from *Case), more ...harness.Kind) {
	kinds := append([]harness.Kind{harness.Etcd, harness.Etched}, more...)
	harness.EachKind(t, kinds, func(t *testing.T, kind harness.Kind) { body(t, sourceOf(t, kind)) })
}

// advance waits for this many more revisions.
func advance(from *Case, more int64) {
	from.Helper()
	now := func() (revision int64) {
		// After a restart of the server, the first request may still use the old connection.
		harness.Within(from, patience, "an answer", func() bool {
			answer, err := from.KV.Range(from.T.Context(), &pb.RangeRequest{Key: []byte("x")})
			revision = answer.GetHeader().GetRevision()
			return err == nil
		})
		return revision
	}
	first := now()
	harness.Within(from, patience, "writes", func() bool { return now() >= first+more })
}

func TestABackupMissesNoRevisionThoughItAndItsServerAreKilled(t *testing.T) {
	onEach(t, func(t *testing.T, from *Case) {
		b, load := inFolder(t), 40+2*int64(restores(t))
		running := b.run(t, from.Server.URL())
		running.says("stored a base", 1)
		end := writers(from)
		for range 2 {
			advance(from, load)
			running.signal(syscall.SIGKILL)
			running.wait()
			advance(from, 10)
			running = b.run(t, from.Server.URL())
		}
		advance(from, load)
		from.Server.Kill()
		end()
		running.says("the cluster is not responding", 1)
		from.Server.Restart(t)
		advance(from, 0) // The writers give up at the first error.
		end = writers(from)
		advance(from, load)
		end()
		b.matches(t, from, 1)
		timelines := b.timelines(t)
		if len(timelines) != 1 || len(timelines[0].Ranges) != 1 || timelines[0].Ranges[0].FirstRevision != 1 {
			t.Errorf("there is a gap: %+v", timelines)
		}
		stop(t, running)
	}, olderSources...)
}

func TestABackupThatACompactionOvertakesReportsTheGapAndBeginsWithANewBase(t *testing.T) {
	onEach(t, func(t *testing.T, from *Case) {
		b := inFolder(t)
		running := b.run(t, from.Server.URL())
		running.says("stored a base", 1)
		b.reaches(t, from)
		stop(t, running)
		var compacted int64
		for number := range 20 {
			compacted = from.Put("unseen", strconv.Itoa(number)).Header.Revision
		}
		_, err := from.KV.Compact(t.Context(), &pb.CompactionRequest{Revision: compacted, Physical: true})
		require.NoError(t, err)
		metrics := harness.FreePort(t)
		running = b.run(t, from.Server.URL(), "--metrics-addr", metrics)
		running.says(fmt.Sprintf("revisions 3 to %d are missing", compacted-1), 1)
		running.says("stored a base", 1)
		require.Equal(t, 1.0, backupMetric(t, metrics, "gaps_total"))
		for number := range 5 {
			from.Put("seen", strconv.Itoa(number))
		}
		b.matches(t, from, compacted+1)
		require.Contains(t, b.must(t, "list"), fmt.Sprintf("revisions 3 to %d are missing", compacted-1))
		stop(t, running)
	})
}

func TestABackupInAnObjectStoreSurvivesItsFaults(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	store := startSeaweed(t)
	from := sourceOf(t, harness.Etched)
	b := backups{place: "s3://backups/one", env: store.env("secret")}
	running := b.run(t, from.Server.URL())
	// A new SeaweedFS needs some time before it stores anything.
	harness.Within(t, patience, "a base", func() bool { return strings.Contains(running.stderr.String(), "stored a base") })
	end := writers(from)
	advance(from, 40)
	// A slow store delays pieces, and a killed one loses none.
	store.signal(syscall.SIGSTOP)
	advance(from, 40)
	store.signal(syscall.SIGCONT)
	store.kill()
	advance(from, 40)
	store.start()
	end()
	b.reaches(t, from)
	// A full one refuses pieces, and gets them later.
	failures := strings.Count(running.stderr.String(), "; trying again")
	store.setQuota("1")
	putMegabytes(from, 2)
	harness.WithinSlowly(t, patience, "a refused piece", func() bool {
		store.shell("s3.bucket.quota.enforce -apply")
		from.Put("full", "1")
		return strings.Count(running.stderr.String(), "; trying again") > failures
	})
	store.setQuota("1000")
	b.matches(t, from, 1)
	stop(t, running)
	wrong := backups{place: b.place, env: store.env("wrong")}
	data := filepath.Join(t.TempDir(), "data")
	for _, words := range [][]string{{"restore", "--from", b.place, "--data-dir", data}, {"run", "--to", b.place, "--endpoints", from.Server.URL()}} {
		said, err := wrong.command(words...).CombinedOutput()
		if err == nil || strings.Count(string(said), "\n") != 1 || !strings.HasPrefix(string(said), "Error: cannot use s3://backups/one: ") {
			t.Errorf("%s with wrong credentials: %v: %s", words[0], err, said)
		}
	}
	require.NoDirExists(t, data)
}

func TestABackupHasNoFileThatOthersCanRead(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, b := sourceOf(t, harness.Etched), inFolder(t)
	metrics := harness.FreePort(t)
	running := b.run(t, from.Server.URL(), "--metrics-addr", "http://"+metrics)
	running.says("stored a base", 1)
	b.reaches(t, from)
	require.NoError(t, filepath.WalkDir(b.place, func(path string, entry os.DirEntry, err error) error {
		require.NoError(t, err)
		info, err := entry.Info()
		require.NoError(t, err)
		if info.Mode().Perm()&0o077 != 0 {
			t.Errorf("%s: %v", path, info.Mode())
		}
		return nil
	}))
	// Nobody writes, and the backup has to know that.
	until := backupMetric(t, metrics, "stored_until_seconds")
	harness.Eventually(t, "the backup knows of no later changes", func() bool {
		return backupMetric(t, metrics, "stored_until_seconds") > until+2 && backupMetric(t, metrics, "behind_seconds") < 5
	})
	stop(t, running)
	b.refuses(t, "s behind: it ends at ", "status", "--max-behind", "1ms")
}

func backupMetric(t *testing.T, address, name string) float64 {
	t.Helper()
	return harness.Sample(t, get(t, "http://"+address+"/metrics"), "etched_backup_"+name)
}

// serviceCommands are the command lines of the backup's objects for Kubernetes.
func serviceCommands(t *testing.T) (deployment, job []string) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("..", "..", "packaging", "backup", "kubernetes.yaml"))
	require.NoError(t, err)
	type pod struct {
		Spec struct{ Containers []struct{ Command []string } }
	}
	type object struct {
		Spec struct {
			Template    pod
			JobTemplate struct{ Spec struct{ Template pod } }
		}
	}
	var objects [2]object
	for i, document := range strings.Split(string(text), "\n---\n") {
		require.NoError(t, yaml.Unmarshal([]byte(document), &objects[i]))
	}
	return objects[0].Spec.Template.Spec.Containers[0].Command,
		objects[1].Spec.JobTemplate.Spec.Template.Spec.Containers[0].Command
}

func TestABackupRunsWithTheCommandsOfItsServices(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, b := sourceOf(t, harness.Etched), inFolder(t)
	b.env = []string{"ETCDCTL_ENDPOINTS=" + from.Server.URL()}
	deployment, job := serviceCommands(t)
	command := func(words []string) *exec.Cmd {
		places := strings.NewReplacer("s3://bucket/prefix", b.place, "http://etched:2379", from.Server.URL(),
			"http://0.0.0.0:2390", "http://"+harness.FreePort(t))
		line := places.Replace(strings.Join(words[2:], " "))
		require.Equal(t, []string{"etchedutl", "backup"}, words[:2])
		require.NotContains(t, line, "://bucket")
		return b.command(strings.Fields(line)...)
	}
	unit := backupUnitCommand(t, "BACKUP_PLACE="+b.place, "BACKUP_METRICS_ADDR=http://"+harness.FreePort(t), b.env[0])
	for _, service := range []*exec.Cmd{unit, command(deployment)} {
		running := follow(t, service)
		running.says("backing up cluster", 1)
		b.reaches(t, from)
		stop(t, running)
	}
	said, err := command(job).CombinedOutput()
	require.NoError(t, err, string(said))
	require.Contains(t, string(said), "can be restored")
}
