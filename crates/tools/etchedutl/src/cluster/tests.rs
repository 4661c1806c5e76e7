//! Tests the commands' effects on the directory. `compat-tests/clusters` runs clusters with the generated files.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

fn run(directory: &Path, line: &str) -> Result<String, String> {
    let words = ["cluster"]
        .into_iter()
        .chain(line.split(' '))
        .chain(["--dir", directory.to_str().unwrap()]);
    crate::commands::run(&words.map(str::to_owned).collect::<Vec<_>>())
        .map_err(|error| error.to_string())
}

fn contents(path: &Path) -> BTreeMap<PathBuf, String> {
    match path.read_dir() {
        Ok(entries) => entries.flat_map(|entry| contents(&entry.unwrap().path())).collect(),
        Err(_) => [(path.to_owned(), std::fs::read_to_string(path).unwrap())].into(),
    }
}

#[test]
fn private_keys_are_stable_and_secret_and_ca_keys_are_never_copied() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    run(path, "init a=192.0.2.1 b=B.example,[2001:db8::2]").unwrap();
    let first = contents(path);
    for line in
        ["renew", "move-member a=a.example", "change-ca trust", "add-client ca", "change-ca sign"]
    {
        run(path, line).unwrap();
    }
    let last = contents(path);
    for (file, text) in last.iter().filter(|(_, text)| text.contains("PRIVATE KEY")) {
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{file:?}");
        assert!(file.ends_with("install.sh") || first.get(file).is_none_or(|old| old == text));
        if file.starts_with(path.join("ca")) {
            assert_eq!(last.values().filter(|other| other.contains(text.trim())).count(), 1);
        }
    }
    let settings = &last[&path.join("members/b/etched.env")];
    // Any additional gate would prevent earlier releases from starting with these settings.
    assert!(settings.contains("ETCHED_FEATURE_GATES=RedirectClients=true\n"), "{settings}");
    assert!(settings.contains("ETCD_LISTEN_PEER_URLS=https://[2001:db8::2]:2380\n"), "{settings}");
    assert!(
        settings.contains("=a=https://a.example:2380,b=https://b.example:2380\n"),
        "{settings}"
    );
    run(path, "remove b").unwrap();
    run(path, "add-member b=b.example").unwrap();
    let key = path.join("members/b/peer.key");
    let now = contents(path);
    assert!(now[&key] != first[&key] && now.values().any(|text| *text == first[&key]));
}

#[test]
fn new_token_enables_bootstrap_and_recreates_missing_root_password() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    for line in ["init a=192.0.2.1", "init --finish", "add-member b=192.0.2.2", "remove a"] {
        run(path, line).unwrap();
    }
    let password = path.join("admin/root-password");
    for is_deleted in [false, true] {
        assert_eq!(run(path, "new-token").unwrap().contains("was missing"), is_deleted);
        let files = contents(path);
        let installer = &files[&path.join("members/b/install.sh")];
        for part in ["STATE=new\n", "ROOT_PASSWORD_FILE=/", files[&password].trim()] {
            assert!(installer.contains(part), "{part}");
        }
        std::fs::remove_file(&password).unwrap();
    }
}

#[test]
fn finishing_init_sets_the_initial_cluster_state_to_existing() {
    let directory = tempfile::tempdir().unwrap();
    for (line, state) in [
        ("init a=192.0.2.1 b=192.0.2.2", "new"),
        ("renew", "new"),
        ("init --finish", "existing"),
        ("renew", "existing"),
        ("new-token", "new"),
    ] {
        run(directory.path(), line).unwrap();
        let files = contents(directory.path());
        for file in ["members/a/etched.env", "members/b/install.sh"] {
            let text = &files[&directory.path().join(file)];
            assert!(text.contains(&format!("ETCD_INITIAL_CLUSTER_STATE={state}\n")), "{line}");
        }
    }
}

