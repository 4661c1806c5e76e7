package ctl

import (
	"crypto/sha256"
	"crypto/tls"
	"encoding/base64"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

// lockedBucket is as much of S3 as a backup needs, with Object Lock: it wants checksums, and removes nothing.
type lockedBucket struct {
	sync.Mutex
	objects map[string][]byte
}

func (b *lockedBucket) ServeHTTP(w http.ResponseWriter, request *http.Request) {
	b.Lock()
	defer b.Unlock()
	refuse := func(code int, message string) { http.Error(w, "<Error><Message>"+message+"</Message></Error>", code) }
	key := strings.TrimPrefix(request.URL.Path, "/bucket/")
	body, _ := io.ReadAll(request.Body)
	sum := sha256.Sum256(body)
	w.Header().Set("ETag", `"1"`)
	w.Header().Set("Last-Modified", time.Now().UTC().Format(http.TimeFormat))
	object, exists := b.objects[key]
	switch {
	case !strings.Contains(request.Header.Get("Authorization"), "Credential=backup/"):
		refuse(http.StatusForbidden, "Unknown key")
	case request.Method == http.MethodPut && request.Header.Get("X-Amz-Checksum-Sha256") != base64.StdEncoding.EncodeToString(sum[:]):
		refuse(http.StatusBadRequest, "Object Lock needs a checksum")
	case request.Method == http.MethodPut:
		b.objects[key] = body
	case request.Method != http.MethodGet:
		refuse(http.StatusForbidden, "The object is locked")
	case request.URL.Query().Has("list-type"):
		b.list(w, request.URL.Query().Get("prefix"), request.URL.Query().Has("delimiter"))
	case exists:
		w.Header().Set("Content-Length", fmt.Sprint(len(object)))
		_, _ = w.Write(object)
	default:
		refuse(http.StatusNotFound, "No such key")
	}
}

func (b *lockedBucket) list(w io.Writer, prefix string, hasDelimiter bool) {
	rows := map[string]bool{}
	for key, object := range b.objects {
		rest, hasPrefix := strings.CutPrefix(key, prefix)
		if folder, _, isNested := strings.Cut(rest, "/"); hasPrefix && isNested && hasDelimiter {
			rows["<CommonPrefixes><Prefix>"+prefix+folder+"/</Prefix></CommonPrefixes>"] = true
		} else if hasPrefix {
			rows[fmt.Sprintf("<Contents><Key>%s</Key><Size>%d</Size><LastModified>%s</LastModified></Contents>",
				key, len(object), time.Now().UTC().Format(time.RFC3339))] = true
		}
	}
	fmt.Fprintf(w, "<ListBucketResult>%s</ListBucketResult>", strings.Join(slices.Sorted(maps.Keys(rows)), ""))
}

// The credentials are static, and the only endpoint is this bucket.
func TestBackupWorksInLockedS3BucketWithProfileAndCustomCA(t *testing.T) {
	onEach(t, func(t *testing.T, src *Case) {
		ca := harness.NewAuthority(t)
		cert := ca.Sign(t, "bucket", "127.0.0.1")
		certificate, err := tls.LoadX509KeyPair(cert.CertFile, cert.KeyFile)
		require.NoError(t, err)
		store := httptest.NewUnstartedServer(&lockedBucket{objects: map[string][]byte{"etcd/": nil}})
		store.TLS = &tls.Config{Certificates: []tls.Certificate{certificate}}
		store.StartTLS()
		t.Cleanup(store.Close)
		profiles := filepath.Join(t.TempDir(), "credentials")
		require.NoError(t, os.WriteFile(profiles, []byte("[own]\naws_access_key_id = backup\naws_secret_access_key = secret\n"), 0o600))
		b := backups{place: "s3://bucket/etcd", env: []string{
			"AWS_ENDPOINT_URL_S3=" + store.Listener.Addr().String(), "AWS_METADATA_ENDPOINT=" + store.URL, "AWS_CA_BUNDLE=" + ca.File,
			"AWS_PROFILE=own", "AWS_SHARED_CREDENTIALS_FILE=" + profiles, "AWS_CONFIG_FILE=" + profiles, "AWS_ACCESS_KEY_ID=", "AWS_SECRET_ACCESS_KEY=",
		}}
		running := b.started(t, src.Server.URL())
		b.reaches(t, src)
		stop(t, running)
		stop(t, b.started(t, src.Server.URL()))
		// The old base is now due for removal.
		b.refuses(t, "The object is locked", "prune", "--keep-hourly", "0", "--keep-daily", "0")
		balancer, metrics := laggingBalancerTo(t, src), harness.FreePort(t)
		balancer.lagSnapshot(src)
		src.Put("later", "1")
		running = b.started(t, balancer.url, "--metrics-addr", metrics)
		require.Contains(t, running.stderr.String(), "cannot remove the parts of this base: cannot use s3://bucket/etcd: The object is locked")
		require.GreaterOrEqual(t, backupMetric(t, metrics, "errors_total"), 2.0)
		b.matches(t, src, 1)
	})
}
