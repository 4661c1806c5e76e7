//! Tests with settings files in their common formats.

use etched_fuzz::{Target, shape};

use super::*;

/// Reviews the first of these files. `<dir>` stands for their directory.
fn reviewed(files: &[(&str, &str)]) -> Result<Review, String> {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text.replace("<dir>", dir.path().to_str().unwrap())).unwrap();
    }
    review(Some(&dir.path().join(files[0].0)), None)
}

#[test]
fn settings_are_found_in_systemd_units_compose_and_env_files() {
    let unit = |rest| format!("[Unit]\nDescription=100%x\n[Service]\n{rest}\n");
    let compose = |rest| {
        format!(
            "services:\n  app: {{image: $UNSET}}\n  db:\n    image: example.com:5000/etcd:v3.5.16\n    {rest}\n"
        )
    };
    for text in [
        unit("ExecStart=/usr/bin/etcd \\\n# --no-such-flag \\\n  --quota-backend-bytes '7' $UNSET"),
        unit("Environment=A=b \"ETCD_QUOTA_BACKEND_BYTES=7\"\nExecStart=-/usr/bin/etcd"),
        unit("EnvironmentFile=-<dir>/%p\nEnvironment=ETCD_QUOTA_BACKEND_BYTES=1\nExecStart=etcd"),
        unit("EnvironmentFile=<dir>/.env\nEnvironmentFile=-<dir>/none\nExecStart=etcd $FLAGS"),
        unit(
            "Environment=N=7\nExecStart=/bin/bash -c \"GOMAXPROCS=$(nproc) etcd --quota-backend-bytes=\\\"${N}\\\"\"",
        ),
        unit("WorkingDirectory=<dir>\nExecStart=etcd --config-file conf/etcd.yml"),
        compose("command: >\n      etcd --name a\n      --quota-backend-bytes ${UNSET:-7}"),
        compose("entrypoint: /usr/local/bin/etcd\n    command: [--quota-backend-bytes, 7]"),
        compose("command: $FLAGS"),
        compose(
            "command: [sh, -ec, 'exec etcd --quota-backend-bytes=$$N']\n    environment: [N=7]",
        ),
        compose(
            "environment: {ETCD_QUOTA_BACKEND_BYTES: 7}\n  init: {image: etcd, command: etcdctl version}",
        ),
        compose("env_file: etcd"),
        compose("env_file: commented"),
        unit(
            "StateDirectory=a\nExecStart=etcd --data-dir $STATE_DIRECTORY --quota-backend-bytes 7",
        ),
        compose("command: etcd --config-file=/c/etcd.yml\n    volumes: ['./conf:/c:ro']"),
        compose(
            "environment: [ETCD_CONFIG_FILE=/c]\n    volumes: [{source: ./conf/etcd.yml, target: /c}]",
        ),
        "ETCD_NAME=a\nETCD_QUOTA_BACKEND_BYTES=7".to_owned(),
        "[Member]\nETCD_NAME=a\n\n[Limits]\nas agreed\nETCD_QUOTA_BACKEND_BYTES=7".to_owned(),
        unit("EnvironmentFile=<dir>/sections\nExecStart=etcd"),
        "name: a\nquota-backend-bytes: 7".to_owned(),
        "OPTIONS=\"--name a \\\n --quota-backend-bytes=7\"".to_owned(),
    ] {
        let with_cr = format!("# etcd\n{text}").replace('\n', "\r");
        for text in [format!("\u{feff}{}", text.replace('\n', "\r\n")), with_cr, text] {
            let review = reviewed(&[
                ("etcd.service", &text),
                ("etcd", "ETCD_QUOTA_BACKEND_BYTES=7"),
                ("sections", "[Member]\nETCD_QUOTA_BACKEND_BYTES=7"),
                ("commented", "ETCD_QUOTA_BACKEND_BYTES='7' # it's small"),
                (".env", "FLAGS='--name a --quota-backend-bytes 7'"),
                ("conf/etcd.yml", "quota-backend-bytes: 7"),
            ]);
            let review = review.expect(&text);
            assert!(review.refused.is_empty(), "{text}: {review:?}");
            assert_eq!(review.member.unwrap().quota_bytes, Some(7), "{text}");
        }
    }
}

#[test]
fn options_of_other_programs_are_noted_but_not_parsed_as_flags() {
    for (name, value) in [
        ("ETCDCTL_OPTS", "--endpoints=http://127.0.0.1:2379 --user root:secret"),
        ("BACKUP_ARGS", "--name secret"),
        ("ETCD_EXPORTER_FLAGS", "--port 9000"),
    ] {
        let text =
            format!("ETCD_NAME=a\nETCD_EXTRA_FLAGS=--quota-backend-bytes=7\n{name}='{value}'");
        let review = reviewed(&[("etcd", &text)]).unwrap();
        assert!(review.refused.is_empty(), "{review:?}");
        let notes = review.notes.join("\n");
        assert!(notes.contains(&format!("{name} were not checked")), "{notes}");
        assert!(!notes.contains("secret"), "{notes}");
        assert_eq!(review.member.unwrap().quota_bytes, Some(7));
    }
}

