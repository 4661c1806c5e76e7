//! Accepts clients that send an invalid server name in their handshake, such as `etcd-` or `host:2379`.
//!
//! etcd accepts them, since it shows everybody the same certificate. rustls ends their handshake, and its version 0.23
//! has no setting for it. For such a client, rustls gets a ClientHello in which the server_name extension has an
//! unknown number, so rustls ignores the name:
//!
//! ```text
//! as sent ──(number of the extension)──> rustls ──> hash over all messages <──(as sent)──┘
//! ```
//! Both sides prove in the handshake that they have the same hash of the same messages, so the hash must get what was
//! sent. Nothing is taken for something else but that one message as a whole, which has 32 random bytes of the client.

use std::borrow::Cow;
use std::cell::RefCell;
use std::sync::{Arc, LazyLock};

use rustls::crypto::hash::{Context, Hash, HashAlgorithm, Output};
use rustls::crypto::{CipherSuiteCommon, CryptoProvider, aws_lc_rs};
use rustls::{SupportedCipherSuite, Tls12CipherSuite, Tls13CipherSuite};

/// A record of the handshake, and the largest there may be.
const RECORD: u8 = 22;
const RECORD_BYTES_MAX: usize = 1 << 14;
const CLIENT_HELLO: u8 = 1;
const SERVER_NAME: [u8; 2] = [0, 0];
/// The kind of an entry in the list of server names.
const HOST_NAME: u8 = 0;
const PROTOCOLS: [u8; 2] = [0, 16];
const SUPPORTED_VERSIONS: [u8; 2] = [0, 43];
/// TLS 1.2, 1.1 and 1.0: what a client may offer that has no list of versions.
const VERSIONS: [u16; 3] = [0x0303, 0x0302, 0x0301];
/// For private use.
const UNKNOWN: [u8; 2] = [0xff, 0xfe];

/// The first message of a client, without the name of the server for rustls.
#[derive(Debug)]
pub struct Hello {
    sent: Vec<u8>,
    shown: Vec<u8>,
    name: String,
}

impl Hello {
    /// Reads the message out of the first bytes of a connection; None when it names no server.
    pub fn read(connection: &[u8]) -> Option<Arc<Self>> {
        let sent = message(connection)?;
        let (at, name) = server_name(&sent)?;
        let mut shown = sent.clone();
        shown[at..at + UNKNOWN.len()].copy_from_slice(&UNKNOWN);
        Some(Arc::new(Self { sent, shown, name }))
    }

    /// What the client calls the server.
    pub fn server_name(&self) -> &str {
        &self.name
    }

    /// The bytes for rustls to read in place of those that came.
    pub fn records(&self) -> Vec<u8> {
        let length = u16::try_from(self.shown.len()).expect("a message that fits a record");
        let [high, low] = length.to_be_bytes();
        [&[RECORD, 3, 1, high, low][..], &self.shown].concat()
    }

    /// Does what takes the message into the hash of the handshake, with a configuration made for such a client.
    pub fn while_hashed<T>(self: &Arc<Self>, begin: impl FnOnce() -> T) -> T {
        HASHED.set(Some(Arc::clone(self)));
        let begun = begin();
        HASHED.set(None);
        begun
    }

    /// All messages of a handshake, of which this was the first, as they were sent.
    pub(crate) fn as_sent<'a>(&self, messages: &'a [u8]) -> Cow<'a, [u8]> {
        match messages.strip_prefix(&self.shown[..]) {
            Some(rest) => Cow::Owned([&self.sent, rest].concat()),
            None => Cow::Borrowed(messages),
        }
    }
}

/// The first message, out of its records. None unless they hold it and nothing more.
fn message(connection: &[u8]) -> Option<Vec<u8>> {
    let (mut message, mut rest) = (Vec::new(), connection);
    while let [RECORD, _, _, high, low, more @ ..] = rest {
        let (payload, behind) = more.split_at_checked(number(&[*high, *low]))?;
        message.extend_from_slice(payload);
        rest = behind;
    }
    let [CLIENT_HELLO, length @ ..] = &message[..] else { return None };
    let whole = number(length.get(..3)?) + 4 == message.len();
    (whole && rest.is_empty() && message.len() <= RECORD_BYTES_MAX).then_some(message)
}

/// Where the extension with the server's name begins, and the name.
fn server_name(message: &[u8]) -> Option<(usize, String)> {
    let (_suites, extensions) = suites(message)?;
    let (at, content) = extension(message, extensions, SERVER_NAME)?;
    let later = message.get(at + SERVER_NAME.len() + 2 + content.len()..)?;
    if extension(message, later, SERVER_NAME).is_some() {
        // TLS forbids a second one. If the first were hidden, rustls could not refuse the message.
        return None;
    }
    // Only a list of exactly one host name is hidden. rustls judges any other list.
    let ([HOST_NAME, entry @ ..], []) = vector(content, 2)? else { return None };
    let (name @ [_, ..], []) = vector(entry, 2)? else { return None };
    Some((at, String::from_utf8_lossy(name).into_owned()))
}

/// The cipher suites, and all extensions.
fn suites(message: &[u8]) -> Option<(&[u8], &[u8])> {
    // Type and length, version, random bytes.
    let rest = message.get(4 + 2 + 32..)?;
    let (_session, rest) = vector(rest, 1)?;
    let (suites, rest) = vector(rest, 2)?;
    let (_compressions, rest) = vector(rest, 1)?;
    let extensions = if rest.is_empty() { rest } else { vector(rest, 2)?.0 };
    Some((suites, extensions))
}

