//! Logs to the systemd journal with its native protocol, which sends one datagram of fields per line.
//!
//! The fields are the same as etcd's. Existing crates for this protocol are tied to their own loggers and priority
//! mappings.

use std::io;
use std::os::unix::net::UnixDatagram;

use tracing::Metadata;

use super::Level;
use super::encode;
use etched_command_line::go_values::io_reason;

const SOCKET: &str = "/run/systemd/journal/socket";

/// A socket that can reach the journal.
pub(super) struct Journal {
    socket: UnixDatagram,
    /// The name of this program, which `journalctl -t` uses to select the program's lines.
    identifier: String,
}

impl Journal {
    /// # Errors
    /// A one-line message that explains why the journal is unavailable.
    pub(super) fn open() -> Result<Self, String> {
        let connected = UnixDatagram::unbound().and_then(|probe| probe.connect(SOCKET));
        let socket = connected.and_then(|()| UnixDatagram::unbound()).map_err(|error| {
            let reason = io_reason(&error);
            format!("can't find journal (dial unixgram {SOCKET}: connect: {reason})")
        })?;
        let program = std::env::args().next().unwrap_or_default();
        let identifier = program.rsplit('/').next().unwrap_or_default().to_owned();
        Ok(Self { socket, identifier })
    }

    /// Sends a line. The socket path is resolved on every call, because the journal may have restarted.
    pub(super) fn write(
        &self,
        level: Level,
        metadata: Option<&Metadata<'_>>,
        line: &[u8],
    ) -> io::Result<()> {
        let caller = metadata.map(encode::caller).unwrap_or_default();
        let package = caller.split_once('/').map_or(".", |(directory, _)| directory);
        let mut fields = Vec::with_capacity(line.len() + 128);
        for (name, value) in [
            ("PRIORITY", priority(level).as_bytes()),
            ("MESSAGE", line.trim_ascii_end()),
            ("PACKAGE", package.as_bytes()),
            ("SYSLOG_IDENTIFIER", self.identifier.as_bytes()),
        ] {
            add(&mut fields, name, value);
        }
        self.socket.send_to(&fields, SOCKET).map(drop)
    }
}

/// Returns the syslog priority of a level.
const fn priority(level: Level) -> &'static str {
    match level {
        Level::Debug => "7",
        Level::Info => "6",
        Level::Warn => "4",
        Level::Error => "3",
        Level::Panic | Level::Fatal => "2",
    }
}

/// Appends a field. A multi-line value is prefixed with its length.
fn add(fields: &mut Vec<u8>, name: &str, value: &[u8]) {
    fields.extend(name.as_bytes());
    if value.contains(&b'\n') {
        fields.push(b'\n');
        fields.extend((value.len() as u64).to_le_bytes());
    } else {
        fields.push(b'=');
    }
    fields.extend(value);
    fields.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiline_value_is_length_prefixed() {
        let mut fields = Vec::new();
        add(&mut fields, "A", b"x=y");
        add(&mut fields, "B", b"1\n2");
        assert_eq!(fields, b"A=x=y\nB\n\x03\0\0\0\0\0\0\x001\n2\n");
    }
}
