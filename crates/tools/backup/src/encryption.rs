//! Encrypts objects in the `age` format.
//!
//! A writer is given only public keys. It also encrypts for an ephemeral in-memory key, because it must read its own
//! objects to merge pieces and inspect snapshots.
//!
//! The next writer needs the fingerprint from the last piece, but cannot decrypt that piece. The fingerprint is
//! therefore also stored in a header stanza that `age` ignores.

use std::collections::HashSet;
use std::fmt;
use std::io::{self, Read as _, Write as _};
use std::sync::Arc;

use age::{DecryptError, Decryptor, EncryptError, Encryptor, pq, x25519};
use age_core::format::{FileKey, Stanza};
use data_encoding::HEXLOWER;

use crate::error::Error;

/// Tag of the `age` header stanza that carries the unencrypted fingerprint.
const NOTE_STANZA_TAG: &str = "etched-backup";
/// The beginning of a secret key.
const SECRET_KEY_PREFIX: &str = "AGE-SECRET-KEY-";

/// The label of post-quantum keys. The `age` crate requires all recipients to have the same labels.
const POST_QUANTUM: &str = "postquantum";

type Recipient = Arc<dyn age::Recipient + Send + Sync>;
type Identity = Arc<dyn age::Identity + Send + Sync>;

/// The public and secret keys available to a command. The default value has no keys.
#[derive(Clone, Default)]
pub struct Encryption {
    /// The public keys to encrypt for, including the public half of the writer's ephemeral key, `session_identity`.
    recipients: Vec<Recipient>,
    is_post_quantum: bool,
    session_identity: Option<Identity>,
    identities: Vec<Identity>,
}

impl Encryption {
    /// Creates a writer's keys from `text`, which has one public key per line.
    ///
    /// # Errors
    /// Fails if a line is not a valid key, or if there are no keys.
    #[allow(deprecated, reason = "age-keygen generates X25519 keys by default")]
    pub fn for_recipients(text: &str) -> Result<Self, String> {
        let mut x25519_keys = Vec::<Recipient>::new();
        let mut post_quantum = Vec::<Recipient>::new();
        for line in lines(text) {
            match (line.parse::<x25519::Recipient>(), line.parse::<pq::Recipient>()) {
                (Ok(key), _) => x25519_keys.push(Arc::new(key)),
                (_, Ok(key)) => post_quantum.push(Arc::new(key)),
                _ if line.to_uppercase().contains(SECRET_KEY_PREFIX) => {
                    return Err(
                        "this is a secret key; \"age-keygen -y\" prints its public key".to_owned()
                    );
                }
                _ => {
                    let start: String = line.chars().take(24).collect();
                    return Err(format!(
                        "{start:?} is not a public key from \"age-keygen\"; SSH keys and plugin keys are not supported"
                    ));
                }
            }
        }
        let is_post_quantum = !post_quantum.is_empty();
        let (mut recipients, session_identity, public): (_, Identity, Recipient) =
            match (x25519_keys.is_empty(), is_post_quantum) {
                (true, false) => return Err("no public key was found".to_owned()),
                (false, true) => {
                    return Err("post-quantum keys cannot be mixed with others".to_owned());
                }
                (true, true) => {
                    let session_identity = pq::Identity::generate();
                    (
                        post_quantum,
                        Arc::new(session_identity.clone()),
                        Arc::new(session_identity.to_public()),
                    )
                }
                (false, false) => {
                    let session_identity = x25519::Identity::generate();
                    (
                        x25519_keys,
                        Arc::new(session_identity.clone()),
                        Arc::new(session_identity.to_public()),
                    )
                }
            };
        recipients.push(public);
        Ok(Self {
            recipients,
            is_post_quantum,
            session_identity: Some(session_identity),
            identities: Vec::new(),
        })
    }