#[test]
fn invalid_command_reports_error_and_changes_no_files() {
    let directory = tempfile::tempdir().unwrap();
    run(directory.path(), "init a=192.0.2.1").unwrap();
    std::fs::remove_file(directory.path().join("ca/client-1.key")).unwrap();
    let before = contents(directory.path());
    for (line, error) in [
        ("init b=192.0.2.2", "not empty"),
        ("init", "expected: etchedutl cluster init"),
        ("init b=192.0.2.2 --finish", "expected: etchedutl cluster init"),
        ("init b=b --peer-port 2379", "different ports"),
        ("add-member b", "use NAME=HOST"),
        ("add-member A=192.0.2.2", "already"),
        ("add-member b=192.0.2.1", "first host that no other member uses"),
        ("add-member b=https://b:2380", "is not a valid host"),
        ("add-member b=192.0.2.256", "is not a valid host"),
        ("add-member b=0.0.0.0", "is not a valid host"),
        ("add-member b=", "is not a valid host"),
        ("add-member b=b", "client-1.key: no such file"),
        ("add-client a/b", "is not a valid name"),
        ("add-client root", "already"),
        ("remove a", "at least one member"),
        ("remove root", "cannot be removed"),
        ("renew b", "no member or client"),
        ("renew --days 0", "--days must be"),
        ("change-ca finish", "the next one is trust"),
    ] {
        let output = run(directory.path(), line).unwrap_err();
        assert!(output.contains(error), "{line}: {output}");
        assert!(contents(directory.path()) == before, "{line}");
    }
}

#[test]
fn list_sorts_by_expiry_and_no_certificate_outlasts_its_ca() {
    let directory = tempfile::tempdir().unwrap();
    run(directory.path(), "init a=192.0.2.1 --days 10").unwrap();
    run(directory.path(), "renew a --days 9000").unwrap();
    let rows: Vec<serde_json::Value> =
        serde_json::from_str(&run(directory.path(), "list -w json").unwrap()).unwrap();
    assert!(rows[0]["file"].as_str().unwrap().ends_with("admin/client.crt"));
    let days: Vec<_> = rows.iter().map(|row| row["daysLeft"].as_i64().unwrap()).collect();
    assert!(matches!(days[..], [9..=10, 3649..=3650, _, _, 3649..=3650]), "{days:?}");
}

#[test]
fn plan_format_1_is_read_and_newer_format_is_rejected() {
    const PLAN: &str = r#"{"format":1,"token":"t","client_port":1,"peer_port":2,"days":3,"signing_ca":1,
        "other_ca":null,"members":[{"name":"b","hosts":["b"],"joins":true}],"clients":[{"name":"c","is_user":true}]}"#;
    let directory = tempfile::tempdir().unwrap();
    run(directory.path(), "init a=192.0.2.1").unwrap();
    let file = directory.path().join("cluster.json");
    std::fs::write(&file, PLAN).unwrap();
    run(directory.path(), "renew b c").unwrap();
    std::fs::write(&file, PLAN.replacen('1', "2", 1)).unwrap();
    assert!(run(directory.path(), "renew").unwrap_err().contains("newer etchedutl"));
}

#[test]
fn days_flag_of_one_renewal_does_not_affect_later_renewals() {
    let directory = tempfile::tempdir().unwrap();
    for line in ["init a=192.0.2.1", "renew root --days 2", "renew"] {
        run(directory.path(), line).unwrap();
    }
    let rows: serde_json::Value =
        serde_json::from_str(&run(directory.path(), "list -w json").unwrap()).unwrap();
    assert!(rows[0]["daysLeft"].as_i64() > Some(300));
}

#[test]
fn regenerated_missing_key_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    run(directory.path(), "init a=192.0.2.1").unwrap();
    for line in ["renew", "add-client web"] {
        std::fs::remove_file(directory.path().join("admin/client.key")).unwrap();
        assert!(run(directory.path(), line).unwrap().contains("admin/client.key was missing"));
    }
    assert!(!run(directory.path(), "renew").unwrap().contains("missing"));
}

#[test]
fn change_ca_steps_are_idempotent() {
    let directory = tempfile::tempdir().unwrap();
    run(directory.path(), "init a=192.0.2.1").unwrap();
    for line in ["change-ca trust", "change-ca sign", "change-ca finish"] {
        run(directory.path(), line).unwrap();
        let before = contents(directory.path());
        run(directory.path(), line).unwrap();
        assert!(contents(directory.path()) == before, "{line}");
    }
}

#[test]
fn init_warns_only_for_even_member_count() {
    let members = ["a=a", "b=b", "c=c", "d=d"];
    for (count, expects_warning) in [(1, false), (2, true), (3, false), (4, true)] {
        let directory = tempfile::tempdir().unwrap();
        let output =
            run(directory.path(), &format!("init {}", members[..count].join(" "))).unwrap();
        assert_eq!(output.contains("Warning"), expects_warning, "{output}");
    }
}
