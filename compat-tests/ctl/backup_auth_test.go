package ctl

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"etched.local/compat-tests/support/harness"
)

// A restore must not open keys that were written under authentication.

const noRoot = "no usable base has its user root"

// putAsRoot writes to a server that enableThreeUsers has set up.
func putAsRoot(c *Case, key string) {
	c.Helper()
	harness.RunTool(c.T, "etcdctl", "put", key, "value", "--user=root:secret", "--endpoints", c.Server.URL())
}

func requireAuthentication(t *testing.T, server *harness.Server, key, password string) {
	t.Helper()
	_, err := harness.ClientOf(t, server).Get(t.Context(), key)
	require.ErrorIs(t, err, rpctypes.ErrUserEmpty)
	require.Contains(t, harness.RunTool(t, "etcdctl", "get", key, "--user=root:"+password, "--endpoints", server.URL()), "value")
}

// sourceWithCertificates starts a server that also has a TLS port, and returns its URL and the flags of root's certificate.
func sourceWithCertificates(t *testing.T, kind harness.Kind) (*Case, []string) {
	t.Helper()
	ca, secure := harness.NewAuthority(t), "https://"+harness.FreePort(t)
	server, root := ca.Sign(t, "server", "127.0.0.1"), ca.Sign(t, "root")
	src := sourceOf(t, kind, "--listen-client-urls=http://<client>,"+secure, "--cert-file", server.CertFile,
		"--key-file", server.KeyFile, "--trusted-ca-file", ca.File, "--client-cert-auth")
	return src, []string{secure, "--cacert", ca.File, "--cert", root.CertFile, "--key", root.KeyFile}
}

// keepOnly removes the objects that fit a pattern, except the given ones.
func (b backups) keepOnly(t *testing.T, pattern string, kept []string) {
	t.Helper()
	for _, path := range b.objects(t, pattern) {
		if !slices.Contains(kept, path) {
			require.NoError(t, os.Remove(path))
		}
	}
}

func TestARestoreKeepsAuthenticationThatItsBaseLacks(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	server, b := harness.Start(t, harness.Etched, "--bcrypt-cost=4"), inFolder(t)
	etcdctl := func(args ...string) { harness.RunTool(t, "etcdctl", append(args, "--endpoints", server.URL())...) }
	etcdctl("put", "secret", "value")
	etcdctl("user", "add", "root:root")
	etcdctl("user", "grant-role", "root", "root")
	running := b.started(t, server.URL(), "--user=root:root")
	open := b.objects(t, "bases/*")
	etcdctl("auth", "enable")
	running.says("stored a base", 2)
	stop(t, running)
	for _, base := range b.objects(t, "bases/*") {
		if !slices.Contains(open, base) {
			b.flipABit(t, filepath.Join("bases", filepath.Base(base)))
		}
	}
	requireAuthentication(t, b.restored(t).Server, "secret", "root")
}

func TestARestoreRefusesToOpenKeysIfTheBackupLacksRoot(t *testing.T) {
	t.Parallel()
	for _, login := range []string{"password", "certificate", "none"} {
		t.Run(login, func(t *testing.T) {
			harness.EachKind(t, []harness.Kind{harness.Etcd, harness.Etched}, func(t *testing.T, kind harness.Kind) {
				b := inFolder(t)
				src, asRoot := sourceWithCertificates(t, kind)
				args := map[string][]string{
					"password":    {src.Server.URL(), "--user=root:secret"},
					"certificate": asRoot,
					"none":        {src.Server.URL()},
				}[login]
				running := b.started(t, args[0], args[1:]...)
				b.storesStates(t, 1)
				public := b.reaches(t, src)
				earlier := slices.Concat(b.objects(t, "bases/*"), b.objects(t, "notes/base-*"), b.objects(t, "states/*"))
				running.signal(syscall.SIGSTOP)
				enableThreeUsers(src)
				putAsRoot(src, "secret")
				running.signal(syscall.SIGCONT)
				if login == "none" {
					running.wait()
				} else {
					b.stores(t, public+1)
					running.signal(syscall.SIGKILL)
					running.wait()
				}
				// The backup was killed before it stored anything but the change.
				for _, pattern := range []string{"bases/*", "notes/base-*", "states/*"} {
					b.keepOnly(t, pattern, earlier)
				}

				require.Equal(t, "1", storedValue(b.restored(t, "--revision", fmt.Sprint(public)), "last"))
				if login == "none" && b.timelines(t)[0].Ranges[0].LastRevision == public {
					// The cluster refused a request before the backup read the change.
					return
				}
				out := filepath.Join(t.TempDir(), "out")
				b.refuses(t, noRoot, "restore", "--data-dir", out)
				b.refuses(t, noRoot, "restore", "--snapshot-file", out)
				b.refuses(t, noRoot, "verify")
				left, err := os.ReadDir(filepath.Dir(out))
				require.NoError(t, err)
				require.Empty(t, left)
				require.Equal(t, "value", storedValue(b.restored(t, "--allow-no-auth"), "secret"))
			})
		})
	}
}