    /// Adds a reader's secret keys from an `age-keygen` file.
    ///
    /// # Errors
    /// Fails if the file has another format. The error never quotes a line.
    pub fn add_identities(&mut self, text: &str) -> Result<(), &'static str> {
        let format_error =
            "expected a key file from \"age-keygen\", with lines that begin with AGE-SECRET-KEY-";
        let read = |line: &str| match line.parse::<pq::Identity>() {
            Ok(key) => Ok(Arc::new(key) as Identity),
            Err(_) => line.parse::<x25519::Identity>().map(|key| Arc::new(key) as Identity),
        };
        let read = lines(text).map(read).collect::<Result<Vec<Identity>, _>>();
        self.identities.extend(read.ok().filter(|read| !read.is_empty()).ok_or(format_error)?);
        Ok(())
    }

    pub(crate) fn encrypts(&self) -> bool {
        !self.recipients.is_empty()
    }

    /// Whether the user has given a secret key.
    pub(crate) fn has_identity(&self) -> bool {
        !self.identities.is_empty()
    }

    /// Encrypts `object`. `note` is stored unencrypted in the header, and may be empty.
    pub(crate) fn encrypt(&self, object: &[u8], note: &[u8]) -> io::Result<Vec<u8>> {
        let note = Note { bytes: note, is_post_quantum: self.is_post_quantum };
        let recipients = self.recipients.iter().map(|key| &**key as &dyn age::Recipient);
        let encryptor = Encryptor::with_recipients(recipients.chain([&note as _]));
        let encryptor = encryptor.map_err(|_| io::Error::other("cannot encrypt for these keys"))?;
        let mut writer = encryptor.wrap_output(Vec::with_capacity(object.len() + (4 << 10)))?;
        writer.write_all(object)?;
        writer.finish()
    }

    pub(crate) fn decrypt(&self, name: &str, encrypted: &[u8]) -> Result<Vec<u8>, Error> {
        let keys = self
            .session_identity
            .iter()
            .chain(&self.identities)
            .map(|key| &**key as &dyn age::Identity);
        let mut reader =
            match Decryptor::new_buffered(encrypted).and_then(|file| file.decrypt(keys)) {
                Ok(reader) => reader,
                Err(DecryptError::NoMatchingKeys) if self.has_identity() => {
                    return Err(Error::WrongIdentity { name: name.to_owned() });
                }
                Err(DecryptError::NoMatchingKeys) => return Err(Error::NoIdentity),
                Err(_) => return Err(Error::damaged(name, "it is not in the age format")),
            };
        let mut object = Vec::with_capacity(encrypted.len());
        reader
            .read_to_end(&mut object)
            .map_err(|_| Error::damaged(name, "it cannot be decrypted"))?;
        Ok(object)
    }
}

impl fmt::Debug for Encryption {
    /// Omits the secret keys.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Encryption")
            .field("recipients", &self.recipients.len())
            .finish_non_exhaustive()
    }
}

/// Returns the lines that are not comments.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    // Strip a byte order mark from every line, because editors add such marks and the text can be a concatenation of
    // several files.
    text.lines()
        .map(|line| line.trim_start_matches('\u{feff}').trim())
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// A pseudo-recipient that writes `bytes` to the `age` header in hex. It does not use the file key.
struct Note<'n> {
    bytes: &'n [u8],
    is_post_quantum: bool,
}

impl age::Recipient for Note<'_> {
    fn wrap_file_key(&self, _: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        let digits = HEXLOWER.encode(self.bytes);
        let stanza =
            Stanza { tag: NOTE_STANZA_TAG.to_owned(), args: vec![digits], body: Vec::new() };
        Ok((
            Vec::from_iter((!self.bytes.is_empty()).then_some(stanza)),
            HashSet::from_iter(self.is_post_quantum.then(|| POST_QUANTUM.to_owned())),
        ))
    }
}

/// Reads the bytes that `encrypt` stored unencrypted in an object's header.
pub(crate) fn read_note(encrypted: &[u8]) -> Option<Vec<u8>> {
    let mut header =
        encrypted.split(|byte| *byte == b'\n').take_while(|line| !line.starts_with(b"---"));
    let start = format!("-> {NOTE_STANZA_TAG} ");
    let digits = header.find_map(|line| line.strip_prefix(start.as_bytes()))?;
    HEXLOWER.decode(digits).ok()
}
