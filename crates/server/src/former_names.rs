//! Former names of public items. Programs that use them still compile.

use std::sync::Arc;

use crate::{EtcdDirectory, Export, ExportError, Exported, ImportError, ListenAddress, Progress};

/// The former name of [`Progress`].
#[deprecated(note = "its name is `Progress`")]
pub type HowFar = Progress;
/// The former name of [`Export`].
#[deprecated(note = "its name is `Export`")]
pub type GoBack = Export;
/// The former name of [`Exported`].
#[deprecated(note = "its name is `Exported`")]
pub type WentBack = Exported;
/// The former name of [`ExportError`].
#[deprecated(note = "its name is `ExportError`")]
pub type GoBackError = ExportError;
/// The former name of [`ImportError`].
#[deprecated(note = "its name is `ImportError`")]
pub type FillError = ImportError;
/// The former name of [`EtcdDirectory`].
#[deprecated(note = "its name is `EtcdDirectory`")]
pub type Found = EtcdDirectory;
/// The former name of [`ListenAddress`].
#[deprecated(note = "its name is `ListenAddress`")]
pub type Place = ListenAddress;

/// The former name of [`export`](crate::export).
///
/// # Errors
/// Returns an [`ExportError`] if the export fails.
#[deprecated(note = "its name is `export`")]
pub fn go_back(plan: &Export, progress: &Arc<Progress>) -> Result<Exported, ExportError> {
    crate::export(plan, progress)
}

/// Parts of the server that are now in `etched_net`.
pub mod parts {
    pub use etched_net::descriptors::raise_descriptors;
    pub use etched_net::gather_writes::{BufferedSocket, run_buffered};
    pub use etched_net::systemd::ready;
    pub use etched_net::tcp::{pause_after, set_keepalive as probe};

    pub use crate::bind::{ListenSocket, bind};
    use crate::tls_settings::TlsSettings;
    use etched_api::connection::Service;

    /// Accepts TLS connections.
    pub struct TlsAcceptor(etched_net::tls_accept::TlsAcceptor);

    impl TlsAcceptor {
        /// Returns the acceptor for client ports, or `None` if no certificate is configured.
        ///
        /// # Errors
        /// Fails if the certificates are unusable.
        pub fn for_clients(config: &crate::Config) -> Result<Option<Self>, crate::StartError> {
            Ok(TlsSettings::new(config)?.acceptor(Service::GrpcAndHttp).map(Self))
        }
    }

    impl std::ops::Deref for TlsAcceptor {
        type Target = etched_net::tls_accept::TlsAcceptor;

        fn deref(&self) -> &Self::Target {
            &self.0
        }
    }
}
