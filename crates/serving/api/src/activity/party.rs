//! Names the sender of a call: the user, or else the certificate, or else the address.
//!
//! A name is made once per connection or login, and calls share it. It grants no access.

use std::cell::{OnceCell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use etched_proto::etchedpb as pb;
use etched_tls::Presented;
use parking_lot::Mutex;

use pb::party::Kind;

/// User names in samples and in the log are truncated to this many bytes.
const USER_BYTES_MAX: usize = 256;

/// The most specific name that is known.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Name {
    /// `None` for a unix socket.
    Address(Option<IpAddr>),
    Certificate(String),
    User(String),
}

/// A name on one connection.
#[derive(Debug)]
pub(crate) struct Party {
    pub(super) name: Name,
    /// `None` for a unix socket.
    pub(crate) address: Option<SocketAddr>,
}

/// The names of one connection.
pub(crate) struct Parties {
    /// For calls without a user.
    anonymous: RefCell<Arc<Party>>,
    /// The most recent user. A proxy's connection carries the calls of several users.
    user: RefCell<Option<Arc<Party>>>,
    certified: OnceCell<Arc<Certified>>,
}

/// A connection with a client certificate.
pub(crate) struct Certified {
    pub(super) certificate: Arc<Presented>,
    /// The most recent user, or else the certificate's name.
    pub(super) party: Mutex<Arc<Party>>,
}

impl Parties {
    pub(crate) fn new(address: Option<SocketAddr>) -> Self {
        let name = Name::Address(address.map(|address| address.ip()));
        let anonymous = Arc::new(Party { name, address }).into();
        Self { anonymous, user: RefCell::default(), certified: OnceCell::new() }
    }

    /// Names the connection after the certificate of its handshake.
    pub(crate) fn certify(&self, certificate: Arc<Presented>) -> &Arc<Certified> {
        let party = self.named(Name::Certificate(certificate.expiry.name.clone()));
        self.anonymous.replace(Arc::clone(&party));
        self.certified.get_or_init(|| Arc::new(Certified { certificate, party: party.into() }))
    }

    /// Notes that the connection now carries the calls of this user.
    pub(crate) fn set_user(&self, name: String) {
        let party = self.named(Name::User(name));
        if let Some(certified) = self.certified.get() {
            *certified.party.lock() = Arc::clone(&party);
        }
        self.user.replace(Some(party));
    }

    pub(crate) fn anonymous(&self) -> Arc<Party> {
        Arc::clone(&self.anonymous.borrow())
    }

    /// The user of the last call to [`Self::set_user`].
    pub(crate) fn user(&self) -> Option<Arc<Party>> {
        self.user.borrow().clone()
    }

    fn named(&self, name: Name) -> Arc<Party> {
        Arc::new(Party { name, address: self.anonymous.borrow().address })
    }
}

impl Party {
    /// The name of the user, if there is one.
    pub(crate) fn user(&self) -> Option<&str> {
        if let Name::User(name) = &self.name { Some(name) } else { None }
    }

    /// The name of the user or of the certificate for the log. Empty if there is neither.
    pub(crate) fn log_name(&self) -> &str {
        self.name.text().unwrap_or_default()
    }

    pub(super) fn to_proto(&self) -> pb::Party {
        let address = self.address.map(|address| address.to_string()).unwrap_or_default();
        pb::Party { address, ..self.name.to_proto() }
    }
}

impl Name {
    fn text(&self) -> Option<&str> {
        let (Self::Certificate(name) | Self::User(name)) = self else { return None };
        Some(&name[..name.floor_char_boundary(USER_BYTES_MAX)])
    }

    pub(super) fn to_proto(&self) -> pb::Party {
        let text = || self.text().unwrap_or_default().to_owned();
        let (kind, name) = match self {
            Self::Address(address) => (Kind::Address, host(*address)),
            Self::Certificate(_) => (Kind::Certificate, text()),
            Self::User(_) => (Kind::User, text()),
        };
        pb::Party { kind: kind.into(), name, address: String::new() }
    }
}

pub(super) fn host(address: Option<IpAddr>) -> String {
    address.map_or_else(|| "unix socket".to_owned(), |address| address.to_string())
}
