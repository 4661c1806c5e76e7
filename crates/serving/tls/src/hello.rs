//! Accepts clients that send an invalid server name in their handshake, such as `etcd-` or `host:2379`.
//!
//! etcd accepts these clients, because it presents the same certificate for every server name. rustls aborts the
//! handshake, and version 0.23 has no setting to prevent that. For such a client, the ClientHello is therefore
//! rewritten: the server_name extension gets an unknown extension number, so that rustls ignores the name.
//!
//! ```text
//! original ClientHello ──┬──(change the extension number)──> rustls
//!                        └──(unchanged)────────────────────> transcript hash
//! ```
//! Both sides verify that they have the same transcript hash, so the hash must be computed over the original
//! ClientHello. The original is substituted only for hash input that equals the whole rewritten ClientHello, including
//! the client's 32 random bytes. All other input is hashed unchanged, so the transcript still covers exactly the bytes
//! that the client sent.

use std::borrow::Cow;
use std::cell::RefCell;
use std::sync::{Arc, LazyLock};

use rustls::crypto::hash::{Context, Hash, HashAlgorithm, Output};
use rustls::crypto::{CipherSuiteCommon, CryptoProvider, aws_lc_rs};
use rustls::{SupportedCipherSuite, Tls12CipherSuite, Tls13CipherSuite};

/// The content type of a handshake record, and the largest size of a record.
const HANDSHAKE_RECORD: u8 = 22;
const RECORD_BYTES_MAX: usize = 1 << 14;
const CLIENT_HELLO: u8 = 1;
const SERVER_NAME: [u8; 2] = [0, 0];
/// The name type of a host name in the server_name extension.
const HOST_NAME: u8 = 0;
const ALPN: [u8; 2] = [0, 16];
const SUPPORTED_VERSIONS: [u8; 2] = [0, 43];
/// TLS 1.2, 1.1 and 1.0: the versions that a client can offer without a `supported_versions` extension.
const VERSIONS: [u16; 3] = [0x0303, 0x0302, 0x0301];
/// An extension number that is reserved for private use, so rustls ignores it.
const PRIVATE_EXTENSION: [u8; 2] = [0xff, 0xfe];

/// A ClientHello as it was sent, and a copy for rustls in which the server name is hidden.
#[derive(Debug)]
pub struct Hello {
    sent: Vec<u8>,
    masked: Vec<u8>,
    name: String,
}

impl Hello {
    /// Parses the ClientHello from the first bytes of a connection. Returns `None` if it contains no server name.
    pub fn read(connection: &[u8]) -> Option<Arc<Self>> {
        let sent = reassemble_client_hello(connection)?;
        let (at, name) = server_name(&sent)?;
        let mut masked = sent.clone();
        masked[at..at + PRIVATE_EXTENSION.len()].copy_from_slice(&PRIVATE_EXTENSION);
        Some(Arc::new(Self { sent, masked, name }))
    }

    /// Returns the server name that the client sent.
    pub fn server_name(&self) -> &str {
        &self.name
    }

    /// The rewritten ClientHello as a TLS record, which rustls reads instead of the received bytes.
    pub fn records(&self) -> Vec<u8> {
        let length = u16::try_from(self.masked.len()).expect("the ClientHello fits in one record");
        let [high, low] = length.to_be_bytes();
        [&[HANDSHAKE_RECORD, 3, 1, high, low][..], &self.masked].concat()
    }

    /// Runs `start`, which starts the handshake with a configuration built for this client. While it runs, the
    /// transcript hash receives the original ClientHello instead of the rewritten one.
    pub fn while_hashed<T>(self: &Arc<Self>, start: impl FnOnce() -> T) -> T {
        CURRENT_HELLO.set(Some(Arc::clone(self)));
        let output = start();
        CURRENT_HELLO.set(None);
        output
    }

    /// Replaces the rewritten ClientHello at the start of a transcript with the original.
    pub(crate) fn original_transcript<'a>(&self, messages: &'a [u8]) -> Cow<'a, [u8]> {
        match messages.strip_prefix(&self.masked[..]) {
            Some(rest) => Cow::Owned([&self.sent, rest].concat()),
            None => Cow::Borrowed(messages),
        }
    }
}

/// Reassembles the ClientHello from TLS records. Returns `None` unless the leading handshake records contain exactly
/// one ClientHello.
fn reassemble_client_hello(connection: &[u8]) -> Option<Vec<u8>> {
    let mut message = Vec::new();
    let mut rest = connection;
    while let [HANDSHAKE_RECORD, _, _, high, low, body @ ..] = rest {
        let (payload, tail) = body.split_at_checked(parse_big_endian(&[*high, *low]))?;
        message.extend_from_slice(payload);
        rest = tail;
    }
    let [CLIENT_HELLO, length @ ..] = &message[..] else { return None };
    let is_complete = parse_big_endian(length.get(..3)?) + 4 == message.len();
    (is_complete && rest.is_empty() && message.len() <= RECORD_BYTES_MAX).then_some(message)
}

/// Returns the offset of the `server_name` extension, and the name.
fn server_name(message: &[u8]) -> Option<(usize, String)> {
    let (_suites, extensions) = suites_and_extensions(message)?;
    let (at, content) = find_extension(message, extensions, SERVER_NAME)?;
    let following = message.get(at + SERVER_NAME.len() + 2 + content.len()..)?;
    if find_extension(message, following, SERVER_NAME).is_some() {
        // TLS forbids duplicate extensions. If the first server_name extension were hidden, rustls would not notice the
        // duplicate, and would accept the message.
        return None;
    }
    // Hide only a list with exactly one host name. Any other list is left for rustls to validate.
    let ([HOST_NAME, entry @ ..], []) = split_length_prefixed(content, 2)? else { return None };
    let (name @ [_, ..], []) = split_length_prefixed(entry, 2)? else { return None };
    Some((at, String::from_utf8_lossy(name).into_owned()))
}

