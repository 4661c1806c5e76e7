package ctl

import (
	"encoding/pem"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// On an imperfect store, each command succeeds, or fails with the cause and has lost nothing.

// triesEachOperation makes the tests long. Without it, they try one operation of each kind.
var triesEachOperation = os.Getenv("BACKUP_EACH_OPERATION") != ""

var pruneAll = []string{"prune", "--keep-hourly", "0", "--keep-daily", "0"}

// twoBases is a server, and its backup with changes after each of two bases.
func twoBases(t *testing.T) (*Case, backups) {
	t.Helper()
	t.Parallel()
	harness.NeedsEtched(t)
	src, b := sourceOf(t, harness.Etched), inFolder(t)
	for range 2 {
		running := b.started(t, src.Server.URL())
		b.reaches(t, src)
		stop(t, running)
	}
	return src, b
}

// try runs a command, behind the program in `wrapper` if there is one.
func (b backups) try(t *testing.T, args []string, wrapper ...string) (string, error) {
	command := b.command(slices.Concat(args, []string{"--from", b.place})...)
	if len(wrapper) > 0 {
		command.Path, command.Args = wrapper[0], append(wrapper, command.Args...)
	}
	command.Dir = t.TempDir()
	output, err := command.CombinedOutput()
	return string(output), err
}

type serveRequest = func() *httptest.ResponseRecorder

func refuseRequest(w http.ResponseWriter, code int) {
	http.Error(w, "<Error><Message>Injected fault</Message></Error>", code)
}

func sendHalf(w http.ResponseWriter, response *httptest.ResponseRecorder) {
	sendResponse(w, response.Code, response.Body.Len(), response.Body.Bytes()[:response.Body.Len()/2])
}

type namedFault struct {
	name string
	// operation is the only one that can have this fault, unless it is empty.
	operation string
	// cause is a pattern for the error of a command. Without it, the command must succeed.
	cause string
	fault storeFault
}

var storeFaults = []namedFault{
	{"busy", "", "", func(w http.ResponseWriter, _ *http.Request, _ serveRequest) {
		refuseRequest(w, http.StatusServiceUnavailable)
	}},
	{"denied", "", "Injected fault", func(w http.ResponseWriter, _ *http.Request, _ serveRequest) {
		refuseRequest(w, http.StatusForbidden)
	}},
	{"executed but denied", "PUT", "Injected fault", func(w http.ResponseWriter, _ *http.Request, serve serveRequest) {
		serve()
		refuseRequest(w, http.StatusForbidden)
	}},
	{"closed", "", "", func(_ http.ResponseWriter, _ *http.Request, serve serveRequest) {
		serve()
		panic(http.ErrAbortHandler)
	}},
	{"cut", "", "", func(w http.ResponseWriter, _ *http.Request, serve serveRequest) { sendHalf(w, serve()) }},
	{"shorter object", "GET", "is damaged", func(w http.ResponseWriter, _ *http.Request, serve serveRequest) {
		response := serve()
		response.Body.Truncate(response.Body.Len() / 2)
		sendResponse(w, response.Code, response.Body.Len(), response.Body.Bytes())
	}},
	{"no listing", "LIST", "", func(w http.ResponseWriter, _ *http.Request, _ serveRequest) { refuseRequest(w, http.StatusOK) }},
	{"empty listing", "LIST", "there is no backup", func(w http.ResponseWriter, _ *http.Request, _ serveRequest) {
		_, _ = io.WriteString(w, "<ListBucketResult/>")
	}},
}

var storeStalls = []namedFault{
	{"stalled", "", "", func(_ http.ResponseWriter, request *http.Request, _ serveRequest) { <-request.Context().Done() }},
	{"stalled body", "LIST", "", func(w http.ResponseWriter, request *http.Request, serve serveRequest) {
		sendHalf(w, serve())
		<-request.Context().Done()
	}},
}

// withEachFault runs the body for the operations and their faults, each time with a new copy of the backup.
func withEachFault(t *testing.T, b backups, operations []string, body func(*testing.T, *faultyBucket, backups, string)) {
	faults, env := storeFaults, []string{}
	if triesEachOperation {
		faults, env = slices.Concat(faults, storeStalls), []string{"AWS_TIMEOUT=1s"}
	}
	for i, operation := range operations {
		for _, fault := range faults {
			isChosen := triesEachOperation || !slices.Contains(operations[i+1:], operation)
			if isChosen && (fault.operation == "" || fault.operation == operation) {
				t.Run(fmt.Sprint(i, " ", operation, " ", fault.name), func(t *testing.T) {
					bucket := newBucket(t, b)
					bucket.faultAt, bucket.fault = i, fault.fault
					body(t, bucket, bucket.serve(t, env...), fault.cause)
				})
			}
		}
	}
}

func TestBackupCommandSurvivesOrReportsObjectStoreFault(t *testing.T) {
	_, b := twoBases(t)
	commands := [][]string{pruneAll, {"restore", "--snapshot-file", "file"}}
	if triesEachOperation {
		commands = append(commands, []string{"prune"}, []string{"verify", "--all"}, []string{"status", "--max-behind", "24h"},
			[]string{"list"}, []string{"history", "last"}, []string{"diff", "2"})
	}
	for _, args := range commands {
		t.Run(args[0], func(t *testing.T) {
			t.Parallel()
			healthy := newBucket(t, b)
			before := healthy.names()
			expected, err := healthy.serve(t).try(t, args)
			require.NoError(t, err, expected)
			kept := slices.DeleteFunc(healthy.names(), func(name string) bool { return !slices.Contains(before, name) })
			withEachFault(t, b, healthy.operations(), func(t *testing.T, bucket *faultyBucket, remote backups, cause string) {
				output, err := remote.try(t, args)
				switch {
				case err != nil:
					require.NotEmpty(t, cause, output)
					require.Regexp(t, cause, output)
				case args[0] == "history" && strings.Contains(output, "another base was used"):
					// A later base has the changes without their times.
					require.Equal(t, "is damaged", cause, output)
				case args[0] != "status" && (args[0] != "prune" || cause == ""):
					require.Subset(t, strings.Split(output, "\n"), strings.Split(expected, "\n"))
				}
				require.Subset(t, bucket.names(), kept)
				if args[0] == "prune" && cause != "" {
					remote.must(t, "verify", "--all")
				}
			})
		})
	}
}

//test:long
func TestBackupRunSurvivesOrReportsObjectStoreFault(t *testing.T) {
	if !triesEachOperation {
		t.Skip("[needs $BACKUP_EACH_OPERATION]")
	}
	src, b := twoBases(t)
	revision := src.Put("later", "1").Header.Revision
	healthy := newBucket(t, b)
	stop(t, healthy.serve(t).started(t, src.Server.URL()))
	// The requests of its tasks have no fixed order, so a fault must fit each operation.
	operations := slices.Repeat([]string{"PUT"}, len(healthy.operations()))
	withEachFault(t, b, operations, func(t *testing.T, bucket *faultyBucket, remote backups, cause string) {
		t.Parallel()
		running, hasExited := remote.run(t, src.Server.URL()), false
		harness.Within(t, patience, "a base or an exit", func() bool {
			select {
			case <-running.done:
				hasExited = true
			default:
			}
			return hasExited || strings.Contains(running.stderr.String(), "stored a base")
		})
		_ = running.command.Process.Signal(os.Interrupt)
		<-running.done
		bucket.Lock()
		bucket.faultAt = -1
		bucket.Unlock()
		if !running.command.ProcessState.Success() {
			require.NotEmpty(t, cause, running.stderr.String())
			require.Regexp(t, cause, running.stderr.String())
		}
		if output := remote.must(t, "verify", "--all"); !hasExited {
			require.Contains(t, output, fmt.Sprintf("revision %d can be restored;", revision))
		}
	})
}

// The stall is longer than the 10 s after which a store that is down is reported.
func TestBackupRetriesStalledObjectStoreRequest(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	bucket := newBucket(t, releasedBackup(t))
	bucket.fault = storeStalls[0].fault
	bucket.serve(t, "AWS_TIMEOUT=11s").must(t, "verify")
}

func TestBackupPruneLosesNothingOnFailedSyscall(t *testing.T) {
	strace, err := exec.LookPath("strace")
	if err != nil {
		t.Skip("[needs strace]")
	}
	_, b := twoBases(t)
	paths, calls := b.objects(t, "bases/*"), []string{"statx"}
	if triesEachOperation {
		paths = slices.Concat([]string{b.place}, b.objects(t, ""), b.objects(t, "*"), b.objects(t, "*/*"), b.objects(t, "*/*/*"))
		calls = append(calls, "openat", "read,getdents64", "?unlink,unlinkat,fsync")
	}
	prunable := b.must(t, "prune", append(pruneAll[1:], "--dry-run")...)
	kept := slices.DeleteFunc(newBucket(t, b).names(), func(name string) bool { return strings.Contains(prunable, name[len(bucketPrefix):]) })
	for _, path := range paths {
		for _, call := range calls {
			copied := b.copied(t)
			for _, file := range copied.objectFiles(t) {
				require.NoError(t, os.Chtimes(file, time.Time{}, time.Now().AddDate(0, 0, -2)))
			}
			output, err := copied.try(t, pruneAll, strace, "-f", "-o", os.DevNull, "-P", copied.place+path[len(b.place):], "-e", "inject="+call+":error=EIO")
			if err != nil || !triesEachOperation {
				require.Contains(t, output, "os error 5", "%s of %s", call, path)
			}
			require.Subset(t, newBucket(t, copied).names(), kept, "%s of %s", call, path)
		}
	}
}

func TestBackupPaginatesListingsOrReportsError(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	b := backups{place: filepath.Join("testdata", "backup-notes")}.copied(t)
	// A second timeline gives the top a second page.
	require.NoError(t, os.CopyFS(b.place, os.DirFS(releasedBackup(t).place)))
	for _, tc := range []struct{ parameter, next, refusal string }{
		{"continuation-token", "<NextContinuationToken>LAST</NextContinuationToken>", ""},
		{"marker", "<NextMarker>LAST</NextMarker>", ""},
		{"marker", "", ""},
		{"marker", "<NextContinuationToken/>", ""},
		{"other", "", "the same page"},
		{"other", "<NextContinuationToken>LAST</NextContinuationToken>", "the same page"},
	} {
		bucket := newBucket(t, b)
		bucket.pageParameter, bucket.nextPage = tc.parameter, func(last string) string { return strings.ReplaceAll(tc.next, "LAST", last) }
		if tc.refusal == "" {
			require.Equal(t, b.must(t, "list"), bucket.serve(t).must(t, "list"), tc)
		} else {
			bucket.serve(t).refuses(t, tc.refusal, "list")
		}
	}
}

func TestBackupTrustsSelfSignedStoreCertOnlyIfConfigured(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	bucket := newBucket(t, releasedBackup(t))
	store := httptest.NewUnstartedServer(bucket)
	store.Config.ErrorLog = log.New(io.Discard, "", 0)
	store.StartTLS()
	t.Cleanup(store.Close)
	require.True(t, store.Certificate().IsCA)
	bundle := filepath.Join(t.TempDir(), "bundle.pem")
	require.NoError(t, os.WriteFile(bundle, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: store.Certificate().Raw}), 0o600))
	refused := map[string]*copying{}
	for cause, b := range map[string]backups{
		"the system has no CA certificates": bucketAt(store.URL),
		"invalid peer certificate":          bucketAt(store.URL, "AWS_CA_BUNDLE="+harness.NewAuthority(t).File),
		"not valid for name":                bucketAt(strings.Replace(store.URL, "127.0.0.1", "localhost", 1), "AWS_CA_BUNDLE="+bundle, "NO_PROXY=localhost"),
	} {
		refused[cause] = follow(t, b.command("list", "--from", b.place))
	}
	for cause, command := range refused {
		command.saysInTheEnd(cause, 1)
	}
	require.Empty(t, bucket.operations())
	for _, variable := range []string{"AWS_CA_BUNDLE=", "SSL_CERT_FILE="} {
		bucketAt(store.URL, variable+bundle).must(t, "list")
	}

	// The client for the bundle has the same timeouts as the default client.
	for _, timeout := range []string{"AWS_TIMEOUT=500ms 1s", "AWS_READ_TIMEOUT=500ms 1s"} {
		bucket.Lock()
		bucket.faultAt = len(bucket.requests)
		bucket.fault = func(_ http.ResponseWriter, request *http.Request, _ serveRequest) {
			select {
			case <-request.Context().Done():
			case <-time.After(20 * time.Second):
				t.Errorf("%s had no effect", timeout)
			}
		}
		bucket.Unlock()
		bucketAt(store.URL, "AWS_CA_BUNDLE="+bundle, timeout).must(t, "list")
	}
}

