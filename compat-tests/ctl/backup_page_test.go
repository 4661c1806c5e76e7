package ctl

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

var (
	shellBlock   = regexp.MustCompile("(?s)```sh\n(.*?)```")
	pointInTime  = regexp.MustCompile(`--at ("[^"]*"|\S+)`)
	agePublicKey = regexp.MustCompile(`age1\w+`)
)

// Only paths, the bucket, the endpoint, the key and the times differ from the page. The transcript of an accident has a
// test of its own.
func TestDocumentedBackupCommandsWork(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile(filepath.Join("..", "..", "docs", "BACKUP.md"))
	require.NoError(t, err)
	restores, err := os.ReadFile(filepath.Join("..", "..", "docs", "RESTORE.md"))
	require.NoError(t, err)
	page = append(page, restores...)
	src := caseOn(t, harness.Start(t, harness.Etched))
	src.Put("/shop/color", "green")
	plain, bucket := inFolder(t), inFolder(t)
	timestamp, executed := "", 0
	for _, section := range strings.Split(string(page), "\n#") {
		block := shellBlock.FindStringSubmatch(section)
		// The tests of clusters run the other blocks.
		if block == nil || !strings.Contains(block[1], "etchedutl backup") {
			continue
		}
		heading, _, _ := strings.Cut(strings.TrimLeft(section, "# "), "\n")
		t.Run(heading, func(t *testing.T) {
			executed++
			if _, err := exec.LookPath("age-keygen"); err != nil && strings.Contains(block[1], "age-keygen") {
				t.Skip("[needs age]")
			}
			folder, key := t.TempDir(), ""
			commands := strings.ReplaceAll(strings.TrimSpace(block[1]), "\\\n", "")
			for _, documented := range strings.Split(commands, "\n") {
				line := strings.NewReplacer("etchedutl ", `exec "$TOOL" `, "http://127.0.0.1:2379", src.Server.URL(),
					"/var/backups/etcd", plain.place, "s3://bucket/etcd", bucket.place, "/var/lib/etcd", "restored",
					"age1...", key).Replace(pointInTime.ReplaceAllString(documented, "--at "+timestamp))
				require.NotRegexp(t, ` /var/(lib|backups)| (s3|gs|az)://`, line)
				command := exec.Command("sh", "-c", line)
				command.Dir = folder
				command.Env = []string{"PATH=" + os.Getenv("PATH"), "TOOL=" + harness.Binary("etchedutl"),
					"ETCDCTL_ENDPOINTS=" + src.Server.URL()}
				if !strings.Contains(documented, "backup run") {
					key = agePublicKey.FindString(harness.MustRun(t, command))
					continue
				}
				running, b := follow(t, command), plain
				if strings.Contains(line, bucket.place) {
					b = bucket
				}
				running.says("stored a base", 1)
				b.reaches(t, src)
				// The commands with a time read the folder.
				if b.place == plain.place {
					timestamp = time.Now().UTC().Format(time.RFC3339Nano)
				}
				b.reaches(t, src)
				stop(t, running)
			}
			if strings.Contains(block[1], "backup restore") {
				stores, _ := filepath.Glob(filepath.Join(folder, "restored", "member", "snap", "db"))
				snapshots, _ := filepath.Glob(filepath.Join(folder, "*.db"))
				require.Len(t, append(stores, snapshots...), 1)
			}
		})
	}
	require.Len(t, regexp.MustCompile("```sh\n[^`]*etchedutl backup").FindAll(page, -1), executed)
}