/// Returns the encoded cipher suites and extensions of a ClientHello.
fn suites_and_extensions(message: &[u8]) -> Option<(&[u8], &[u8])> {
    // Skip the message type and length, the version, and the random bytes.
    let rest = message.get(4 + 2 + 32..)?;
    let (_session, rest) = split_length_prefixed(rest, 1)?;
    let (suites, rest) = split_length_prefixed(rest, 2)?;
    let (_compressions, rest) = split_length_prefixed(rest, 1)?;
    let extensions = if rest.is_empty() { rest } else { split_length_prefixed(rest, 2)?.0 };
    Some((suites, extensions))
}

/// Returns the offset and the content of the `extension_type` extension.
fn find_extension<'a>(
    message: &[u8],
    mut extensions: &'a [u8],
    extension_type: [u8; 2],
) -> Option<(usize, &'a [u8])> {
    let end = message.len();
    while let Some((kind, rest)) = extensions.split_first_chunk::<2>() {
        let at = end - extensions.len();
        let (content, tail) = split_length_prefixed(rest, 2)?;
        if *kind == extension_type {
            return Some((at, content));
        }
        extensions = tail;
    }
    None
}

/// The versions, cipher suites and protocols that a client offers, for the message about a failed handshake.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ClientOffer {
    pub(crate) versions: Vec<u16>,
    pub(crate) suites: Vec<u16>,
    pub(crate) protocols: Vec<String>,
}

impl ClientOffer {
    /// Parses the offer from the first bytes of a connection.
    pub(crate) fn parse(connection: &[u8]) -> Option<Self> {
        let message = reassemble_client_hello(connection)?;
        let (suites, extensions) = suites_and_extensions(&message)?;
        let list = |kind, length| {
            let (_, content) = find_extension(&message, extensions, kind)?;
            Some(split_length_prefixed(content, length)?.0)
        };
        let versions = match list(SUPPORTED_VERSIONS, 1) {
            Some(versions) => parse_u16_list(versions),
            // Without this extension, the client offers its legacy version and all lower ones.
            None => {
                let highest = parse_big_endian(message.get(4..6)?) as u16;
                VERSIONS.into_iter().filter(|version| *version <= highest).collect()
            }
        };
        let mut protocols = Vec::new();
        let mut rest = list(ALPN, 2).unwrap_or_default();
        while let Some((protocol, tail)) = split_length_prefixed(rest, 1) {
            protocols.push(String::from_utf8_lossy(protocol).into_owned());
            rest = tail;
        }
        Some(Self { versions, suites: parse_u16_list(suites), protocols })
    }
}

fn parse_u16_list(bytes: &[u8]) -> Vec<u16> {
    bytes.as_chunks::<2>().0.iter().map(|pair| u16::from_be_bytes(*pair)).collect()
}

/// Splits off a vector whose length prefix has `length` bytes. Returns its content and the remaining bytes.
fn split_length_prefixed(bytes: &[u8], length: usize) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_at_checked(length)?;
    rest.split_at_checked(parse_big_endian(length))
}

fn parse_big_endian(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number, byte| number << 8 | usize::from(*byte))
}

thread_local! {
    /// The ClientHello of the handshake that this thread is currently starting.
    static CURRENT_HELLO: RefCell<Option<Arc<Hello>>> = const { RefCell::new(None) };
}

/// Returns a copy of the provider whose transcript hashes receive the original [`Hello`] instead of the rewritten one.
pub(crate) fn provider(base: &CryptoProvider) -> CryptoProvider {
    /// Built once, because rustls needs `'static` cipher suites.
    static SUITES: LazyLock<Vec<SupportedCipherSuite>> = LazyLock::new(|| {
        aws_lc_rs::ALL_CIPHER_SUITES.iter().copied().map(with_transcript_hash).collect()
    });
    let suites = base.cipher_suites.iter().filter_map(|enabled| {
        SUITES.iter().find(|suite| suite.suite() == enabled.suite()).copied()
    });
    CryptoProvider { cipher_suites: suites.collect(), ..base.clone() }
}

fn with_transcript_hash(suite: SupportedCipherSuite) -> SupportedCipherSuite {
    let common = |base: &CipherSuiteCommon| CipherSuiteCommon {
        suite: base.suite,
        hash_provider: Box::leak(Box::new(TranscriptHash(base.hash_provider))),
        confidentiality_limit: base.confidentiality_limit,
    };
    match suite {
        SupportedCipherSuite::Tls12(base) => {
            SupportedCipherSuite::Tls12(Box::leak(Box::new(Tls12CipherSuite {
                common: common(&base.common),
                prf_provider: base.prf_provider,
                kx: base.kx,
                sign: base.sign,
                aead_alg: base.aead_alg,
            })))
        }
        SupportedCipherSuite::Tls13(base) => {
            SupportedCipherSuite::Tls13(Box::leak(Box::new(Tls13CipherSuite {
                common: common(&base.common),
                hkdf_provider: base.hkdf_provider,
                aead_alg: base.aead_alg,
                quic: None,
            })))
        }
    }
}

struct TranscriptHash(&'static dyn Hash);

impl Hash for TranscriptHash {
    fn start(&self) -> Box<dyn Context> {
        Box::new(TranscriptContext(self.0.start()))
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

struct TranscriptContext(Box<dyn Context>);

impl Context for TranscriptContext {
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
        CURRENT_HELLO.with_borrow(|hello| match hello {
            Some(hello) if hello.masked == data => self.0.update(&hello.sent),
            _ => self.0.update(data),
        });
    }
}
