//! Keys for signing and verifying tokens, for every signing method that etcd supports.

use std::io;
use std::path::PathBuf;

use aws_lc_rs::encoding::AsDer as _;
use aws_lc_rs::error::KeyRejected;
use aws_lc_rs::hmac::{self, HMAC_SHA256, HMAC_SHA384, HMAC_SHA512};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING,
    ECDSA_P521_SHA512_FIXED_SIGNING, ED25519, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair,
    KeyPair as _, ParsedPublicKey, RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_2048_8192_SHA384,
    RSA_PKCS1_2048_8192_SHA512, RSA_PKCS1_SHA256, RSA_PKCS1_SHA384, RSA_PKCS1_SHA512,
    RSA_PSS_2048_8192_SHA256, RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512, RSA_PSS_SHA256,
    RSA_PSS_SHA384, RSA_PSS_SHA512, RsaEncoding, RsaKeyPair, VerificationAlgorithm,
};

/// Why tokens cannot be signed or verified. The texts that start with `auth:` follow etcd's.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The signing method is not supported.
    #[error("auth: invalid auth options: sign method {0:?}")]
    UnknownMethod(String),
    /// A key file cannot be read.
    #[error("auth: invalid auth options: open {}: {error}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
    /// Neither file contains a key that the method can use.
    #[error("auth: missing key data")]
    Missing,
    /// The private key is not in PEM format.
    #[error("the private key file is not in PEM format")]
    NotPem,
    /// The private key is invalid, or belongs to another method.
    #[error("the private key is refused: {0}")]
    InvalidPrivateKey(KeyRejected),
    /// The public key is invalid, or belongs to another method.
    #[error("the public key file holds no key for this method")]
    InvalidPublicKey,
    /// The two keys are not a pair.
    #[error("auth: public and private keys don't match")]
    Mismatch,
}

/// A signing method.
pub(super) struct Method {
    /// The method's name in the token header.
    name: &'static str,
    algorithm: Algorithm,
}

enum Algorithm {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn RsaEncoding, &'static dyn VerificationAlgorithm),
    Ecdsa(&'static EcdsaSigningAlgorithm),
    Ed25519,
}

pub(super) static METHODS: [Method; 13] = [
    Method::new("HS256", Algorithm::Hmac(HMAC_SHA256)),
    Method::new("HS384", Algorithm::Hmac(HMAC_SHA384)),
    Method::new("HS512", Algorithm::Hmac(HMAC_SHA512)),
    Method::new("RS256", Algorithm::Rsa(&RSA_PKCS1_SHA256, &RSA_PKCS1_2048_8192_SHA256)),
    Method::new("RS384", Algorithm::Rsa(&RSA_PKCS1_SHA384, &RSA_PKCS1_2048_8192_SHA384)),
    Method::new("RS512", Algorithm::Rsa(&RSA_PKCS1_SHA512, &RSA_PKCS1_2048_8192_SHA512)),
    Method::new("PS256", Algorithm::Rsa(&RSA_PSS_SHA256, &RSA_PSS_2048_8192_SHA256)),
    Method::new("PS384", Algorithm::Rsa(&RSA_PSS_SHA384, &RSA_PSS_2048_8192_SHA384)),
    Method::new("PS512", Algorithm::Rsa(&RSA_PSS_SHA512, &RSA_PSS_2048_8192_SHA512)),
    Method::new("ES256", Algorithm::Ecdsa(&ECDSA_P256_SHA256_FIXED_SIGNING)),
    Method::new("ES384", Algorithm::Ecdsa(&ECDSA_P384_SHA384_FIXED_SIGNING)),
    Method::new("ES512", Algorithm::Ecdsa(&ECDSA_P521_SHA512_FIXED_SIGNING)),
    Method::new("EdDSA", Algorithm::Ed25519),
];

impl Method {
    const fn new(name: &'static str, algorithm: Algorithm) -> Self {
        Self { name, algorithm }
    }

    pub(super) fn from_name(name: &str) -> Option<&'static Self> {
        METHODS.iter().find(|method| method.name == name)
    }

