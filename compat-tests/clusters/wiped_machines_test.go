package clusters

import (
	"testing"

	. "etched.local/compat-tests/support/harness"
)

// wipeChecks are functions for the scripts. `starts_empty` expects a new cluster with authentication.
// `doubts REASON` expects that the token and the state stay. It makes the start of n1 fail, to avoid the wait for a quorum.
const wipeChecks = `
token() { grep '"token"' cluster/cluster.json; }
wipe() { for n; do ssh $n 'systemctl stop etched; rm -rf /var/lib/etched/member'; done; }
is_existing() { if grep STATE=new cluster/members/*/etched.env $MACHINES/*/etc/etched.env; then false; fi; }
starts_empty() {
  old=$(token)
  ETCHED_WAIT=60 sh cluster/manage.sh start >said
  grep 'Starting an empty cluster' said
  test "$(token)" != "$old"
  is_existing
  etcdctl get /app/greeting -w fields | grep '"Count" : 0'
  etcdctl put /app/greeting hello
  serves $1
}
doubts() {
  old=$(token)
  touch $MACHINES/n1/broken
  refuses "$1" env ETCHED_WAIT=0 sh cluster/manage.sh start
  rm -f $MACHINES/n1/broken
  test "$(token)" = "$old"
  is_existing
}
`

func TestStartCreatesEmptyClusterOnWipedMachines(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, wipeChecks+`
. @{Bootstrap}
sh cluster/manage.sh start
serves 3
wipe n1 n2
ssh n3 rm -r /var/lib/etched/member
doubts 'is running with the data'
wipe n3
# The service manager has tried to start this member.
ssh n1 'systemctl start etched; flock -w 30 lock true'
# This one is a replacement, on a machine that was installed anew.
etchedutl cluster remove n2
etchedutl cluster add-member n2=10.0.0.2
rm -r $MACHINES/n2 cluster/admin/root-password
ssh n3 'mkdir -p /var/lib/etched/before/1/member/snap; echo kept >/var/lib/etched/before/1/member/snap/db'
starts_empty 3
grep kept $MACHINES/n3/lib/etched/before/1/member/snap/db
`)
	})
}

func TestStartCreatesEmptyClusterOnWipedSingleServer(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, wipeChecks+`
etchedutl cluster init n1=10.0.0.1
. cluster/admin/etcdctl.env
ssh n1 'echo ETCD_WAL_DIR=/mnt/fast/wal >>/etc/etched.env'
printf '%s\n' 'a / ext4' 'b /mnt/fast ext4' 'c /var/lib/etch ext4' '#d /mnt/fast/wal ext4' >$MACHINES/n1/etc/fstab
sh cluster/manage.sh start
etcdctl put /app/greeting hello
ssh n1 'systemctl stop etched; cp /var/lib/etched/member/snap/db .'
refuses '/var/lib/slip does not exist' sh cluster/manage.sh recover n1 /var/lib/slip --apply
is_existing
wipe n1
doubts 'n1: /mnt/fast/wal/.*wal exists'
ssh n1 'rm /mnt/fast/wal/*; install -D db /var/lib/etched/member/snap/db'
doubts 'db exists, and may have data'
wipe n1
ssh n1 'systemctl start etched; flock -w 30 lock true'
starts_empty 1
`)
	})
}

func TestStartRefusesEmptyClusterIfAnyMachineMayHaveData(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, wipeChecks+`
etchedutl cluster init n1=10.0.0.1 n2=10.0.0.2
etchedutl cluster init --finish
ssh n1 true
after() {
  rm -rf $MACHINES/n2
  ssh n2 sh <cluster/members/n2/install.sh
  ssh n2 "cd /var/lib/etched; $1"
  doubts "$2"
}
wal='echo ETCD_WAL_DIR=/mnt/slow/wal >>/etc/etched.env'
after 'touch $MACHINE/down' 'No route'
for file in member/snap/db member/wal/0.wal moved/snap/db staged.db lost+found/12; do
  after "install -D /dev/null $file" "$file exists"
done
after 'ln -s /mnt/absent member' 'member exists'
after "$wal" 'directory /mnt/slow/wal does not exist'
after "$wal; mkdir -p /mnt/slow/wal; echo 'LABEL=a /mnt/slow/ ext4 nofail' >/etc/fstab" '/mnt/slow is not mounted'
after 'mkdir -p /etc/systemd/system; echo Where=$PWD/member >/etc/systemd/system/a.mount' 'member is not mounted'
after 'echo ETCD_CONFIG_FILE=/etc/etched.yaml >>/etc/etched.env' 'has a config file'
after 'echo ETCD_INITIAL_CLUSTER=n4=https://10.0.0.4:2380 >>/etc/etched.env' 'n4, which is missing'
# As on a network volume, root cannot read everything.
(
export ETCHED_SSH='setpriv --inh-caps=-all --bounding-set=-dac_override,-dac_read_search ssh'
after 'mkdir -m 0 member' 'cannot read /var/lib/etched'
)
cp "$SAMPLE" other.env
export SAMPLE=$PWD/other.env
echo EnvironmentFile=/etc/default/etcd >other.service
after true 'settings outside'
`)
	})
}

func TestInterruptedAddResumesAfterFailedRestore(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, wipeChecks+`
etchedutl cluster init n1=10.0.0.1
. cluster/admin/etcdctl.env
sh cluster/manage.sh start
etcdctl put /app/greeting hello
etcdctl snapshot save backup.db
ssh n2 true
touch $MACHINES/n2/broken
fails 'service failed' sh cluster/manage.sh add n2=10.0.0.2
rm -f $MACHINES/n2/broken
ssh n1 systemctl stop etched
cp cluster/cluster.json before.json
ETCDCTL_COMMAND_TIMEOUT=1s fails 'bump-revision' sh cluster/manage.sh restore backup.db slip
cmp before.json cluster/cluster.json
is_existing
ssh n1 systemctl start etched
sh cluster/manage.sh add n2=10.0.0.2
. cluster/admin/etcdctl.env
serves 2
`)
	})
}