func TestARestoreKeepsAuthenticationThatWasEnabledWhileTheBackupWasStopped(t *testing.T) {
	onEach(t, func(t *testing.T, src *Case) {
		b := inFolder(t)
		public := src.Put("public", "value").Header.Revision
		b.visit(t, src)
		enableThreeUsers(src)
		putAsRoot(src, "secret")
		putAsRoot(src, "later")
		running := b.started(t, src.Server.URL(), "--user=root:secret")
		harness.WithinSlowly(t, patience, "a piece with the changes", func() bool {
			return len(b.objects(t, fmt.Sprintf("changes/*-%019d.*", public+3))) > 0
		})
		stop(t, running)
		requireAuthentication(t, b.restored(t, "--revision", strconv.FormatInt(public+1, 10)).Server, "secret", "secret")
		require.Equal(t, "value", storedValue(b.restored(t, "--revision", strconv.FormatInt(public, 10)), "public"))
		b.must(t, "verify", "--all")
	})
}

func TestARestoreTakesRootFromALaterBaseAndCanUndoAuthEnable(t *testing.T) {
	onEach(t, func(t *testing.T, src *Case) {
		b := inFolder(t)
		running := b.started(t, src.Server.URL(), "--user=root:secret")
		b.storesStates(t, 1)
		b.reaches(t, src)
		before := time.Now().UTC().Format(time.RFC3339Nano)
		running.signal(syscall.SIGSTOP)
		enableThreeUsers(src)
		running.signal(syscall.SIGCONT)
		running.says("stored a base", 2)
		matching := filepath.Base(b.objects(t, "bases/*")[1])
		putAsRoot(src, "secret")
		harness.RunTool(t, "etcdctl", "role", "add", "later", "--user=root:secret", "--endpoints", src.Server.URL())
		putAsRoot(src, "later")
		b.stores(t, 4)
		stop(t, running)
		b.remove(t, "*/*"+matching)
		requireAuthentication(t, b.restored(t, "--revision", "3").Server, "secret", "secret")
		require.Equal(t, "1", storedValue(b.restored(t, "--at", before), "last"))
	})
}

func TestABackupWithACertificateNoticesAuthEnableOnAnIdleClusterWithoutGrowingItsLog(t *testing.T) {
	harness.EachKind(t, []harness.Kind{harness.Etcd, harness.Etched}, func(t *testing.T, kind harness.Kind) {
		b, metrics := inFolder(t), harness.FreePort(t)
		src, asRoot := sourceWithCertificates(t, kind)
		src.Put("old", "value")
		running := b.started(t, asRoot[0], append(asRoot[1:], "--metrics-addr", metrics)...)
		b.storesStates(t, 1)
		index := func() uint64 {
			status, err := src.Maintenance.Status(t.Context(), &pb.StatusRequest{})
			require.NoError(t, err)
			return status.RaftIndex
		}
		first, since := index(), backupMetric(t, metrics, "stored_until_seconds")
		harness.Within(t, patience, "six idle seconds", func() bool { return backupMetric(t, metrics, "stored_until_seconds") > since+6 })
		require.LessOrEqual(t, index()-first, uint64(3))

		enableThreeUsers(src)
		enabled := time.Now()
		running.says("stored a base", 2)
		require.Less(t, time.Since(enabled), 15*time.Second, "it has waited for its next poll of the users")
		running.signal(syscall.SIGKILL)
		running.wait()
		requireAuthentication(t, b.restored(t).Server, "old", "secret")
	})
}