    pub(super) fn name(&self) -> &'static str {
        self.name
    }

    /// Reads a key pair from the contents of a file: PKCS #8, PKCS #1 or SEC 1.
    fn key_pair(&self, file: &[u8]) -> Result<KeyPair, KeyError> {
        let der = match self.algorithm {
            Algorithm::Hmac(_) => file.to_vec(),
            _ => etched_tls::key_from_pem(file).ok_or(KeyError::NotPem)?,
        };
        let pair = match self.algorithm {
            Algorithm::Hmac(algorithm) => {
                Ok(KeyPair::Hmac(Box::new(hmac::Key::new(algorithm, &der))))
            }
            Algorithm::Rsa(encoding, _) => RsaKeyPair::from_pkcs8(&der)
                .or_else(|_| RsaKeyPair::from_der(&der))
                .map(|pair| KeyPair::Rsa(pair, encoding)),
            Algorithm::Ecdsa(algorithm) => {
                EcdsaKeyPair::from_private_key_der(algorithm, &der).map(KeyPair::Ecdsa)
            }
            Algorithm::Ed25519 => {
                Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der).map(KeyPair::Ed25519)
            }
        };
        pair.map_err(KeyError::InvalidPrivateKey)
    }

    /// Reads a public key. None if it is not a key for this method.
    fn public_key(&self, der: &[u8]) -> Option<ParsedPublicKey> {
        let algorithm: &'static dyn VerificationAlgorithm = match self.algorithm {
            Algorithm::Hmac(_) => return None,
            Algorithm::Rsa(_, algorithm) => algorithm,
            Algorithm::Ecdsa(algorithm) => &**algorithm,
            Algorithm::Ed25519 => &ED25519,
        };
        ParsedPublicKey::new(algorithm, der).ok()
    }
}

/// A key pair, or only the public key.
pub(super) struct Key {
    pair: Option<KeyPair>,
    /// `None` for HMAC methods, which use a shared secret.
    public: Option<ParsedPublicKey>,
}

enum KeyPair {
    Hmac(Box<hmac::Key>),
    Rsa(RsaKeyPair, &'static dyn RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

impl Key {
    /// Reads the keys from the contents of the files. For `HS...`, the private file is the secret.
    ///
    /// # Errors
    /// [`KeyError`] if a key is missing or invalid, or if the keys are not a pair.
    pub(super) fn new(
        method: &'static Method,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
    ) -> Result<Self, KeyError> {
        let private = private.filter(|bytes| !bytes.is_empty());
        let public = public
            .filter(|bytes| !bytes.is_empty() && !matches!(method.algorithm, Algorithm::Hmac(_)));
        if private.or(public).is_none() {
            return Err(KeyError::Missing);
        }
        let pair = private.map(|file| method.key_pair(file)).transpose()?;
        let derived = pair.as_ref().and_then(|pair| pair.public_key(method));
        let configured = public.map(|file| {
            let key = etched_tls::key_from_pem(file).and_then(|der| method.public_key(&der));
            key.ok_or(KeyError::InvalidPublicKey)
        });
        let configured = configured.transpose()?;
        let der = |key: &ParsedPublicKey| key.as_der().ok().map(|der| der.as_ref().to_vec());
        if let (Some(derived), Some(configured)) = (&derived, &configured)
            && der(derived) != der(configured)
        {
            return Err(KeyError::Mismatch);
        }
        Ok(Self { pair, public: derived.or(configured) })
    }

    /// Signs a message. None if there is only a public key.
    pub(super) fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        match self.pair.as_ref()? {
            KeyPair::Hmac(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            KeyPair::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(*encoding, &random, message, &mut signature).ok()?;
                Some(signature)
            }
            KeyPair::Ecdsa(pair) => Some(pair.sign(&random, message).ok()?.as_ref().to_vec()),
            KeyPair::Ed25519(pair) => Some(pair.sign(message).as_ref().to_vec()),
        }
    }

    /// Whether the signature of the message is valid.
    pub(super) fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match (&self.pair, &self.public) {
            (Some(KeyPair::Hmac(key)), _) => hmac::verify(key, message, signature).is_ok(),
            (_, Some(key)) => key.verify_sig(message, signature).is_ok(),
            (_, None) => false,
        }
    }
}

impl KeyPair {
    fn public_key(&self, method: &Method) -> Option<ParsedPublicKey> {
        method.public_key(match self {
            Self::Hmac(_) => return None,
            Self::Rsa(pair, _) => pair.public_key().as_ref(),
            Self::Ecdsa(pair) => pair.public_key().as_ref(),
            Self::Ed25519(pair) => pair.public_key().as_ref(),
        })
    }
}