func TestBackupVerifySurvivesConcurrentPruneAndCompaction(t *testing.T) {
	src, b := twoBases(t)
	args := []string{"verify", "--all", "--endpoints", src.Server.URL()}
	healthy := newBucket(t, b)
	healthy.serve(t).must(t, args[0], args[1:]...)
	operations := healthy.operations()
	bucket := newBucket(t, b)
	for i := range operations {
		// The first pause is within the listing, and the second one after it.
		if !triesEachOperation && i != slices.Index(operations, "GET")-1 && i != len(operations)/3 {
			continue
		}
		paused, resumed := make(chan struct{}), make(chan struct{})
		bucket = &faultyBucket{objects: bucket.objects, faultAt: i, fault: func(w http.ResponseWriter, request *http.Request, serve serveRequest) {
			close(paused)
			select {
			case <-resumed:
			case <-request.Context().Done():
			}
			response := serve()
			sendResponse(w, response.Code, response.Body.Len(), response.Body.Bytes())
		}}
		remote := bucket.serve(t, "AWS_TIMEOUT=10m")
		verifying := follow(t, remote.command(append(args, "--from", remote.place)...))
		select {
		case <-paused:
			for round := range 2 {
				running := remote.started(t, src.Server.URL())
				compactPhysically(src, remote.reaches(t, src))
				remote.reaches(t, src)
				stop(t, running)
				if round == 0 {
					remote.must(t, pruneAll[0], pruneAll[1:]...)
				}
			}
			close(resumed)
		case <-verifying.done:
			require.True(t, triesEachOperation, verifying.stderr.String())
		}
		<-verifying.done
		require.Contains(t, verifying.stdout.String(), "the cluster has the same hash", "at %d: %s", i, verifying.stderr.String())
	}
}

func TestPrefixRestoreRestoresLeasedKeysWithAnyValue(t *testing.T) {
	onEach(t, func(t *testing.T, src *Case) {
		b, lease := inFolder(t), src.Grant(0xa1, 600)
		for key, value := range map[string]string{"/services/web/one:80": "", "/services/id": strings.Repeat("\xfe", 16), "/job/a1": "", "/locks/a": ""} {
			_, err := src.KV.Put(t.Context(), &pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease})
			require.NoError(t, err)
		}
		stop(t, b.started(t, src.Server.URL()))
		deleted, err := src.KV.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("/"), RangeEnd: []byte("0")})
		require.NoError(t, err)
		b.must(t, "restore", "--revision", fmt.Sprint(deleted.Header.Revision-1), "--endpoints", src.Server.URL(), "--apply", "--prefix", "/")
		response, err := src.KV.Range(t.Context(), &pb.RangeRequest{Key: []byte("/"), RangeEnd: []byte("0")})
		require.NoError(t, err)
		leases := map[string]int64{}
		for _, kv := range response.Kvs {
			leases[string(kv.Key)] = kv.Lease
		}
		require.Equal(t, map[string]int64{"/services/web/one:80": lease, "/services/id": lease}, leases)
	})
}