#[test]
fn rejected_flag_is_found_in_drop_ins_and_any_compose_service() {
    let drop_in = ("a.service.d/v2.conf", "[Service]\nExecStart=\nExecStart=etcd --enable-v2");
    for (text, start) in [
        ("[Service]\nExecStart=etcd", "--enable-v2"),
        ("services: {a: {image: etcd}, b: {command: etcd --enable-v2}}", "service b: --enable-v2"),
    ] {
        let refused = reviewed(&[("a.service", text), drop_in]).unwrap().refused;
        assert!(matches!(&refused[..], [only] if only.starts_with(start)), "{refused:?}");
    }
}

#[test]
fn file_with_undeterminable_settings_is_an_error() {
    for (text, cause) in [
        ("[Service]\nExecStart=/opt/start.sh", "it starts /opt/start.sh"),
        ("[Service]\nEnvironment=ETCD_NAME=a", "exactly one ExecStart"),
        ("[Service]\nEnvironmentFile=<dir>/none\nExecStart=etcd", "none: no such file"),
        ("[Service]\nEnvironmentFile=-<dir>/%p\nExecStart=etcd", "%p"),
        ("[Service]\nExecStart=sh -c '. ./flags; etcd'", "more than one plain command"),
        ("services: {a: {image: nginx}}", "no service"),
        ("services: {a: {image: etcd, extends: b}}", "another file"),
        ("services: {a: {image: etcd, command: etcd $UNSET}}", "UNSET"),
        ("etcd: {extraArgs: [--enable-v2]}", "no setting of etcd"),
        ("ETCD_NAME=a\nexec /usr/bin/etcd $FLAGS", "no setting of etcd"),
        ("[Member]\nETCD_OPTS='--name a\n  --enable-v2'", "no setting of etcd"),
        ("[mysqld]\nport=3306", "no setting of etcd"),
        ("just some words", "no setting of etcd"),
        ("ExecStart=etcd --enable-v2", "no setting of etcd"),
    ] {
        let error = reviewed(&[("settings", text)]).expect_err(text);
        assert!(error.contains(cause), "{text}: {error}");
    }
}

#[test]
fn container_data_dir_is_reported_only_as_a_host_path() {
    for (source, expected) in [("/srv/etcd", Some("/srv/etcd/a")), ("named", None)] {
        let text =
            format!("services: {{a: {{command: etcd --data-dir /d/a, volumes: ['{source}:/d']}}}}");
        let member = reviewed(&[("settings", &text)]).unwrap().member.unwrap();
        assert_eq!(member.data_dir.as_deref(), expected.map(Path::new));
    }
}

#[test]
fn jwt_key_path_is_resolved_through_volume_mounts() {
    let text = "services: {a: {command: 'etcd --auth-token jwt,priv-key=/c/key,sign-method=HS256', volumes: ['./keys:/c']}}";
    let review = reviewed(&[("settings", text), ("keys/key", &"k".repeat(64))]).unwrap();
    assert!(review.refused.is_empty(), "{review:?}");
}

#[test]
fn section_lines_alone_are_the_default_settings() {
    let review = reviewed(&[("etcd.conf", "[Member]\n#ETCD_NAME=a\n[Security]")]).unwrap();
    assert!(review.refused.is_empty() && review.member.is_some(), "{review:?}");
}

#[test]
fn fuzzed_command_lines_are_read_or_refused() {
    let seeds = [br#"sh -c "A=$$b exec etcd --name='${N:-a}' \"$N\"""#.to_vec()];
    Target::new(env!("CARGO_MANIFEST_DIR"), "command-lines").seeds(seeds).run(|input| {
        let invocation =
            words::substitute(&String::from_utf8_lossy(input), &|name| Some(name.to_owned()))
                .and_then(|line| words::split(&line))
                .and_then(|command| {
                    Invocation::from_command(command, [("b".into(), "c".into())].into())
                });
        shape(&[invocation.map_or(0, |invocation| 1 + invocation.arguments.len())])
    });
}

#[test]
fn client_cert_auth_without_a_ca_is_reported_as_a_lockout() {
    for (side, prefix) in [("client", ""), ("peer", "peer-")] {
        let ca = format!("--{prefix}trusted-ca-file=ca");
        for (scheme, ca, count) in [("https", "", 1), ("https", ca.as_str(), 0)] {
            let text = format!(
                "ETCD_OPTS='--listen-{side}-urls={scheme}://127.0.0.1:1 --advertise-client-urls=http://127.0.0.1:1 \
                 --{prefix}cert-file=cert --{prefix}key-file=key --{prefix}client-cert-auth {ca}'"
            );
            let review = reviewed(&[("etcd", &text)]).unwrap();
            assert_eq!(
                (review.refused.len(), review.lockouts.len()),
                (0, count),
                "{text}: {review:?}"
            );
        }
    }
}
