//! Applies a CRL file to handshakes, and to the connections that are already open.
//!
//! ```text
//! CrlFile::refresh ──> Revocation ──> verifiers of new handshakes
//!                          └──> Connections ──> wakes the `Revoked` future of each connection that the list names
//! ```
//! A connection is registered under the same lock under which the list is replaced. It therefore cannot miss a list
//! that was loaded during its handshake. This module closes no socket: the owner of the connection does.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use data_encoding::HEXLOWER;
use rustls::pki_types::CertificateDer;

use crate::go_errors::bad_certificate;
use crate::reloadable::{Reloadable, locked};
use crate::revoked::{self, RevocationList};
use crate::x509::certificate::Fields;
use crate::{Error, pem};

const UNREADABLE: &str = "the certificate revocation list cannot be read";

/// The state of the revocation list.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) enum Revocation {
    /// No CRL is configured.
    #[default]
    Unchecked,
    /// The certificates on this list are revoked.
    Listed(Arc<RevocationList>),
    /// A CRL is configured but has never been readable, so any certificate might be revoked.
    Unknown,
}

impl Revocation {
    /// Checks every certificate that the other side sent, as etcd does.
    pub(crate) fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), rustls::Error> {
        let list = match self {
            Self::Unchecked => return Ok(()),
            Self::Unknown => return Err(bad_certificate(UNREADABLE.to_owned())),
            Self::Listed(list) => list,
        };
        for der in std::iter::once(leaf).chain(intermediates) {
            // A certificate that cannot be parsed might be revoked, so it is refused.
            let fields = Fields::parse(der).map_err(|_| bad_certificate(UNREADABLE.to_owned()))?;
            if list.contains(fields.serial) {
                let digits = HEXLOWER.encode(revoked::trim_leading_zeros(fields.serial));
                let reason = format!("transport: certificate serial {digits} revoked");
                return Err(bad_certificate(reason));
            }
        }
        Ok(())
    }

    fn load(path: &Path) -> Result<Self, Error> {
        Ok(Self::Listed(Arc::new(RevocationList::load(path)?)))
    }

    fn revokes(&self, serials: &[Box<[u8]>]) -> bool {
        matches!(self, Self::Listed(list) if serials.iter().any(|serial| list.contains(serial)))
    }
}

/// A CRL file. Its clones share the connections.
#[derive(Clone)]
pub(crate) struct CrlFile {
    path: PathBuf,
    pub(crate) list: Reloadable<Revocation>,
    pub(crate) connections: Connections,
}

impl CrlFile {
    /// Reads the file. As in etcd, an unusable file is not an error: every certificate is refused until it is usable.
    pub(crate) fn new(path: &Path) -> Self {
        let list = Reloadable::new(&[path], || Revocation::load(path)).unwrap_or_else(|error| {
            tracing::error!(%error, "no CRL: every client certificate is refused until it is there");
            Reloadable::with_initial_value(Revocation::Unknown, &[path])
        });
        let file =
            Self { path: path.to_owned(), list, connections: Connections(Some(Arc::default())) };
        file.put_in_force();
        file
    }

    /// Reloads the file if it has changed. Returns whether the list has changed.
    pub(crate) fn refresh(&mut self) -> bool {
        let has_changed = self.list.refresh(|| Revocation::load(&self.path));
        if has_changed {
            self.put_in_force();
        }
        has_changed
    }

    fn put_in_force(&self) {
        let path = self.path.display();
        if let Revocation::Listed(list) = self.list.value() {
            pem::log_skipped(&path, &list.skipped);
        }
        let connections = self.connections.end_revoked(self.list.value());
        if connections > 0 {
            tracing::warn!(%path, connections, "closing connections whose certificates are revoked");
        }
    }
}

/// The open connections that a CRL file applies to. `None` if there is no such file.
#[derive(Debug, Clone, Default)]
pub(crate) struct Connections(Option<Arc<Mutex<Registry>>>);

/// Has one entry for each open connection, so the limit on connections bounds it.
#[derive(Debug, Default)]
struct Registry {
    revocation: Revocation,
    next_id: u64,
    open: HashMap<u64, OpenConnection>,
}

#[derive(Debug)]
struct OpenConnection {
    serials: Vec<Box<[u8]>>,
    signal: Arc<Mutex<Signal>>,
}

/// Has a lock of its own, so that connections do not contend when they are polled.
#[derive(Debug)]
struct Signal {
    is_revoked: bool,
    waker: Waker,
}

impl Connections {
    /// Registers a connection whose other side has sent `chain`.
    pub(crate) fn watch(&self, chain: &[CertificateDer<'_>]) -> Revoked {
        let Some(shared) = &self.0 else { return Revoked(None) };
        let parsed = chain.iter().filter_map(|der| Fields::parse(der).ok());
        let serials: Vec<_> = parsed.map(|fields| fields.serial.into()).collect();
        let mut registry = locked(shared);
        let is_revoked = registry.revocation.revokes(&serials);
        let signal = Arc::new(Mutex::new(Signal { is_revoked, waker: Waker::noop().clone() }));
        registry.next_id += 1;
        let id = registry.next_id;
        registry.open.insert(id, OpenConnection { serials, signal: Arc::clone(&signal) });
        Revoked(Some(Registration { registry: Arc::clone(shared), id, signal }))
    }

    /// Signals the connections that `revocation` names, and returns their number.
    fn end_revoked(&self, revocation: &Revocation) -> usize {
        let Some(shared) = &self.0 else { return 0 };
        let mut registry = locked(shared);
        registry.revocation = revocation.clone();
        let ended: Vec<_> =
            registry.open.extract_if(|_, open| revocation.revokes(&open.serials)).collect();
        drop(registry);
        for (_, connection) in &ended {
            let mut signal = locked(&connection.signal);
            signal.is_revoked = true;
            signal.waker.wake_by_ref();
        }
        ended.len()
    }
}

/// Completes when a revocation list names a certificate of one connection, and stays complete. Without a CRL file, it
/// never completes.
#[derive(Debug)]
pub struct Revoked(Option<Registration>);

#[derive(Debug)]
struct Registration {
    registry: Arc<Mutex<Registry>>,
    id: u64,
    signal: Arc<Mutex<Signal>>,
}

impl Future for Revoked {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Some(registration) = &self.0 else { return Poll::Pending };
        let mut signal = locked(&registration.signal);
        signal.waker.clone_from(cx.waker());
        if signal.is_revoked { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        locked(&self.registry).open.remove(&self.id);
    }
}
