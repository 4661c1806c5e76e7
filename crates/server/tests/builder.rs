//! A member that another program starts with the builder.

use std::io::Write as _;

use etched_server::{AuditLog, Builder, Config, ErrorKind, Gate, Handle};

fn post(member: &Handle, method: &str, body: &str) -> std::io::Result<String> {
    let mut socket = std::net::TcpStream::connect(&member.addresses()[0])?;
    let head = format!("POST /v3/kv/{method} HTTP/1.1\r\nHost: localhost\r\nConnection: close");
    write!(socket, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    std::io::read_to_string(socket)
}

#[tokio::test(flavor = "current_thread")]
async fn each_member_of_a_process_has_its_own_memory_limit()
-> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let builder = |name| Builder::new(Config::in_directory(dir.path().join(name)));
    let small = builder("small").memory_limit(1 << 20).start()?;
    let other = builder("other").start()?;
    for (member, expected) in [(&small, "memory limit of 1048576 bytes"), (&other, "200 OK")] {
        member.ready().await?;
        post(member, "put", &format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(600_000)))?;
        let response = post(member, "txn", r#"{"success":[{"request_range":{"key":"YQ=="}}]}"#)?;
        assert!(response.contains(expected), "{response:.500}");
    }
    Ok(())
}

#[tokio::test(flavor = "current_thread")]
async fn a_member_that_has_stopped_has_written_its_audit_log()
-> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("audit.log");
    let audit = AuditLog::new(std::fs::File::create(&path)?).exclude("b");
    let member =
        Builder::new(Config::in_directory(dir.path().join("data"))).audit(audit).start()?;
    member.ready().await?;
    // The keys "a" and "b".
    for body in [r#"{"key":"YQ=="}"#, r#"{"key":"Yg=="}"#] {
        post(&member, "put", body)?;
    }
    member.stop();
    let log = std::fs::read_to_string(path)?;
    let end = r#""call":"Put","keys":[{"op":"put","key":"a"}],"revision":2,"result":"ok"}"#;
    assert!(log.lines().count() == 1 && log.trim_end().ends_with(end), "{log}");
    Ok(())
}

#[tokio::test(flavor = "current_thread")]
async fn a_member_that_is_restarted_with_its_settings_continues_its_audit_log()
-> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("audit.log");
    let audit = Some(AuditLog::new(std::fs::File::create(&path)?));
    let mut config = Config { audit, ..Config::in_directory(dir.path().join("data")) };
    for lines in 1..=2 {
        let member = etched_server::start(config)?;
        member.ready().await?;
        post(&member, "put", r#"{"key":"YQ=="}"#)?;
        config = member.config().clone();
        member.stop();
        assert_eq!(std::fs::read_to_string(&path)?.lines().count(), lines);
    }
    Ok(())
}

fn refusal(builder: Builder) -> etched_server::Error {
    builder.start().err().expect("the start is refused")
}

#[tokio::test(flavor = "current_thread")]
async fn the_directory_and_the_addresses_of_a_member_are_refused_until_its_shutdown()
-> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let other = tempfile::tempdir()?;
    let member = Builder::new(Config::in_directory(dir.path())).start()?;
    member.ready().await?;
    let config = member.config().clone();
    assert_eq!(
        refusal(Builder::new(Config::in_directory(dir.path()))).kind(),
        ErrorKind::DirectoryInUse
    );
    let taken = refusal(Builder::new(Config { data_dir: other.path().into(), ..config.clone() }));
    assert_eq!(taken.kind(), ErrorKind::AddressInUse, "{taken}");
    assert!(std::error::Error::source(&taken).is_some_and(|source| source.is::<std::io::Error>()));
    member.shutdown().await;
    Ok(Builder::new(Config::in_directory(dir.path())).start()?.ready().await?)
}

#[test]
fn settings_that_the_command_refuses_are_refused_before_anything_is_written() {
    let dir = tempfile::tempdir().expect("a folder");
    let config = || Config::in_directory(dir.path().join("data"));
    let short = Config { election_timeout: config().heartbeat_interval, ..config() };
    for (builder, cause) in [
        (Builder::new(short), "election_timeout"),
        (Builder::new(config()).gate(Gate::LeaseCheckpointPersist, true), "needs the gate"),
    ] {
        let error = refusal(builder);
        assert!(
            error.kind() == ErrorKind::Settings && error.to_string().contains(cause),
            "{error}"
        );
    }
    let unchecked = Config { gates: [(Gate::LeaseCheckpointPersist, true)].into(), ..config() };
    let started = etched_server::start(unchecked.clone());
    assert_eq!(started.err().map(|error| error.kind()), Some(ErrorKind::Settings));
    assert_eq!(
        etched_server::run(unchecked).map_err(|error| error.kind()),
        Err(ErrorKind::Settings)
    );
    assert!(!dir.path().join("data").exists());
}
