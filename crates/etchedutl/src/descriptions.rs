//! A description and examples of each command, for `--help` and the manual page.

/// Each entry holds a command's name without the tool name, its description, and the arguments of its examples.
const TEXTS: &[(&str, &str, &[&str])] = &[
    (
        "",
        "Works on snapshots, data directories and backups of etched and of etcd, and shows a cluster in a\nbrowser. It has the commands of etcdutl. To read and write keys, use etcdctl.",
        &["console", "snapshot status snapshot.db"],
    ),
    (
        "backup",
        "Stores every revision of a running etcd or etched, and restores any point in time. The location of\na backup is a folder, or a prefix in an object store.",
        &["backup run --to /var/backups/etcd", "backup list --from /var/backups/etcd"],
    ),
    (
        "backup diff",
        "Lists the keys that were created, changed or deleted between two points in time or revisions.\nWithout a second one, it compares with the end of the backup.",
        &["backup diff '5m ago' --prefix /shop/ --from /var/backups/etcd"],
    ),
    (
        "backup history",
        "Shows each change of one key that the backup has, also those that the cluster has compacted.",
        &["backup history /shop/color --from /var/backups/etcd"],
    ),
    (
        "backup list",
        "Shows the timelines of a backup, with the revisions and times that can be restored.",
        &["backup list --from /var/backups/etcd"],
    ),
    (
        "backup prune",
        "Removes old data. It keeps each revision of the last hours, and one state of each of the last days.",
        &["backup prune --from /var/backups/etcd --keep-hourly 48 --keep-daily 30 --dry-run"],
    ),
    (
        "backup restore",
        "Restores a point in time into a new data directory or a snapshot file. With --prefix or --only-key,\nit shows which keys of the running cluster differ, and changes them only with --apply.",
        &[
            "backup restore --at '5m ago' --from /var/backups/etcd --data-dir restored.etcd",
            "backup restore --at '5m ago' --from /var/backups/etcd --prefix /shop/",
            "backup restore --from /var/backups/etcd --to etcd-3.6 --data-dir back.etcd",
        ],
    ),
    (
        "backup run",
        "Follows a running cluster and stores each revision, until SIGTERM or Ctrl-C. After an interruption,\nthe same command continues. A backup contains all secrets of the cluster: --recipient encrypts it.",
        &["backup run --endpoints http://127.0.0.1:2379 --to /var/backups/etcd"],
    ),
    (
        "backup status",
        "Fails if the backup is too far behind, or if an object that a restore needs is missing or damaged.",
        &["backup status --from /var/backups/etcd --max-behind 5m"],
    ),
    (
        "backup verify",
        "Restores a revision into a temporary folder. With --endpoints, it compares the hash with the cluster's.",
        &["backup verify --from /var/backups/etcd --endpoints http://127.0.0.1:2379"],
    ),
    (
        "cluster",
        "Makes and maintains the certificates and settings of a cluster with TLS and users. It only writes\nfiles into one folder, and never replaces a key. The script manage.sh in that folder brings them to the machines.",
        &["cluster init n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3", "cluster list"],
    ),
    (
        "cluster add-client",
        "Writes a folder with a certificate and etcdctl's variables. The name is that of the client's user.",
        &["cluster add-client web"],
    ),
    (
        "cluster add-member",
        "Writes the folder of a member that joins the running cluster, and prints the next commands.",
        &["cluster add-member n4=10.0.0.4"],
    ),
    (
        "cluster change-ca",
        "Replaces both CAs. The step trust adds new CAs, sign renews all certificates with them, and finish\nremoves the old CAs. After each step, install the files at all members and clients.",
        &["cluster change-ca trust"],
    ),
    (
        "cluster init",
        "Writes a CA for members, a CA for clients, a folder for each member, and one for the administrator.\nThe first host of a member is in its URLs. All of its hosts are in its certificates.\nmanage.sh runs it with --finish when the members have started.",
        &[
            "cluster init n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3",
            "cluster init n1=n1.example.com,10.0.0.1 --dir store",
            "cluster init --finish",
        ],
    ),
    (
        "cluster list",
        "Shows when each certificate of the folder expires, the earliest first.",
        &["cluster list -w json"],
    ),
    (
        "cluster move-member",
        "Gives a member other hosts, with new certificates and settings.",
        &["cluster move-member n1=10.0.0.11"],
    ),
    (
        "cluster new-token",
        "Writes a new cluster token into the settings. It keeps old members out of a restored cluster.",
        &["cluster new-token"],
    ),
    (
        "cluster remove",
        "Takes members or clients out of the settings, and moves their files away. It revokes nothing.",
        &["cluster remove n3"],
    ),
    (
        "cluster renew",
        "Makes new certificates for the same keys: of all members and clients, or of the named ones.",
        &["cluster renew", "cluster renew web root"],
    ),
    (
        "completion",
        "Prints a script that completes commands and flags in a shell.",
        &["completion bash"],
    ),
    (
        "console",
        "Serves a web page on 127.0.0.1 with the keys, their history and the members of a running etcd or\netched. The page changes nothing without --write.",
        &["console --endpoints http://127.0.0.1:2379"],
    ),
    (
        "defrag",
        "Makes the file of a stopped member of etched or etcd smaller. For a running member, use etcdctl defrag.",
        &["defrag --data-dir default.etcd"],
    ),
    (
        "hashkv",
        "Prints the hash of the keys and their history in a snapshot, or in the file of a stopped member.\nMembers with the same data and the same compaction have the same hash at the same revision.",
        &["hashkv default.etcd/member/snap/db"],
    ),
    (
        "help",
        "Shows the description, the flags and examples of a command.",
        &["help snapshot restore"],
    ),
    (
        "migrate",
        "Checks whether etched can convert a data directory of etcd, rehearses the move on copies of its\nfiles, copies a running etcd, or writes a data directory for the way back to etcd 3.5 or later.",
        &[
            "migrate --check --data-dir /var/lib/etcd",
            "migrate --rehearse first.db --data-dir copy --settings /etc/default/etcd",
            "migrate --from http://127.0.0.1:2379 --data-dir copy.etcd",
            "migrate --to etcd --data-dir default.etcd --out-dir back.etcd",
            "migrate --to etcd-3.5 --data-dir default.etcd --in-place",
        ],
    ),
    (
        "recover",
        "Compares the data directories that are left after a cluster has lost its quorum. With --apply, it\nmakes the data directory of a new cluster from the most advanced one.",
        &["recover a.etcd b.etcd", "recover a.etcd b.etcd --apply --data-dir recovered.etcd"],
    ),
    (
        "snapshot",
        "Reads snapshots of etched and of etcd. To make one, use etcdctl snapshot save.",
        &["snapshot status snapshot.db"],
    ),
    (
        "snapshot restore",
        "Makes a new data directory from a snapshot. For a cluster, restore each member from the same file,\nwith its own --name and peer URLs, and the same --initial-cluster.",
        &[
            "snapshot restore snapshot.db --data-dir restored.etcd",
            "snapshot restore snapshot.db --to etcd-3.5 --data-dir back.etcd",
        ],
    ),
    (
        "snapshot status",
        "Prints the hash, the revision, the number of keys and the size of a snapshot.",
        &["snapshot status snapshot.db -w table"],
    ),
    (
        "status",
        "Asks all members of a running etcd or etched, and prints each finding with its evidence and the next\ncommand. It changes nothing. The exit code is 0 without a finding, 2 with one, 3 if the cluster takes\nno writes, and 5 if its health is not known. With --wait, it is 0 as soon as all members serve.",
        &["status --endpoints http://127.0.0.1:2379", "status --wait=2m -w json"],
    ),
    (
        "version",
        "Prints the version of etcd whose commands the tool has, and that of etched.",
        &["version"],
    ),
];

/// The description and the examples of a command, such as `backup run`.
pub(crate) fn find(command: &str) -> Option<(&'static str, &'static [&'static str])> {
    TEXTS.iter().find(|(name, ..)| *name == command).map(|(_, text, examples)| (*text, *examples))
}
