package clusters

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/harness"
)

// procedures returns the shell blocks of a page of the manual, by their heading.
func procedures(t *testing.T, name string) map[string][]string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("../../docs", name))
	require.NoError(t, err)
	blocks, heading := map[string][]string{}, ""
	for _, match := range regexp.MustCompile("(?ms)^#+ (.*?)$|^```sh\n(.*?)^```").FindAllStringSubmatch(string(text), -1) {
		if match[1] != "" {
			heading = match[1]
		} else {
			blocks[heading] = append(blocks[heading], match[2])
		}
	}
	return blocks
}

// withProcedures replaces each line `@heading` of a script by the next block under that heading, and takes that block out.
func withProcedures(t *testing.T, blocks map[string][]string, script string) string {
	t.Helper()
	return regexp.MustCompile(`(?m)^@.*$`).ReplaceAllStringFunc(script, func(line string) string {
		left := blocks[line[1:]]
		require.NotEmpty(t, left, line)
		blocks[line[1:]] = left[1:]
		return left[0]
	})
}

// shellChecks are functions for the scripts. `serves N` expects N voters, each with the data and with authentication.
const shellChecks = `
fails() { text=$1; shift; if "$@" >said 2>&1; then return 1; fi; grep "$text" said || { cat said; return 1; }; }
serves() {
  test "$(etcdctl member list | grep -c 'https.*false$')" = $1
  for url in $(echo $ETCDCTL_ENDPOINTS | tr , ' '); do
    until ETCDCTL_ENDPOINTS=$url etcdctl get /app/greeting --print-value-only >said; do sleep 0.1; done
    grep -x hello said
  done
  etcdctl auth status | grep 'Status: true'
}
ask() { curl -fsS --noproxy '*' --cacert $1 --cert $2/client.crt --key $2/client.key https://10.0.0.1:$3 ${4:+-d $4}; }
`

// administer runs a script in the shell of an administrator, whose machines are those of testdata/machines.
func administer(t *testing.T, server Kind, script string) {
	t.Helper()
	for number, address := range strings.Fields("10.0.0.1 10.0.0.2 10.0.0.3 10.0.0.4 10.0.0.5 10.0.0.13 10.0.1.1") {
		AddAddress(t, number, address)
	}
	absolute := func(path string) string {
		path, err := filepath.Abs(path)
		require.NoError(t, err)
		return path
	}
	programs, machines := t.TempDir(), t.TempDir()
	for name, program := range map[string]string{"etched": string(server), "etchedutl": "etchedutl", "real-etcdctl": "etcdctl"} {
		require.NoError(t, os.Symlink(absolute(Binary(program)), filepath.Join(programs, name)))
	}
	ctx, cancel := context.WithTimeout(t.Context(), 4*time.Minute)
	defer cancel()
	const stopAll = `for n in $(ls $MACHINES); do ssh $n 'flock -n lock true || kill -9 $(cat pid); flock lock true'; done`
	shell := exec.CommandContext(ctx, "sh", "-exc", shellChecks+script+stopAll)
	shell.Dir, shell.WaitDelay = t.TempDir(), time.Second
	shell.Env = []string{
		"PATH=" + absolute("testdata/machines") + ":" + programs + ":" + os.Getenv("PATH"),
		"MACHINES=" + machines, "SAMPLE=" + absolute("../../packaging/etched.env"),
	}
	shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	output, err := shell.CombinedOutput()
	if err == nil {
		return
	}
	require.NotNil(t, shell.Process, "%v", err)
	// The servers are in the process group of the shell.
	_ = syscall.Kill(-shell.Process.Pid, syscall.SIGKILL)
	logs, _ := filepath.Glob(filepath.Join(machines, "*", "log"))
	for _, path := range logs {
		text, _ := os.ReadFile(path)
		t.Logf("%s:\n%s", path, text[max(0, len(text)-1500):])
	}
	t.Fatalf("%v:\n%s", err, output[max(0, len(output)-3000):])
}

func TestTheProceduresForASecureClusterWorkAsPrinted(t *testing.T) {
	Needs(t, "curl")
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		blocks := procedures(t, "CLUSTERS.md")
		script := withProcedures(t, blocks, `
@Bootstrap
@Bootstrap
serves 3
fails 'another key' ssh n1 sh < cluster/members/n2/install.sh
test "$(ssh n1 'stat -c %a /etc/etched/*.key /etc/etched/root-password' | uniq)" = 600
@Add a client
(. cluster/clients/web/etcdctl.env; fails 'permission denied' etcdctl get /other)
fails curl: ask cluster/members/n1/peer-ca.crt cluster/clients/web 2380/version
cp -r cluster/admin first-admin
expiry() { ask cluster/admin/ca.crt cluster/admin 2379/metrics | grep 'seconds{port="peer"}'; }
etchedutl cluster renew --days 500
before=$(expiry)
ssh n1 'echo ETCD_MAX_TXN_OPS=200 >> /etc/etched.env; cp /etc/etched.env settings'
@Renew the certificates
test "$(expiry)" != "$before"
ssh n1 cmp /etc/etched.env settings
@Change the CAs
serves 3
@Change the CAs
serves 3
ask cluster/admin/ca.crt first-admin 2379/version
@Change the CAs
serves 3
fails curl: ask cluster/admin/ca.crt first-admin 2379/version
rm -r cluster/admin
etchedutl cluster renew root
@The password of root is lost
ETCDCTL_ENDPOINTS=https://10.0.0.1:2379 etcdctl --user root:$password user list
@Add a member
serves 4
@Remove a member
serves 3
ssh n3 systemctl stop etched
rm -r $MACHINES/n3
@Replace a member
serves 3
@Change an address
serves 3
@Restore a snapshot
etcdctl put /app/greeting later
@Restore a snapshot
serves 3
etcdctl put last write
ETCDCTL_ENDPOINTS=https://10.0.0.1:2379 etcdctl get last
for n in n2 n3; do ssh $n 'kill -9 $(cat pid)'; done
@The quorum is lost for good
@All addresses have changed
@Recover the remaining data
@Recover the remaining data
serves 1
etcdctl get last | grep write
`)
		for heading, left := range blocks {
			require.Empty(t, left, "a block under %q is not run", heading)
		}
		administer(t, Etched, script)
	})
}

func TestTheProcedureForASecureSingleServerWorksAsPrinted(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		administer(t, Etched, withProcedures(t, procedures(t, "OPERATIONS.md"), `
ssh store sh -e <<'END'
@TLS
etcdctl auth status | grep 'Status: true'
END
ssh used mkdir -p /var/lib/etched/member/snap
fails 'earlier server' ssh used sh -s start < $MACHINES/store/cluster/members/store-1/install.sh
`))
	})
}

func TestTheFilesOfASecureClusterWorkWithEtcdAndWithStrictClients(t *testing.T) {
	Needs(t, "curl")
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		administer(t, Etcd, withProcedures(t, procedures(t, "CLUSTERS.md"), `
@Bootstrap
@Bootstrap
etchedutl cluster add-client gateway --no-user
ask cluster/admin/ca.crt cluster/clients/gateway 2379/v3/kv/range '{"key":"AA=="}'
python3 - <<'END'
import ssl, urllib.request
context = ssl.create_default_context(cafile="cluster/admin/ca.crt")
context.verify_flags |= ssl.VERIFY_X509_STRICT
context.load_cert_chain("cluster/admin/client.crt", "cluster/admin/client.key")
urllib.request.urlopen("https://10.0.0.1:2379/version", context=context)
END
`))
	})
}
