package api

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// etcd serves 105 clients under this limit.
func TestLowOpenFileLimitStillServesManyClients(t *testing.T) {
	t.Parallel()
	withFileLimit := func(program string) []string { return []string{"prlimit", "--nofile=256:256", program} }
	server := StartBy(t, Etched, Way{Through: withFileLimit})
	for number := range 105 {
		// Each transport keeps its connection open.
		client := &http.Client{Transport: &http.Transport{}, Timeout: Deadline}
		defer client.CloseIdleConnections()
		response, err := client.Get(server.URL() + "/version")
		require.NoError(t, err, "client %d", number)
		_, err = io.Copy(io.Discard, response.Body)
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
	}
	_, err := pb.NewKVClient(server.Dial(t)).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
	require.NoError(t, err)
}

func TestVolumeReportingZeroSizeAcceptsWrites(t *testing.T) {
	needsRoot(t)
	t.Parallel()
	for _, flag := range []string{"--data-dir", "--wal-dir"} {
		for _, kind := range []string{"ramfs", "tmpfs -o size=0"} {
			dir := t.TempDir()
			way := Way{Through: shell(fmt.Sprintf("mount -t %s none %s", kind, dir))}
			server := StartBy(t, Etched, way, flag+"="+dir+"/data")
			conn := server.Dial(t)
			require.Equal(t, 30, fillUp(t.Context(), t, pb.NewKVClient(conn), 30), "%s on %s", flag, kind)
			_, err := pb.NewMaintenanceClient(conn).Defragment(t.Context(), &pb.DefragmentRequest{})
			require.NoError(t, err, "%s on %s", flag, kind)
			server.Kill()
		}
	}
}

// overlayfs gives a hard-linked file of a lower layer a new inode number when it is first opened for writing.
func TestHardLinkedDataInAnImageLayerIsNotTreatedAsReplaced(t *testing.T) {
	needsRoot(t)
	t.Parallel()
	seed := Start(t, Etched)
	seed.Stop(t)
	dir := t.TempDir()
	way := Way{Through: shell(fmt.Sprintf(`mount -t tmpfs none %[1]s; cd %[1]s; mkdir lower upper work merged
		cp -a %[2]s lower/data; cp -al lower/data lower/links
		mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work,index=off none merged`, dir, seed.DataDir))}
	server := StartBy(t, Etched, way, "--data-dir="+dir+"/merged/data")
	_, err := pb.NewMaintenanceClient(server.Dial(t)).Defragment(t.Context(), &pb.DefragmentRequest{})
	require.NoError(t, err)
	require.NotContains(t, server.Log(), "was replaced")
}

func TestTransparentHugePagesAreDisabled(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", Start(t, Etched).Pid()))
	require.NoError(t, err)
	require.NotContains(t, string(status), "THP_enabled:\t1")
}

// NFS turns flock into a lock on all bytes. An exclusive one then needs a file that is open for writing.
const nfsLocksSource = `#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/file.h>
int flock(int file, int how) {
	struct flock all = {.l_type = how & LOCK_EX ? F_WRLCK : how & LOCK_SH ? F_RDLCK : F_UNLCK};
	return fcntl(file, how & LOCK_NB ? F_OFD_SETLK : F_OFD_SETLKW, &all);
}`

func TestKilledFirstStartCanBeRetriedOnNFS(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	dir := t.TempDir()
	require.NoError(t, os.MkdirAll(filepath.Join(dir, "member/snap"), 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "member/snap/db.new"), nil, 0o600))
	StartIn(t, Etched, []string{Preload(t, nfsLocksSource)}, "--data-dir="+dir)
}

func TestStoreOnReadOnlyNFSMountIsReadableUnlessInUse(t *testing.T) {
	NeedsEtched(t)
	needsRoot(t)
	t.Parallel()
	nfs := []string{Preload(t, nfsLocksSource)}
	server := StartIn(t, Etched, nfs)
	hash := func() (string, error) {
		args := shell(fmt.Sprintf("mount --bind -o ro %[1]s %[1]s", server.DataDir))(Binary("etchedutl"))
		tool := exec.Command(args[0], append(args[1:], "hashkv", filepath.Join(server.DataDir, "member/snap/db"))...)
		tool.Env = append(os.Environ(), nfs...)
		output, err := tool.CombinedOutput()
		return string(output), err
	}
	output, _ := hash()
	require.Contains(t, output, "in use by another process")
	server.Stop(t)
	output, err := hash()
	require.NoError(t, err, output)
}

func TestUnsupportedCipherSuiteWarnsAndFailsOnlyIfNoneRemain(t *testing.T) {
	t.Parallel()
	const oldCipher = "TLS_RSA_WITH_AES_256_GCM_SHA384"
	server := Start(t, Etched, "--peer-auto-tls", "--cipher-suites="+oldCipher+",TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256")
	warnings := server.Lines("ignoring a TLS cipher suite")
	require.Len(t, warnings, 1)
	require.Equal(t, oldCipher, warnings[0].Text("cipher-suite"))
	server.Kill()
	require.Contains(t, server.Refused(t, "--cipher-suites="+oldCipher), "is not supported by etched")
}
