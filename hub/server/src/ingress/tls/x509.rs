//! The few fields of an X.509 certificate (RFC 5280) that rustls does not expose. Nothing here decides trust.

use forge_event::Timestamp;
use rcgen::{KeyPair, SigningKey};
use rustls::pki_types::CertificateDer;
use yasna::{Tag, construct_der, parse_der};

/// The DER tags that the parser looks for.
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
const UTC_TIME: u8 = 0x17;
/// Complete DER encodings of the boolean `true` and of the extensions' object identifiers.
const TRUE: &[u8] = &[1, 1, 0xff];
const KEY_IDENTIFIER: &[u8] = &[6, 3, 0x55, 0x1d, 14];
const KEY_USAGE: &[u8] = &[6, 3, 0x55, 0x1d, 15];
const BASIC_CONSTRAINTS: &[u8] = &[6, 3, 0x55, 0x1d, 19];
/// The `keyCertSign` bit in the first byte of the key usage.
const SIGNS_CERTIFICATES: u8 = 0x04;
/// Position of the issuer in the body of a version 3 certificate.
const ISSUER_FIELD: usize = 3;

/// A parsed certificate. Names and the public key are DER-encoded.
pub struct Certificate {
    pub der: CertificateDer<'static>,
    pub issuer: Vec<u8>,
    pub subject: Vec<u8>,
    pub public_key: Vec<u8>,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    /// Whether this certificate may sign other certificates.
    pub is_ca: bool,
    pub key_identifier: Option<Vec<u8>>,
}

impl Certificate {
    /// Parses a DER-encoded certificate. Returns `None` if it is malformed.
    pub fn parse(der: CertificateDer<'static>) -> Option<Certificate> {
        let body = elements(elements(&der)?.first()?)?;
        let fields: Vec<&Vec<u8>> = body.iter().skip_while(|field| field.first() == Some(&VERSION)).collect();
        let [_serial, _algorithm, issuer, validity, subject, public_key, optional @ ..] = &fields[..] else {
            return None;
        };
        let extensions = match optional.iter().find(|field| field.first() == Some(&EXTENSIONS)) {
            Some(field) => elements(&parse_der(field, |r| r.read_tagged(Tag::context(3), |r| r.read_der())).ok()?)?,
            None => Vec::new(),
        };
        // Returns the value of an extension. Each is a sequence that starts with its ID and ends with its value.
        let extension = |id: &[u8]| {
            let mut all = extensions.iter().filter_map(|extension| elements(extension));
            octets(all.find(|parts| parts.first().is_some_and(|first| first == id))?.last()?)
        };
        let constraints = extension(BASIC_CONSTRAINTS).and_then(|value| elements(&value)).unwrap_or_default();
        // The usage flags are in byte 3, after the tag, the length and the count of unused bits. Without the extension,
        // any usage is allowed.
        let usage = extension(KEY_USAGE).and_then(|bits| bits.get(3).copied()).unwrap_or(SIGNS_CERTIFICATES);
        let validity = elements(validity)?;
        Some(Certificate {
            issuer: issuer.to_vec(),
            subject: subject.to_vec(),
            public_key: public_key.to_vec(),
            not_before: time(validity.first()?)?,
            not_after: time(validity.last()?)?,
            is_ca: constraints.first().is_some_and(|first| first == TRUE) && usage & SIGNS_CERTIFICATES != 0,
            key_identifier: extension(KEY_IDENTIFIER).and_then(|value| octets(&value)),
            der,
        })
    }
}

/// Replaces the issuer's name in a certificate that `key` has signed, and signs it again.
///
/// Clients compare names byte by byte, and rcgen cannot express every name, such as one with two `DC` attributes.
pub fn with_issuer(certificate: &[u8], issuer: &[u8], key: &KeyPair) -> Option<CertificateDer<'static>> {
    let mut parts = elements(certificate)?;
    let [body, _algorithm, signature] = &mut parts[..] else { return None };
    let mut fields = elements(body)?;
    *fields.get_mut(ISSUER_FIELD)? = issuer.to_vec();
    *body = sequence(&fields);
    let bits = key.sign(body).ok()?;
    *signature = construct_der(|writer| writer.write_bitvec_bytes(&bits, bits.len() * 8));
    Some(sequence(&parts).into())
}

/// Splits a sequence into its encoded elements.
fn elements(der: &[u8]) -> Option<Vec<Vec<u8>>> {
    parse_der(der, |reader| reader.collect_sequence_of(|reader| reader.read_der())).ok()
}

fn sequence(elements: &[Vec<u8>]) -> Vec<u8> {
    construct_der(|writer| writer.write_sequence(|writer| elements.iter().for_each(|der| writer.next().write_der(der))))
}

fn octets(der: &[u8]) -> Option<Vec<u8>> {
    parse_der(der, |reader| reader.read_bytes()).ok()
}

/// Parses either of X.509's two time formats. A time before 1970 becomes the Unix epoch.
fn time(der: &[u8]) -> Option<Timestamp> {
    let seconds = parse_der(der, |reader| match der.first() {
        Some(&UTC_TIME) => reader.read_utctime().map(|time| time.datetime().unix_timestamp()),
        _ => reader.read_generalized_time().map(|time| time.datetime().unix_timestamp()),
    });
    Some(Timestamp(u64::try_from(seconds.ok()?).unwrap_or(0) * 1000))
}
