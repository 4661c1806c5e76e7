package clusters

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

// procedures returns the shell blocks of the pages for operators, by their heading.
func procedures(t *testing.T) map[string][]string {
	t.Helper()
	blocks, heading := map[string][]string{}, ""
	for _, name := range strings.Fields("CLUSTERS CERTIFICATES RESTORE BACKUP TROUBLESHOOTING CLIENTS") {
		text := manualPage(t, name)
		if name == "CLIENTS" {
			// The tests in Python run its other sections.
			_, text, _ = strings.Cut(text, "\n## ")
			text, _, _ = strings.Cut("## "+text, "\n## ")
		}
		for _, match := range regexp.MustCompile("(?ms)^#+ (.*?)$|^```sh\n(.*?)^```").FindAllStringSubmatch(text, -1) {
			if match[1] != "" {
				heading = match[1]
			} else if !strings.Contains(match[2], "etchedutl backup") {
				blocks[heading] = append(blocks[heading], match[2])
			}
		}
	}
	return blocks
}

func manualPage(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile("../../docs/" + name + ".md")
	require.NoError(t, err)
	return string(text)
}

// procedureRef matches `@{heading}`, or `@{heading 2}` for the second block under it.
var procedureRef = regexp.MustCompile(`@\{(.*?)(?: (\d))?\}`)

// withProcedures writes each block that the script names to a file, and puts the path in its place.
func withProcedures(t *testing.T, script string) string {
	t.Helper()
	blocks, folder := procedures(t), t.TempDir()
	return procedureRef.ReplaceAllStringFunc(script, func(ref string) string {
		match := procedureRef.FindStringSubmatch(ref)
		i := int((match[2] + "1")[0] - '1')
		require.Less(t, i, len(blocks[match[1]]), ref)
		path := filepath.Join(folder, strings.ReplaceAll(match[1], " ", "-")+match[2])
		require.NoError(t, os.WriteFile(path, []byte(blocks[match[1]][i]), 0o600))
		return path
	})
}

func TestEveryDocumentedProcedureIsTested(t *testing.T) {
	source, err := os.ReadFile("manual_test.go")
	require.NoError(t, err)
	for heading, blocks := range procedures(t) {
		for i := range blocks {
			ref := "@{" + strings.TrimSuffix(fmt.Sprint(heading, " ", i+1), " 1") + "}"
			require.True(t, strings.Contains(string(source), ref), "%s is not run", ref)
		}
	}
}

