//! A description and examples of each command, for `--help` and the manual page.

/// Each entry holds a command's name without the tool name, its description, and the arguments of its examples.
const TEXTS: &[(&str, &str, &[&str])] = &[
    (
        "",
        "Works with the snapshots, data directories and backups of etched and etcd, and inspects running\nclusters. It includes the commands of etcdutl. To read and write single keys, use etcdctl.",
        &["console", "snapshot status snapshot.db"],
    ),
    (
        "backup",
        "Stores every revision of a running etcd or etched cluster, so that you can restore any point in\ntime. A backup is kept in a directory, or under a prefix in an object store.",
        &["backup run --to /var/backups/etcd", "backup list --from /var/backups/etcd"],
    ),
    (
        "backup diff",
        "Lists the keys that were created, modified or deleted between two points in time or two revisions.\nIf you give only one, it is compared with the end of the backup.",
        &["backup diff '5m ago' --prefix /shop/ --from /var/backups/etcd"],
    ),
    (
        "backup history",
        "Shows every change to one key in the backup, including changes that the cluster has compacted.",
        &["backup history /shop/color --from /var/backups/etcd"],
    ),
    (
        "backup list",
        "Shows the timelines in a backup, with the revisions and times that can be restored.",
        &["backup list --from /var/backups/etcd"],
    ),
    (
        "backup prune",
        "Removes old data from a backup. It keeps every revision from recent hours, and one restore point for\neach recent day.",
        &["backup prune --from /var/backups/etcd --keep-hourly 48 --keep-daily 30 --dry-run"],
    ),
    (
        "backup restore",
        "Restores a point in time to a new data directory or a snapshot file. With --prefix or --only-key, it\nshows which keys differ in the running cluster, and restores them only if you add --apply.",
        &[
            "backup restore --at '5m ago' --from /var/backups/etcd --data-dir restored.etcd",
            "backup restore --at '5m ago' --from /var/backups/etcd --prefix /shop/",
            "backup restore --from /var/backups/etcd --to etcd-3.6 --data-dir back.etcd",
        ],
    ),
    (
        "backup run",
        "Watches a running cluster and stores every revision until it receives SIGTERM or Ctrl-C. To resume\nafter an interruption, run the same command again. A backup contains all secrets stored in the\ncluster, so consider encrypting it with --recipient.",
        &["backup run --endpoints http://127.0.0.1:2379 --to /var/backups/etcd"],
    ),
    (
        "backup status",
        "Fails if the backup lags too far behind, or if an object needed for a restore is missing or corrupt.",
        &["backup status --from /var/backups/etcd --max-behind 5m"],
    ),
    (
        "backup verify",
        "Restores a revision to a temporary directory. With --endpoints, it also checks that the restored\ndata has the same hash as the cluster's data.",
        &["backup verify --from /var/backups/etcd --endpoints http://127.0.0.1:2379"],
    ),
    (
        "cluster",
        "Creates and maintains the certificates and settings for a cluster with TLS and authentication. These\ncommands write only to one local directory, and never replace a private key. The script manage.sh\nin that directory installs the files on the machines.",
        &["cluster init n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3", "cluster list"],
    ),
    (
        "cluster add-client",
        "Creates a directory with a client certificate and environment variables for etcdctl. The name is the\nuser that the client authenticates as.",
        &["cluster add-client web"],
    ),
    (
        "cluster add-member",
        "Creates the directory for a member that will join the running cluster, and prints the commands to\nrun next.",
        &["cluster add-member n4=10.0.0.4"],
    ),
    (
        "cluster change-ca",
        "Replaces both CAs in three steps: trust adds the new CAs, sign reissues all certificates with them,\nand finish removes the old CAs. After each step, install the files on all members and clients.",
        &["cluster change-ca trust"],
    ),
    (
        "cluster check-settings",
        "Reads the output of a member's `install.sh show` from standard input, and fails if the server would\nnot start with those settings. With --compare, it also asks the running members for their settings.\nmanage.sh runs this command itself.",
        &["cluster check-settings n4 --compare < shown.txt"],
    ),
    (
        "cluster init",
        "Creates a peer CA, a client CA, and a directory for each member and for the administrator. A\nmember's URLs use its first host, and its certificates cover all of its hosts. After the members\nhave started, manage.sh runs this command again with --finish.",
        &[
            "cluster init n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3",
            "cluster init n1=n1.example.com,10.0.0.1 --dir store",
            "cluster init --finish",
        ],
    ),
    (
        "cluster list",
        "Shows when each certificate in the directory expires, starting with the earliest.",
        &["cluster list -w json"],
    ),
    (
        "cluster move-member",
        "Changes the hosts of a member, and creates matching certificates and settings.",
        &["cluster move-member n1=10.0.0.11"],
    ),
    (
        "cluster new-token",
        "Writes a new cluster token to the settings, which keeps old members out of a restored cluster.\nMembers that start without data then form a new, empty cluster.",
        &["cluster new-token"],
    ),
    (
        "cluster remove",
        "Removes members or clients from the settings, and moves their files aside. Their certificates are\nnot revoked.",
        &["cluster remove n3"],
    ),
    (
        "cluster renew",
        "Issues new certificates for the existing keys of the named members and clients, or of all of them if\nyou give no names.",
        &["cluster renew", "cluster renew web root"],
    ),
    (
        "cluster update",
        "Checks settings.env, and writes its settings into each member's install.sh. It also updates the\nscripts of a directory that an earlier release wrote. manage.sh runs this command itself.",
        &["cluster update"],
    ),
    (
        "completion",
        "Prints a shell script that completes commands and flags.",
        &["completion bash"],
    ),
    (
        "console",
        "Serves a web console on 127.0.0.1 that shows the keys, history and members of a running etcd or\netched cluster. The console is read-only unless you pass --write.",
        &["console --endpoints http://127.0.0.1:2379"],
    ),
    (
        "defrag",
        "Shrinks the database file of a stopped etched or etcd member. For a running member, use etcdctl\ndefrag.",
        &["defrag --data-dir default.etcd"],
    ),
    (
        "du",
        "Lists the prefixes and keys below a prefix, largest first, with their number of keys, their current\nbytes and the bytes of their history. It needs an etched member, and permission to read the prefix.",
        &["du", "du /billing/ --limit 50 -w json"],
    ),
    (
        "hashkv",
        "Prints the hash of the keys and their history in a snapshot, or in a stopped member's database file.\nAt a given revision, members with the same data and the same compaction revision have the same hash.",
        &["hashkv default.etcd/member/snap/db"],
    ),
    ("help", "Shows the description, flags and examples of a command.", &["help snapshot restore"]),
    (
        "keys",
        "Shows the history of keys, rolls them back, and exports or imports them. It needs permission only\nfor those keys. It reads the running cluster, a snapshot file or a backup.",
        &["keys history --prefix /shop/", "keys restore --prefix /shop/ --revision 41"],
    ),
    (
        "keys diff",
        "Lists the keys that were created, changed or deleted between two revisions, with the differences of\ntheir values. If you give only one, it is compared with the newest. Times need a backup.",
        &[
            "keys diff 41 --prefix /shop/",
            "keys diff 9:00 9:30 --prefix /shop/ --from /var/backups/etcd",
        ],
    ),
    (
        "keys export",
        "Writes the keys of a prefix at one revision as sorted YAML. Secrets are not masked. Keys with a lease\nare skipped by default.",
        &["keys export --prefix /shop/ --output shop.yaml"],
    ),
    (
        "keys history",
        "Lists every change to a key or a prefix, oldest first, including deletions. It says so if earlier\nchanges were compacted.",
        &["keys history /shop/color", "keys history --prefix /shop/ --from /var/backups/etcd"],
    ),
    (
        "keys import",
        "Shows how the cluster differs from a file that \"keys export\" wrote, or from standard input for -. With\n--apply, it creates the missing keys. Overwriting and deleting each need a flag.",
        &["keys import shop.yaml", "keys import shop.yaml --overwrite --delete"],
    ),
    (
        "keys restore",
        "Shows how the cluster differs from an earlier revision. With --apply, it creates the missing keys.\nOverwriting and deleting each need a flag.",
        &[
            "keys restore --prefix /shop/ --revision 41",
            "keys restore --only-key /shop/color --snapshot-file backup.db --overwrite",
        ],
    ),
    (
        "migrate",
        "Moves data between etcd and etched. It can check whether an etcd data directory can be converted,\nrehearse the migration on copies, copy a running etcd, or convert a data directory back to etcd 3.5\nor later.",
        &[
            "migrate --check --data-dir /var/lib/etcd",
            "migrate --rehearse first.db --data-dir copy --settings /etc/default/etcd",
            "migrate --from http://127.0.0.1:2379 --data-dir copy.etcd",
            "migrate --from http://127.0.0.1:2379 --snapshot-file copy.db --follow",
            "migrate --to etcd --data-dir default.etcd --out-dir back.etcd",
            "migrate --to etcd-3.5 --data-dir default.etcd --in-place",
        ],
    ),
    (
        "quota",
        "Limits the bytes of current data and history below a prefix, for the whole cluster. A write that would\nexceed a quota fails, and other prefixes are unaffected. Members that run etcd enforce nothing.",
        &["quota set /billing/ 512MiB", "quota list"],
    ),
    (
        "quota list",
        "Shows the quotas of the prefixes that you may read, and how much of each is used.",
        &["quota list -w json"],
    ),
    (
        "quota remove",
        "Removes the quota of a prefix. It needs the root role.",
        &["quota remove /billing/"],
    ),
    (
        "quota set",
        "Sets or changes the quota of a prefix, with immediate effect. The size is a number of bytes, or has a\nunit such as MB or MiB. It needs the root role.",
        &["quota set /billing/ 512MiB"],
    ),
    (
        "recover",
        "Compares the data directories that remain after a cluster has lost its quorum. With --apply, it\ncreates the data directory for a new cluster from the most up-to-date one.",
        &["recover a.etcd b.etcd", "recover a.etcd b.etcd --apply --data-dir recovered.etcd"],
    ),
    (
        "snapshot",
        "Inspects and restores snapshots of etched and etcd. To take a snapshot, use etcdctl snapshot save.",
        &["snapshot status snapshot.db"],
    ),
    (
        "snapshot restore",
        "Creates a new data directory from a snapshot. To restore a cluster, restore every member from the\nsame file with the same --initial-cluster, but with its own --name and peer URLs.",
        &[
            "snapshot restore snapshot.db --data-dir restored.etcd",
            "snapshot restore snapshot.db --to etcd-3.5 --data-dir back.etcd",
        ],
    ),
    (
        "snapshot status",
        "Prints the hash, revision, key count and size of a snapshot.",
        &["snapshot status snapshot.db -w table"],
    ),
    (
        "status",
        "Queries all members of a running etcd or etched cluster, and prints each problem with its evidence\nand a command to run next. It changes nothing. The exit code is 0 if the cluster is healthy, 2 if it\nhas a problem, 3 if it cannot accept writes, and 5 if its health is unknown. With --wait, the\ncommand exits with 0 as soon as all members are serving.",
        &["status --endpoints http://127.0.0.1:2379", "status --wait=2m -w json"],
    ),
    (
        "top",
        "Shows who sends the most requests, which prefixes are busiest, which watchers lag, and who holds and\nawaits locks, on all etched members. A user without the root role sees only their own calls.",
        &["top", "top -w json"],
    ),
    (
        "version",
        "Prints the etcd version that this tool is compatible with, and the version of etched.",
        &["version"],
    ),
];

/// The description and the examples of a command, such as `backup run`.
pub(crate) fn find(command: &str) -> Option<(&'static str, &'static [&'static str])> {
    TEXTS.iter().find(|(name, ..)| *name == command).map(|(_, text, examples)| (*text, *examples))
}
