//! The few fields of an X.509 certificate (RFC 5280) that rustls does not expose. Nothing here decides trust.

use forge_event::Timestamp;
use rcgen::{KeyPair, SigningKey};
use rustls::pki_types::CertificateDer;
use x509_cert::der::asn1::{Any, BitStringRef};
use x509_cert::der::{self, Decode, Encode};
use x509_cert::ext::pkix::{BasicConstraints, KeyUsage, SubjectKeyIdentifier};
use x509_cert::time::Time;

/// Position of the issuer in the body of a version 3 certificate.
const ISSUER_FIELD: usize = 3;

/// A parsed certificate. Names and the public key are DER-encoded.
pub struct Certificate {
    pub der: CertificateDer<'static>,
    pub issuer: Vec<u8>,
    pub subject: Vec<u8>,
    pub public_key: Vec<u8>,
    /// The public key alone, without its algorithm.
    pub key_bits: Vec<u8>,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    /// Whether this certificate may sign other certificates.
    pub is_ca: bool,
    pub key_identifier: Option<Vec<u8>>,
}

impl Certificate {
    /// Parses a DER-encoded certificate.
    pub fn parse(der: CertificateDer<'static>) -> der::Result<Certificate> {
        let certificate = x509_cert::Certificate::from_der(&der)?;
        let body = certificate.tbs_certificate();
        let constraints = body.get_extension::<BasicConstraints>()?;
        // Without the extension, any usage is allowed.
        let may_sign = body.get_extension::<KeyUsage>()?.is_none_or(|(_, usage)| usage.key_cert_sign());
        let timestamp = |time: Time| Timestamp(time.to_unix_duration().as_secs() * 1000);
        Ok(Certificate {
            issuer: body.issuer().to_der()?,
            subject: body.subject().to_der()?,
            public_key: body.subject_public_key_info().to_der()?,
            key_bits: body.subject_public_key_info().subject_public_key.raw_bytes().to_vec(),
            not_before: timestamp(body.validity().not_before),
            not_after: timestamp(body.validity().not_after),
            is_ca: may_sign && constraints.is_some_and(|(_, constraints)| constraints.ca),
            key_identifier: body.get_extension::<SubjectKeyIdentifier>()?.map(|(_, id)| id.0.as_bytes().to_vec()),
            der,
        })
    }
}

/// Replaces the issuer's name in a certificate that `key` has signed, and signs it again.
///
/// Clients compare names byte by byte, and rcgen cannot express every name, such as one with two `DC` attributes.
pub fn with_issuer(certificate: &[u8], issuer: &[u8], key: &KeyPair) -> Option<CertificateDer<'static>> {
    let mut parts = Vec::<Any>::from_der(certificate).ok()?;
    let [body, _algorithm, signature] = &mut parts[..] else { return None };
    let mut fields: Vec<Any> = body.decode_as().ok()?;
    *fields.get_mut(ISSUER_FIELD)? = Any::from_der(issuer).ok()?;
    *body = Any::encode_from(&fields).ok()?;
    let bits = key.sign(&body.to_der().ok()?).ok()?;
    *signature = Any::encode_from(&BitStringRef::from_bytes(&bits).ok()?).ok()?;
    Some(parts.to_der().ok()?.into())
}
