//! Signs receipts with the key of the cluster's CA, and checks them against its certificate.
//!
//! Every node has that key, and so does a backup. A receipt therefore outlasts the node that issued it.

use super::{CA, RestCa, TlsError, certificates};
use forge_api::receipt::{Envelope, OpenError, Receipt};
use forge_event::Digest;
use rcgen::{KeyPair, PublicKeyData, SigningKey};

/// Why a receipt is not accepted.
#[derive(Debug, thiserror::Error)]
pub enum ReceiptError {
    #[error(transparent)]
    Certificate(#[from] TlsError),
    #[error("the file is not a receipt: it is not a DSSE envelope (signed JSON)")]
    Malformed,
    #[error(
        "the receipt's signature is invalid: it has been altered, or was issued by a cluster with another certificate"
    )]
    Signature,
    #[error("the signature is genuine, but the content is not a receipt that this release can read")]
    Unsupported,
}

/// Signs a receipt.
///
/// # Errors
/// If the CA's key is unusable.
pub fn sign(ca: &RestCa, receipt: &Receipt) -> Result<Envelope, TlsError> {
    let key = KeyPair::from_pem(&ca.key).map_err(|_| TlsError::CaKey)?;
    let keyid = Digest::of(&key.subject_public_key_info()).hex();
    Ok(Envelope::new(receipt, keyid, |message| key.sign(message))?)
}

/// Returns the receipt in an envelope, if one of the certificates in `ca_pem` has signed it. The certificates' validity
/// periods are ignored, so that a receipt can still be checked after they have expired.
///
/// # Errors
/// [`ReceiptError`].
pub fn open(envelope: &[u8], ca_pem: &str) -> Result<Receipt, ReceiptError> {
    let trusted = certificates(ca_pem, CA)?;
    let envelope: Envelope = serde_json::from_slice(envelope).map_err(|_| ReceiptError::Malformed)?;
    // A key is well-formed only for the algorithms of its own type.
    let algorithms = forge_network::crypto_provider().signature_verification_algorithms.all;
    let is_valid = |message: &[u8], signature: &[u8]| {
        let is_signer = |key: &[u8]| algorithms.iter().any(|one| one.verify_signature(key, message, signature).is_ok());
        trusted.iter().any(|certificate| is_signer(&certificate.key_bits))
    };
    envelope.open(is_valid).map_err(|error| match error {
        OpenError::Signature => ReceiptError::Signature,
        OpenError::Payload => ReceiptError::Unsupported,
    })
}
