//! Why targets are missed, for the last table of `docs/PERFORMANCE.md`.

/// Why a target is missed: a scenario, or several that begin so (`put-`), the beginning of the figure, and the reason.
/// The first line that fits counts.
const REASONS: &[(&str, &str, &str)] = &[
    ("kubernetes", "CPU", "each member syncs, and wakes several threads for each write"),
    ("kubernetes", "p99", "a few slow syncs determine this figure, so it differs from run to run"),
    (
        "put-1",
        "server CPU",
        "the sync and the wake-ups remain ([what was tried](decisions/0088-what-a-write-costs-at-low-rates.md))",
    ),
    ("rates", "", "the same as for one client"),
    ("cluster-put-1", "server CPU", "as for a single member, and each member has to sync"),
    (
        "cluster-rates",
        "",
        "each member syncs, and passes each entry through three threads, so that a hanging disk stops no heartbeat. etcd answers later, so more of its writes share a sync",
    ),
    (
        "put-",
        "server CPU per op at 70 %",
        "etched answers sooner, so fewer requests share a sync and its wake-ups",
    ),
    ("txn", "server CPU per op at 70 %", "the same as for Puts"),
    ("put-", "p99", "one slow sync can determine this figure, so it differs from run to run"),
    (
        "watch-one",
        "p99",
        "the load has 20 Puts a second, so a single slow Put can determine this figure",
    ),
    ("watch-many", "server CPU", "the figure includes the Puts that cause the events"),
    ("expire", "p99 during / before", FAST_BEFORE),
    ("resume", "p99 during / before", FAST_BEFORE),
    (
        "resume",
        "until done",
        "while clients write, etched pauses after each part of the old events, so that the writes stay fast",
    ),
    (
        "start",
        "resident memory",
        "about 10 MiB of it are pages of the program and of its libraries",
    ),
    (
        "tenfold-",
        "p99 during / before",
        "a sync of the log waits for a sync of the store's file, which takes a few milliseconds ([what was tried](decisions/0008-copies-and-removals-in-slices.md))",
    ),
    ("keys", "SIGTERM", READS_ALL),
    ("tenfold-keys", "SIGTERM", READS_ALL),
    ("tenfold-keys", "kill", READS_ALL),
    (
        "page",
        "server CPU",
        "about 40 % of it is spent on reading the file of the store and on its checksums",
    ),
    (
        "catch-up",
        "",
        "the member checks the rows of the snapshot and writes them into a new store ([decision 0047](decisions/0047-a-new-store-is-not-read-back.md)); etcd renames a file",
    ),
    (
        "takeover",
        "",
        "a single thread compresses the records and writes them into redb ([what was tried](decisions/0047-a-new-store-is-not-read-back.md))",
    ),
    (
        "moving",
        "peak memory of the restore",
        "the restore builds the key index to check the store, and has 48 MiB of buffers",
    ),
];
const FAST_BEFORE: &str =
    "etched's latency before is so low that a few milliseconds are a large ratio";
const READS_ALL: &str = "two threads read and check the whole file ([decision 0011](decisions/0011-the-index-is-built-at-each-start.md))";

/// The reason for a figure of a scenario, if it is known.
pub(super) fn reason(scenario: &str, figure: &str) -> Option<&'static str> {
    let fits = |(load, what, _): &&(&str, &str, &str)| {
        let of_several = load.ends_with('-') && scenario.starts_with(load);
        (of_several || scenario == *load) && figure.starts_with(what)
    };
    REASONS.iter().find(fits).map(|(_, _, reason)| *reason)
}
