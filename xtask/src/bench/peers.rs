//! Other servers with etcd's API. A variable names the program of each; without it, that server is left out.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::server::free_port;

const START_LIMIT: Duration = Duration::from_secs(60);
const READY_POLL: Duration = Duration::from_millis(20);

/// A kind of server.
pub(super) struct Peer {
    pub(super) name: &'static str,
    variable: &'static str,
    /// Its arguments, for two free ports. It runs in an empty folder.
    arguments: fn([u16; 2]) -> String,
}

pub(super) const PEERS: [Peer; 3] = [
    Peer {
        name: "mem_etcd with syncs",
        variable: "MEM_ETCD_BIN",
        arguments: |[port, other]| {
            format!("--port={port} --metrics-port={other} --wal-default=fsync")
        },
    },
    Peer {
        name: "mem_etcd",
        variable: "MEM_ETCD_BIN",
        arguments: |[port, other]| format!("--port={port} --metrics-port={other}"),
    },
    Peer {
        name: "kine on SQLite",
        variable: "KINE_BIN",
        arguments: |[port, _]| {
            format!("--listen-address=127.0.0.1:{port} --metrics-bind-address=0")
        },
    },
];

/// Its process, which ends with it.
pub(super) struct Running {
    process: Child,
    pub(super) endpoint: String,
}

impl Peer {
    /// Starts it in a new folder below `parent`, and waits until it listens. None if its variable is not set.
    pub(super) fn start(&self, parent: &Path) -> Result<Option<Running>, String> {
        let Some(program) = std::env::var_os(self.variable) else { return Ok(None) };
        let failed = |error: std::io::Error| format!("{}: {error}", self.variable);
        let folder = parent.join(self.name);
        std::fs::create_dir_all(&folder).map_err(failed)?;
        let ports = [free_port()?, free_port()?];
        let mut command = Command::new(std::fs::canonicalize(program).map_err(failed)?);
        command.args((self.arguments)(ports).split(' ')).current_dir(folder);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let endpoint = format!("127.0.0.1:{}", ports[0]);
        let mut running = Running { process: command.spawn().map_err(failed)?, endpoint };
        let began = Instant::now();
        while TcpStream::connect(&running.endpoint).is_err() {
            let has_ended = running.process.try_wait().map_err(failed)?.is_some();
            if has_ended || began.elapsed() > START_LIMIT {
                return Err(format!("{} does not listen", self.name));
            }
            std::thread::sleep(READY_POLL);
        }
        Ok(Some(running))
    }
}

impl Running {
    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Both fail only if the process is gone already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