/// Where the extension of this kind begins in the message, and what it holds.
fn extension<'a>(
    message: &[u8],
    mut extensions: &'a [u8],
    wanted: [u8; 2],
) -> Option<(usize, &'a [u8])> {
    let end = message.len();
    while let Some((kind, rest)) = extensions.split_first_chunk::<2>() {
        let at = end - extensions.len();
        let (content, behind) = vector(rest, 2)?;
        if *kind == wanted {
            return Some((at, content));
        }
        extensions = behind;
    }
    None
}

/// What a client offers: to say why nothing of it was taken.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Offer {
    pub(crate) versions: Vec<u16>,
    pub(crate) suites: Vec<u16>,
    pub(crate) protocols: Vec<String>,
}

impl Offer {
    /// Reads it out of the first bytes of a connection.
    pub(crate) fn read(connection: &[u8]) -> Option<Self> {
        let message = message(connection)?;
        let (suites, extensions) = suites(&message)?;
        let list = |kind, length| {
            let (_, content) = extension(&message, extensions, kind)?;
            Some(vector(content, length)?.0)
        };
        let versions = match list(SUPPORTED_VERSIONS, 1) {
            Some(versions) => numbers(versions),
            // The highest one, and all below it.
            None => {
                let highest = number(message.get(4..6)?) as u16;
                VERSIONS.into_iter().filter(|version| *version <= highest).collect()
            }
        };
        let mut protocols = Vec::new();
        let mut rest = list(PROTOCOLS, 2).unwrap_or_default();
        while let Some((protocol, behind)) = vector(rest, 1) {
            protocols.push(String::from_utf8_lossy(protocol).into_owned());
            rest = behind;
        }
        Some(Self { versions, suites: numbers(suites), protocols })
    }
}

fn numbers(bytes: &[u8]) -> Vec<u16> {
    bytes.as_chunks::<2>().0.iter().map(|pair| u16::from_be_bytes(*pair)).collect()
}

/// What stands behind a length of so many bytes, and what follows.
fn vector(bytes: &[u8], length: usize) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_at_checked(length)?;
    rest.split_at_checked(number(length))
}

fn number(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number, byte| number << 8 | usize::from(*byte))
}

thread_local! {
    /// The message that is being hashed.
    static HASHED: RefCell<Option<Arc<Hello>>> = const { RefCell::new(None) };
}

/// The same cryptography, whose hashes get a [`Hello`] as it was sent.
pub(crate) fn provider(usual: &CryptoProvider) -> CryptoProvider {
    /// All suites there are: rustls wants them for as long as the process lives.
    static SUITES: LazyLock<Vec<SupportedCipherSuite>> =
        LazyLock::new(|| aws_lc_rs::ALL_CIPHER_SUITES.iter().copied().map(hashing).collect());
    let suites = usual
        .cipher_suites
        .iter()
        .filter_map(|wanted| SUITES.iter().find(|suite| suite.suite() == wanted.suite()).copied());
    CryptoProvider { cipher_suites: suites.collect(), ..usual.clone() }
}

fn hashing(suite: SupportedCipherSuite) -> SupportedCipherSuite {
    let common = |usual: &CipherSuiteCommon| CipherSuiteCommon {
        suite: usual.suite,
        hash_provider: Box::leak(Box::new(SentHash(usual.hash_provider))),
        confidentiality_limit: usual.confidentiality_limit,
    };
    match suite {
        SupportedCipherSuite::Tls12(usual) => {
            SupportedCipherSuite::Tls12(Box::leak(Box::new(Tls12CipherSuite {
                common: common(&usual.common),
                prf_provider: usual.prf_provider,
                kx: usual.kx,
                sign: usual.sign,
                aead_alg: usual.aead_alg,
            })))
        }
        SupportedCipherSuite::Tls13(usual) => {
            SupportedCipherSuite::Tls13(Box::leak(Box::new(Tls13CipherSuite {
                common: common(&usual.common),
                hkdf_provider: usual.hkdf_provider,
                aead_alg: usual.aead_alg,
                quic: None,
            })))
        }
    }
}

struct SentHash(&'static dyn Hash);

impl Hash for SentHash {
    fn start(&self) -> Box<dyn Context> {
        Box::new(SentContext(self.0.start()))
    }

    fn hash(&self, data: &[u8]) -> Output {
        self.0.hash(data)
    }

    fn output_len(&self) -> usize {
        self.0.output_len()
    }

    fn algorithm(&self) -> HashAlgorithm {
        self.0.algorithm()
    }
}

struct SentContext(Box<dyn Context>);

impl Context for SentContext {
    fn fork_finish(&self) -> Output {
        self.0.fork_finish()
    }

    fn fork(&self) -> Box<dyn Context> {
        Box::new(Self(self.0.fork()))
    }

    fn finish(self: Box<Self>) -> Output {
        self.0.finish()
    }

    fn update(&mut self, data: &[u8]) {
        HASHED.with_borrow(|hello| match hello {
            Some(hello) if hello.shown == data => self.0.update(&hello.sent),
            _ => self.0.update(data),
        });
    }
}
