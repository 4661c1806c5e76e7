//! The audit log of a member inside another program.

use std::io::{Read as _, Write as _};

use etched_server::{AuditLog, Builder, Config};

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
        let mut socket = std::net::TcpStream::connect(&member.addresses()[0])?;
        let head = "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nConnection: close";
        write!(socket, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
        socket.read_to_end(&mut Vec::new())?;
    }
    member.stop();
    let log = std::fs::read_to_string(path)?;
    let end = r#""call":"Put","keys":[{"op":"put","key":"a"}],"revision":2,"result":"ok"}"#;
    assert!(log.lines().count() == 1 && log.trim_end().ends_with(end), "{log}");
    Ok(())
}