// shellChecks are functions for the scripts. `serves N` expects N voters, each with the data and with authentication.
// `refuses` expects a failure that has stopped no member. `sh BLOCK` runs a block as if it was pasted, without `set -e`.
const shellChecks = `
fails() { text=$1; shift; if "$@" >said 2>&1; then return 1; fi; grep "$text" said || { cat said; return 1; }; }
running() { for n in $MACHINES/*; do flock -n $n/lock true || cat $n/pid; done; }
refuses() { pids=$(running); fails "$@"; test "$(running)" = "$pids"; }
needs() { touch $MACHINES/$1/down; refuses 'No route' sh $2; rm $MACHINES/$1/down; }
interrupted() { touch $MACHINES/$1/broken; fails 'service failed' sh $2; }
no_copies() { test -z "$(find $MACHINES -name 'staged*' -o -name '*.db')"; }
has_list() { grep -Fx "$(grep INITIAL_CLUSTER= cluster/members/$1/etched.env || echo none)" $MACHINES/$1/etc/etched.env; }
by_hand() {
  for n in 1 2 3; do
    grep -E "$1" old/members/n$n/etched.env | sed "$2" | ssh n$n 'cat >>/etc/etched.env; systemctl start etched'
  done
}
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

// runAdminScript runs a script in the shell of an administrator, whose machines are those of testdata/machines.
// Then it calls `after` with the working directory, while the members still run.
func runAdminScript(t *testing.T, server Kind, script string, after ...func(folder string)) {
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
	ctx, cancel := context.WithTimeout(t.Context(), 9*time.Minute)
	defer cancel()
	shell := exec.CommandContext(ctx, "sh", "-exc", shellChecks+withProcedures(t, script))
	shell.Dir, shell.WaitDelay = t.TempDir(), time.Second
	shell.Env = []string{
		"PATH=" + absolute("testdata/machines") + ":" + programs + ":" + os.Getenv("PATH"),
		"MACHINES=" + machines, "SAMPLE=" + absolute("../../packaging/etched.env"),
	}
	shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	output, err := shell.CombinedOutput()
	require.NotNil(t, shell.Process, "%v", err)
	defer func() {
		// The servers are in the process group of the shell, and each holds a lock until it has exited.
		_ = syscall.Kill(-shell.Process.Pid, syscall.SIGKILL)
		locks, _ := filepath.Glob(filepath.Join(machines, "*", "lock"))
		for _, lock := range locks {
			require.NoError(t, exec.Command("flock", lock, "true").Run())
		}
	}()
	if err == nil {
		for _, check := range after {
			check(shell.Dir)
		}
		return
	}
	logs, _ := filepath.Glob(filepath.Join(machines, "*", "log"))
	for _, path := range logs {
		text, _ := os.ReadFile(path)
		t.Logf("%s:\n%s", path, text[max(0, len(text)-1500):])
	}
	t.Fatalf("%v:\n%s", err, output[max(0, len(output)-3000):])
}

//test:long
func TestDocumentedSecureClusterProceduresWork(t *testing.T) {
	Needs(t, "curl")
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, `
. @{Bootstrap}
serves 3
fails 'a different key' ssh n1 sh < cluster/members/n2/install.sh
test "$(ssh n1 'stat -c %a /etc/etched/*.key /etc/etched/root-password' | uniq)" = 600
# A busy machine causes other warnings.
if grep -E 'recommended|cryptographically|failed to apply|share a CA' $MACHINES/*/log; then false; fi
sh @{Troubleshooting} | grep n3
. @{Add a client}
(. cluster/clients/web/etcdctl.env; fails 'permission denied' etcdctl get /other)
(cd cluster/clients/web; sh @{Connect to a secure cluster}) | grep hello
fails curl: ask cluster/members/n1/peer-ca.crt cluster/clients/web 2380/version
cp -r cluster/admin first-admin
expiry() { ask cluster/admin/ca.crt cluster/admin 2379/metrics | grep 'seconds{port="peer"}'; }
etchedutl cluster renew --days 500
before=$(expiry)
ssh n1 'echo ETCD_MAX_TXN_OPS=200 >> /etc/etched.env; cp /etc/etched.env settings'
needs n2 @{Renew the certificates}
for n in n1 n3; do cmp cluster/members/$n/peer.crt $MACHINES/$n/etc/etched/peer.crt; done
sh @{Renew the certificates}
test "$(expiry)" != "$before"
ssh n1 cmp /etc/etched.env settings
# This step has reached no machine, so the next one must not begin.
etchedutl cluster change-ca trust
needs n3 @{Change the CAs 2}
grep '"signing_ca": 1' cluster/cluster.json
sh @{Change the CAs}
serves 3
sh @{Change the CAs 2}
serves 3
ask cluster/admin/ca.crt first-admin 2379/version
cp -r cluster kept
sh @{Change the CAs 3}
etchedutl cluster renew --dir kept
refuses 'predates the last CA rotation' sh kept/manage.sh install
serves 3
fails curl: ask cluster/admin/ca.crt first-admin 2379/version
rm -r cluster/admin
etchedutl cluster renew root
. @{The password of root is lost}
ETCDCTL_ENDPOINTS=https://10.0.0.1:2379 etcdctl --user root:$password user list
cp -r cluster smaller
ssh n4 true
needs n4 @{Add a member}
interrupted n4 @{Add a member}
. @{Add a member}
serves 4
refuses 'n4, which is missing from this cluster directory' sh smaller/manage.sh recover n1 /var/lib/etched --apply
needs n4 @{Restart the members}
needs n4 @{Remove a member}
sh @{Remove a member}
. @{Remove a member}
has_list n1
serves 3
ssh n3 sh < @{The disk is slow}
sh @{Replace a member} >said
grep 'needs that space, move or delete /var/lib/etched/before' said
serves 3
needs n3 @{Change an address}
interrupted n3 @{Change an address}
. @{Change an address}
has_list n1
serves 3
interrupted n1 @{Restart the members}
sh @{Restart the members}
serves 3
ssh n2 'systemctl stop etched; touch down'
sh cluster/manage.sh remove n2 --lost
. cluster/admin/etcdctl.env
serves 2
`, func(folder string) { runDocumentedGoClient(t, filepath.Join(folder, "cluster/clients/web")) })
	})
}

//test:long
func TestRestoreAndRecoverValidateFirstAndAreRepeatable(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, `
. @{Bootstrap}
. @{A snapshot}
ssh n1 touch broken
fails 'service failed' ssh n1 sh < @{The disk is slow}
ssh n1 sh < @{The disk is slow}
etchedutl status --wait
etcdctl put /app/greeting later
needs n2 @{Restore a snapshot}
head -c -1 backup.db >cut.db
refuses 'not finished' sh cluster/manage.sh restore cut.db
ssh n3 'echo ETCD_WAL_DIR=/mnt/absent >>/etc/etched.env'
refuses 'directory /mnt/absent.* does not exist.*-o etched' sh @{Restore a snapshot}
ssh n3 sed -i /absent/d /etc/etched.env
no_copies
refuses 'has a quorum' sh @{Recover the remaining data 2}
ssh n3 'mkdir /mnt/full; echo ETCD_WAL_DIR=/mnt/full >>/etc/etched.env'
mount -n -t tmpfs -o size=4k full $MACHINES/n3/mnt/full
echo >$MACHINES/n3/mnt/full/filler
refuses 'space' sh @{Restore a snapshot}
no_copies
umount -n $MACHINES/n3/mnt/full
ssh n3 sed -i '\\,/mnt/full,d' /etc/etched.env
interrupted n1 @{Restore a snapshot}
PATIENCE=1s sh @{Restore a snapshot}
serves 3
grep -x ETCD_INITIAL_CLUSTER_STATE=existing $MACHINES/n3/etc/etched.env
no_copies
test $(ls $MACHINES/n1/lib/etched/before/*/member/snap/db $MACHINES/n1/mnt/fast/wal/before/*/*.wal | wc -l) = 4
revision() { etcdctl put $1 write -w fields | sed -n 's/^"Revision" : //p'; }
seen=$(revision lost)
# The first run learns the revision only from the members, and the second one only from the folder.
rm cluster/revisions.txt
interrupted n1 @{Restore a snapshot}
PATIENCE=1s sh @{Restore a snapshot}
test $(revision last) -gt $seen
ETCDCTL_ENDPOINTS=https://10.0.0.1:2379 etcdctl get last
for n in n2 n3; do ssh $n 'kill -9 $(cat pid); touch down'; done
. @{The quorum is lost for good}
. @{All addresses have changed}
(
export PATIENCE=1s
refuses '/var/lib/slip does not exist' sh cluster/manage.sh recover n1 /var/lib/slip
rm $MACHINES/n2/down
refuses 'n2 could form a second cluster' sh @{Recover the remaining data}
ssh n2 systemctl disable --now etched
sh @{Recover the remaining data}
interrupted n1 @{Recover the remaining data 2}
sh @{Recover the remaining data 2}
)
. cluster/admin/etcdctl.env
serves 1
no_copies
etcdctl get last | grep write
ssh n4 mkdir -p /var/lib/etched/member/snap
refuses 'earlier server' sh @{Add a member}
sh cluster/manage.sh add n2=10.0.0.2
has_list n1
. cluster/admin/etcdctl.env
serves 2
# Unlike n1, this member has its log in its data directory.
ssh n1 systemctl disable --now etched
PATIENCE=1s sh cluster/manage.sh recover n2 /var/lib/etched --apply
. cluster/admin/etcdctl.env
serves 1
ssh n2 'echo ETCD_QUOTA_BACKEND_BYTES=1 >>/etc/etched.env'
sh @{Restart the members}
fails 'space exceeded' etcdctl put over quota
until etcdctl alarm list | grep NOSPACE; do sleep 0.1; done
etcdctl snapshot save backup.db
ssh n2 sed -i /QUOTA_BACKEND/d /etc/etched.env
sh @{Restart the members}
sh @{Restore a snapshot} >said
grep 'NOSPACE alarm is still active' said
etcdctl alarm disarm
etcdctl put below quota
`)
	})
}

//test:long
func TestDocumentedStepsAddTLSToRunningCluster(t *testing.T) {
	Needs(t, "curl")
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, `
etchedutl cluster init --dir old n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3
by_hand 'NAME|URLS|CLUSTER' s/https/http/g
export ETCDCTL_ENDPOINTS=http://10.0.0.3:2379
etchedutl status --wait
etcdctl put /app/greeting hello
etcdctl user add root:secret
etcdctl user grant-role root root
etcdctl auth enable
export ETCDCTL_USER=root:secret
needs n3 @{Add TLS to a running cluster}
for slip in start install 'change-ca trust'; do refuses 'manage.sh add-tls' sh cluster/manage.sh $slip; done
test ! -e $MACHINES/n1/etc/etched/peer.key
refuses 'add-tls first' sh @{Add TLS to a running cluster 2}
interrupted n2 @{Add TLS to a running cluster}
refuses 'finish add-tls' sh cluster/manage.sh move n1=10.0.1.1
sh @{Add TLS to a running cluster}
etcdctl get /app/greeting | grep hello
sh @{Change an address}
ETCDCTL_ENDPOINTS=http://10.0.0.13:2379 etcdctl get /app/greeting | grep hello
. @{Add TLS to a running cluster 2}
unset ETCDCTL_USER
serves 3
sh @{Add TLS to a running cluster}
ask cluster/admin/ca.crt cluster/admin 2379/version
for port in 2379 2380; do fails curl: curl -fsS --noproxy '*' http://10.0.0.13:$port/version; done
etchedutl cluster remove n2
refuses 'add --lost' sh cluster/manage.sh remove n2
sh cluster/manage.sh remove n2 --lost
. cluster/admin/etcdctl.env
serves 2
`)
	})
}

func TestWipedSecureClusterMemberCannotVoteAgain(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, `
# The emptied member starts while nobody can tell it that it has served.
exits() { ssh $1 "systemctl start etched; flock -w 30 lock true"; tail -n 1 $MACHINES/$1/log | grep "$2"; }
. @{Bootstrap}
ssh n3 systemctl stop etched
until etcdctl put /app/greeting acknowledged; do sleep 0.1; done
for n in n1 n2; do ssh $n 'kill -9 $(cat pid); flock lock true'; done
ssh n2 rm -r /var/lib/etched/member
exits n2 'cannot fetch cluster info'
for n in n3 n1; do ssh $n systemctl start etched; done
until ETCDCTL_ENDPOINTS=https://10.0.0.3:2379 etcdctl get /app/greeting >said; do sleep 0.1; done
grep -x acknowledged said
# Neither does a machine that was installed anew, and is started like the first time.
ssh n2 'rm -r /etc/etched; sed -i /INITIAL_CLUSTER_STATE/d /etc/etched.env'
ssh n2 sh < cluster/members/n2/install.sh
grep -x ETCD_INITIAL_CLUSTER_STATE=existing $MACHINES/n2/etc/etched.env
exits n2 'already been bootstrapped'
refuses 'Remove it first' sh cluster/manage.sh add n2=10.0.0.2
`)
	})
}

func TestInstallUpdatesClusterStateFromOlderClusterDir(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, `
etchedutl cluster init n1=10.0.0.1
sed -i '/has_started/d; /redirects_clients/d' cluster/cluster.json
ssh n1 sh -s start < cluster/members/n1/install.sh
etchedutl cluster renew root
grep -x ETCD_INITIAL_CLUSTER_STATE=new cluster/members/n1/etched.env
pids=$(running)
sh cluster/manage.sh install
test "$(running)" = "$pids"
grep -x ETCD_INITIAL_CLUSTER_STATE=existing $MACHINES/n1/etc/etched.env
sh cluster/manage.sh restart
`)
	})
}

// The archive has the files and scripts of 0.1.4 for `cluster init n1=10.0.0.1 --days 30000`. Its keys serve only here.
func TestOlderClusterDirGetsSharedSettingsAndAddRefusesHarmfulOnes(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, `
tar --no-same-owner -xzf ${SAMPLE%/*}/../compat-tests/clusters/testdata/cluster-0.1.4.tar.gz
sh cluster/manage.sh start
. cluster/admin/etcdctl.env
ssh n1 'echo ETCD_MAX_TXN_OPS=200 >>/etc/etched.env'
. @{Settings for all members}
etchedutl status -w json | grep '"quotaBytes":17179869184'
ssh n4 sed -i s/=8589934592/=4000000/ /etc/etched.env
refuses 'would harm' sh @{Add a member}
grep 'quota-backend-bytes is 4000000 at n4, but 17179869184 at n1' said
grep 'max-txn-ops is 128 at n4, but 200 at n1' said
test "$(etcdctl member list | grep -c .)" = 1
test ! -e cluster/members/n4 -a ! -e $MACHINES/n4/etc/etched
ssh n4 sed -i s/=4000000/=8589934592/ /etc/etched.env
echo ETCD_MAX_TXN_OPS=200 >>cluster/settings.env
sh @{Add a member} >said 2>&1
test "$(grep -c 'serving.* / 16.0 GiB' said)" = 2
if grep -E 'Warning:|settings-differ' said; then false; fi
`)
	})
}

// No server runs here. The stand-in for systemctl sources the settings, so "value" does too.
func TestSharedSettingsOverridePackagedLinesButNotEdits(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, `
value() { (. $MACHINES/n1/etc/etched.env; eval "echo \"\$ETCD_$1\""); }
distribute() { etchedutl cluster update; ssh n1 sh -s ${1:-} <cluster/members/n1/install.sh 2>said; }
etchedutl cluster init n1=10.0.0.1
distribute
cp $MACHINES/n1/etc/etched.env first
printf '\357\273\277ETCD_QUOTA_BACKEND_BYTES="9" # small\r\nETCD_AUTO_COMPACTION_RETENTION=1h\r\n' >cluster/settings.env
echo 'ETCD_LOG_OUTPUTS=/a;touch ran $(touch ran)' >>cluster/settings.env
for mode in settings '' settings; do
  distribute $mode
  test "$(value QUOTA_BACKEND_BYTES) $(value AUTO_COMPACTION_RETENTION) $(value LOG_OUTPUTS)" = '9 1h /a;touch ran $(touch ran)'
  test ! -s said -a ! -e ran -a ! -e $MACHINES/n1/ran
done
mv cluster/settings.env kept
distribute
cmp first $MACHINES/n1/etc/etched.env
mv kept cluster/settings.env
ssh n1 'sed -i s/=8h/=2h/ /etc/etched.env; echo ETCD_QUOTA_BACKEND_BYTES=8589934592 >>/etc/etched.env'
distribute
test "$(value QUOTA_BACKEND_BYTES) $(value AUTO_COMPACTION_RETENTION)" = '8589934592 2h'
test "$(grep -c 'has its own' said)" = 2
cp $MACHINES/n1/etc/etched.env last
echo ETCD_MAX_TXN_OPS=many >>cluster/settings.env
fails 'settings.env: line 4: invalid value' sh cluster/manage.sh install
echo ETCD_HEARTBEAT_INTERVAL=200 >cluster/settings.env
ssh n1 'echo ETCD_ELECTION_TIMEOUT=500 | tee -a /etc/etched.env' >>last
for procedure in install restart start; do fails 'the settings of n1: .*election-timeout' sh cluster/manage.sh $procedure; done
cmp last $MACHINES/n1/etc/etched.env
ssh n1 "sed -i '/^# END settings.env/d' /etc/etched.env"
fails 'no line # END' ssh n1 sh <cluster/members/n1/install.sh
`)
	})
}

func TestAddingTLSFailsIfServerListensOnOtherAddress(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, `
etchedutl cluster init store-1=10.0.0.4
ssh n4 systemctl start etched
refuses 'does not answer at http://10.0.0.4:2379' env ETCHED_WAIT=0 PATIENCE=1s sh @{Add TLS to a running cluster}
grep 'listen on http://127.0.0.1:2379' said
grep ETCD_LISTEN_CLIENT_URLS said
`)
	})
}

//test:long
func TestDocumentedStepsMoveLoopbackServerToNetworkWithTLS(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, `
ssh store sh -e <<'END'
systemctl start etched
etchedutl status --wait
etcdctl put /app/greeting hello
. @{A server that listens on loopback}
etcdctl member list | grep 'https://10.0.0.5:2380, https://10.0.0.5:2379'
etcdctl get /app/greeting | grep hello
END
`)
	})
}

//test:long
func TestDocumentedStepsSplitSharedCA(t *testing.T) {
	Needs(t, "curl")
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, `
etchedutl cluster init --dir old n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3
for n in n1 n2 n3; do ssh $n sh < old/members/$n/install.sh; done
by_hand 'PEER.*FILE' 's/peer-ca/ca/; s/peer\./server./'
. old/admin/etcdctl.env
etchedutl status --wait
etcdctl put /app/greeting hello
ask old/admin/ca.crt old/admin 2380/version
grep 'share a CA' $MACHINES/n1/log
needs n2 @{Separate a shared CA}
interrupted n1 @{Separate a shared CA}
ssh n1 systemctl start etched
sh @{Separate a shared CA}
serves 3
fails curl: ask peers/members/n1/peer-ca.crt old/admin 2380/version
grep -E 'share a CA|starting with client TLS' $MACHINES/n1/log | tail -n 1 | grep starting
`)
	})
}

func TestDocumentedSingleServerProceduresWork(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, `
cat @{Restore without manage.sh} @{Restore without manage.sh 2} >restore
ssh store sh -e <<'END'
. @{A single server}
etcdctl auth status | grep 'Status: true'
etcdctl snapshot save saved
END
. $MACHINES/store/cluster/admin/etcdctl.env
refuses 'no such file' ssh store sh <restore
ssh store 'systemctl stop etched; mkdir -p own/member && ln -s /var/lib/etched/member/snap /var/lib/etched/member/wal own/member'
sed 's/snapshot restore backup.db/recover own --apply/; s/--bump-revision 1000000000 --mark-compacted//' restore | ssh store sh
etchedutl status --wait
etcdctl get /app/greeting | grep hello
ssh store mv saved backup.db
for before in /dev/null @{The disk is slow}; do
  etcdctl put /app/greeting later
  ssh store sh <$before
  ssh store sh <restore
  etchedutl status --wait
  etcdctl get /app/greeting | grep hello
done
etchedutl cluster init store-1=10.0.0.4
ssh n4 'sed -i s/127.0.0.1:2379/10.0.0.4:2379/ /etc/etched.env; systemctl start etched'
sh @{Add TLS to a running cluster}
. @{Add TLS to a running cluster 2}
etcdctl member list | grep 'https://10.0.0.4:2380, https://10.0.0.4:2379'
etcdctl snapshot save backup.db
sh @{Restore a snapshot} 2>said
grep 'authentication is off' said
ssh used mkdir -p /var/lib/etched/member/snap
fails 'earlier server' ssh used sh -s start < $MACHINES/store/cluster/members/store-1/install.sh
`)
	})
}

func TestGeneratedClusterFilesWorkWithEtcdAndStrictTLSClients(t *testing.T) {
	Needs(t, "curl")
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etcd, `
. @{Bootstrap}
etchedutl cluster add-client gateway --no-user
ask cluster/admin/ca.crt cluster/clients/gateway 2379/v3/kv/range '{"key":"AA=="}'
python3 - <<'END'
import ssl, urllib.request
context = ssl.create_default_context(cafile="cluster/admin/ca.crt")
context.verify_flags |= ssl.VERIFY_X509_STRICT
context.load_cert_chain("cluster/admin/client.crt", "cluster/admin/client.key")
urllib.request.urlopen("https://10.0.0.1:2379/version", context=context)
END
`)
	})
}
