//! The Ed25519 key pair of a node or an agent.

use crate::tls::TLS_NAME;
use ed25519_dalek::pkcs8::spki::der::pem::LineEnding;
use ed25519_dalek::pkcs8::{DecodePrivateKey, EncodePrivateKey};
use ed25519_dalek::{Signer, SigningKey, VerifyingKey};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An Ed25519 public key.
pub type PublicKey = [u8; 32];

/// An Ed25519 signature, split in two because serde does not support 64-byte arrays.
pub type Signature = [[u8; 32]; 2];

/// Why a key file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot read or write the key file {path}")]
    File { path: PathBuf, source: io::Error },
    #[error("{path} is not a PEM-encoded PKCS #8 Ed25519 key")]
    Malformed { path: PathBuf },
}

/// A key pair and the self-signed certificate that presents it in TLS.
///
/// # Examples
///
/// ```
/// use forge_network::{Identity, verify};
///
/// let identity = Identity::generate();
/// let signature = identity.sign(b"hello");
/// assert!(verify(&identity.public_key(), b"hello", &signature));
/// ```
#[derive(Clone)]
pub struct Identity {
    key: SigningKey,
    pub(crate) certificate: CertificateDer<'static>,
    pub(crate) private_key: Arc<PrivatePkcs8KeyDer<'static>>,
    pub(crate) alias: Option<Arc<Identity>>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", forge_event::digest::hex(&self.public_key()))
    }
}

impl Identity {
    /// Generates a random key pair.
    pub fn generate() -> Identity {
        Identity::from_seed(rand::random())
    }

    /// Derives the key pair whose private key is `seed`.
    pub fn from_seed(seed: [u8; 32]) -> Identity {
        Identity::new(SigningKey::from_bytes(&seed))
    }

    fn new(key: SigningKey) -> Identity {
        let der = key.to_pkcs8_der().expect("Ed25519 keys encode as PKCS #8");
        let private_key = PrivatePkcs8KeyDer::from(der.as_bytes().to_vec());
        let pair = rcgen::KeyPair::from_pkcs8_der_and_sign_algo(&private_key, &rcgen::PKCS_ED25519);
        let params = rcgen::CertificateParams::new([TLS_NAME.to_owned()]).expect("the name is plain ASCII");
        let certificate = params.self_signed(&pair.expect("rcgen supports Ed25519 keys")).expect("the key can sign");
        Identity { key, certificate: certificate.der().clone(), private_key: Arc::new(private_key), alias: None }
    }

    /// Adds a second key pair, which a server presents to those clients that ask for it by its [`server_name`].
    ///
    /// A client has to know a server's key before it connects, but a node's own key exists only once the node does. An
    /// alias that is derived from a shared secret can be known in advance, and every node can present it.
    ///
    /// [`server_name`]: crate::server_name
    #[must_use]
    pub fn with_alias(self, alias: Identity) -> Identity {
        Identity { alias: Some(Arc::new(alias)), ..self }
    }

    /// Reads a key file.
    ///
    /// # Errors
    /// If the file cannot be read or does not contain a key.
    pub fn load(path: &Path) -> Result<Identity, IdentityError> {
        let pem = fs::read_to_string(path).map_err(|source| IdentityError::File { path: path.into(), source })?;
        let key = SigningKey::from_pkcs8_pem(&pem).map_err(|_| IdentityError::Malformed { path: path.into() })?;
        Ok(Identity::new(key))
    }

    /// Writes a new key file with mode 0600. Never overwrites an existing file.
    ///
    /// # Errors
    /// If the file exists or cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), IdentityError> {
        let pem = self.key.to_pkcs8_pem(LineEnding::LF).expect("Ed25519 keys encode as PKCS #8");
        let write = || {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
            file.write_all(pem.as_bytes())?;
            file.sync_all()?;
            match path.parent() {
                Some(folder) if !folder.as_os_str().is_empty() => File::open(folder)?.sync_all(),
                _ => Ok(()),
            }
        };
        write().map_err(|source| IdentityError::File { path: path.into(), source })
    }

    /// Returns the public half of the key pair.
    pub fn public_key(&self) -> PublicKey {
        self.key.verifying_key().to_bytes()
    }

    /// Signs `message` with the private key.
    pub fn sign(&self, message: &[u8]) -> Signature {
        let signature = self.key.sign(message);
        [*signature.r_bytes(), *signature.s_bytes()]
    }
}

/// Whether `signature` is a valid signature of `message` by `key`.
pub fn verify(key: &PublicKey, message: &[u8], [r, s]: &Signature) -> bool {
    let signature = ed25519_dalek::Signature::from_components(*r, *s);
    VerifyingKey::from_bytes(key).is_ok_and(|key| key.verify_strict(message, &signature).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn key_file_round_trips_and_is_never_overwritten() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let path = folder.path().join("node.key");
        let identity = Identity::generate();
        identity.save(&path).expect("the file is new");
        assert_eq!(Identity::load(&path).expect("the file was just written").public_key(), identity.public_key());
        let again = Identity::generate().save(&path);
        assert!(matches!(again, Err(IdentityError::File { .. })), "an existing key was overwritten: {again:?}");
        let mode = fs::metadata(&path).expect("the file exists").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "the private key is readable by other users");
    }

    #[test]
    fn signature_is_bound_to_its_message_and_key() {
        let signer = Identity::from_seed([1; 32]);
        let other = Identity::from_seed([2; 32]);
        let signature = signer.sign(b"message");
        assert!(verify(&signer.public_key(), b"message", &signature), "a valid signature was rejected");
        assert!(!verify(&signer.public_key(), b"massage", &signature), "accepted for a different message");
        assert!(!verify(&other.public_key(), b"message", &signature), "accepted for a different key");
    }
}
