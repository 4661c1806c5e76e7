package ctl

import (
	"cmp"
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"html"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// bucketPrefix needs escapes both in URLs and in XML.
const bucketPrefix = "a&b/"

// storeFault handles one request in place of the bucket. serve executes the request, and returns its response.
type storeFault func(w http.ResponseWriter, request *http.Request, serve func() *httptest.ResponseRecorder)

// faultyBucket is a store of S3 without DeleteObjects. It checks signatures, and calls all its objects old.
type faultyBucket struct {
	sync.Mutex
	objects map[string][]byte
	// With nextPage, a page has one row. nextPage gets its name, and returns the elements that lead to the next page.
	nextPage func(last string) string
	// pageParameter is the parameter at which a listing continues.
	pageParameter string
	// requests has the operation of each request. The one with the index faultAt gets the fault.
	requests []string
	faultAt  int
	fault    storeFault
}

// newBucket has the objects of a backup in a directory.
func newBucket(t *testing.T, backup backups) *faultyBucket {
	t.Helper()
	bucket := &faultyBucket{objects: map[string][]byte{}}
	for _, path := range backup.objectFiles(t) {
		name, err := filepath.Rel(backup.place, path)
		require.NoError(t, err)
		bucket.objects[bucketPrefix+name], err = os.ReadFile(path)
		require.NoError(t, err)
	}
	return bucket
}

func (b backups) objectFiles(t *testing.T) []string {
	t.Helper()
	return append(b.objects(t, "*/*.zst"), b.objects(t, "snapshots/*/*.zst")...)
}

// bucketAt has static credentials, and no endpoint but this one.
func bucketAt(endpoint string, env ...string) backups {
	return backups{place: "s3://bucket/" + bucketPrefix, env: append([]string{
		"AWS_ENDPOINT_URL_S3=" + endpoint, "AWS_METADATA_ENDPOINT=" + endpoint, "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=",
		"AWS_ACCESS_KEY_ID=backup", "AWS_SECRET_ACCESS_KEY=secret", "AWS_REGION=eu-1", "AWS_PROFILE=", "AWS_CA_BUNDLE=",
		"AWS_CONFIG_FILE=" + os.DevNull, "AWS_SHARED_CREDENTIALS_FILE=" + os.DevNull, "NO_PROXY=127.0.0.1",
		"SSL_CERT_FILE=" + os.DevNull, "SSL_CERT_DIR=" + os.DevNull,
	}, env...)}
}

func (b *faultyBucket) serve(t *testing.T, env ...string) backups {
	server := httptest.NewServer(b)
	t.Cleanup(server.Close)
	return bucketAt(server.URL, env...)
}

func (b *faultyBucket) names() []string {
	b.Lock()
	defer b.Unlock()
	return slices.Sorted(maps.Keys(b.objects))
}

func (b *faultyBucket) operations() []string {
	b.Lock()
	defer b.Unlock()
	return slices.Clone(b.requests)
}

func (b *faultyBucket) ServeHTTP(w http.ResponseWriter, request *http.Request) {
	body, err := io.ReadAll(request.Body)
	if err != nil {
		return
	}
	operation := request.Method
	if request.URL.Query().Has("prefix") {
		operation = "LIST"
	}
	serve := func() *httptest.ResponseRecorder { return b.execute(operation, request, body) }
	b.Lock()
	isFaulty := b.fault != nil && len(b.requests) == b.faultAt
	b.requests = append(b.requests, operation)
	b.Unlock()
	if isFaulty {
		b.fault(w, request, serve)
		return
	}
	response := serve()
	sendResponse(w, response.Code, response.Body.Len(), response.Body.Bytes())
}

func sendResponse(w http.ResponseWriter, code, length int, body []byte) {
	w.Header().Set("ETag", `"1"`)
	w.Header().Set("Last-Modified", time.Now().UTC().Format(http.TimeFormat))
	w.Header().Set("Content-Length", fmt.Sprint(length))
	w.WriteHeader(code)
	_, _ = w.Write(body)
	_ = http.NewResponseController(w).Flush()
}

func (b *faultyBucket) execute(operation string, request *http.Request, body []byte) *httptest.ResponseRecorder {
	b.Lock()
	defer b.Unlock()
	w, key := httptest.NewRecorder(), strings.TrimPrefix(request.URL.Path, "/bucket/")
	object, exists := b.objects[key]
	switch {
	case !hasSignature(request):
		w.WriteHeader(http.StatusForbidden)
	case operation == "LIST":
		_, _ = w.WriteString("<ListBucketResult>" + b.page(request.URL.Query()) + "</ListBucketResult>")
	case operation == http.MethodPut:
		b.objects[key] = body
	case operation == http.MethodDelete:
		delete(b.objects, key)
		w.WriteHeader(http.StatusNoContent)
	case operation != http.MethodGet:
		w.WriteHeader(http.StatusNotImplemented)
	case exists:
		_, _ = w.Write(object)
	default:
		w.WriteHeader(http.StatusNotFound)
	}
	return w
}

func (b *faultyBucket) page(query url.Values) (page string) {
	rows, prefix := map[string]string{}, query.Get("prefix")
	for key, object := range b.objects {
		rest, hasPrefix := strings.CutPrefix(key, prefix)
		if folder, _, isNested := strings.Cut(rest, "/"); hasPrefix && isNested && query.Has("delimiter") {
			rows[prefix+folder+"/"] = "<CommonPrefixes><Prefix>" + html.EscapeString(prefix+folder) + "/</Prefix></CommonPrefixes>"
		} else if hasPrefix {
			rows[key] = fmt.Sprintf("<Contents><Key>%s</Key><Size>%d</Size><LastModified>2020-01-01T00:00:00Z</LastModified></Contents>",
				html.EscapeString(key), len(object))
		}
	}
	after := query.Get(cmp.Or(b.pageParameter, "continuation-token"))
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(rows)), func(name string) bool { return name <= after })
	if b.nextPage != nil && len(names) > 1 {
		return "<IsTruncated>true</IsTruncated>" + b.nextPage(html.EscapeString(names[0])) + rows[names[0]]
	}
	for _, name := range names {
		page += rows[name]
	}
	return page
}

var signatureFields = regexp.MustCompile(`Credential=backup/(\d+/eu-1/s3/aws4_request), SignedHeaders=(\S+), Signature=(\w+)`)

// hasSignature checks AWS Signature Version 4.
func hasSignature(request *http.Request) bool {
	fields := signatureFields.FindStringSubmatch(request.Header.Get("Authorization"))
	if fields == nil {
		return false
	}
	headers := request.Header.Clone()
	headers.Set("Host", request.Host)
	lines := []string{request.Method, request.URL.EscapedPath(), request.URL.Query().Encode()}
	for name := range strings.SplitSeq(fields[2], ";") {
		lines = append(lines, name+":"+headers.Get(name))
	}
	sum := sha256.Sum256([]byte(strings.Join(append(lines, "", fields[2], headers.Get("X-Amz-Content-Sha256")), "\n")))
	text := fmt.Sprintf("AWS4-HMAC-SHA256\n%s\n%s\n%x", headers.Get("X-Amz-Date"), fields[1], sum)
	key := []byte("AWS4secret")
	for _, part := range append(strings.Split(fields[1], "/"), text) {
		mac := hmac.New(sha256.New, key)
		mac.Write([]byte(part))
		key = mac.Sum(nil)
	}
	return fmt.Sprintf("%x", key) == fields[3]
}
