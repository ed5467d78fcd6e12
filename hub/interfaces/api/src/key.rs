//! The API key format: `fk_<label>_k<index>_<43 base62 digits><6 base62 digits of CRC-32>`.

use core::fmt;
use forge_event::{Digest, KeyId};
use subtle::ConstantTimeEq;

/// The request header in which the local proxy of `forge dashboard` passes the user's API key to the dashboard's pages.
/// The REST API ignores it.
pub const DASHBOARD_HEADER: &str = "forge-dashboard-key";
/// Length of a key's random secret.
pub const SECRET_BYTES: usize = 32;
/// BLAKE3 domain separation string.
const CONTEXT: &str = "forge-hub 2026-11-23 API key digest v1";
const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
const SECRET_DIGITS: usize = 43;
const CHECK_DIGITS: usize = 6;
const LABEL_BYTES_MAX: usize = 32;

/// A parsed API key. Its `Debug` output hides the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiKey {
    pub id: KeyId,
    pub secret: [u8; SECRET_BYTES],
}

impl fmt::Debug for ApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ApiKey({})", self.id)
    }
}

const FORM: &str = "malformed API key; expected fk_<label>_k<number>_<49 characters>";
const CHECKSUM: &str = "API key checksum mismatch; the key is mistyped or truncated";

/// Returns the digest of a secret, which is all that the log stores.
pub fn digest(secret: &[u8; SECRET_BYTES]) -> Digest {
    Digest(blake3::derive_key(CONTEXT, secret))
}

/// Compares two digests in constant time.
pub fn digests_equal(one: &Digest, two: &Digest) -> bool {
    one.0.ct_eq(&two.0).into()
}

/// Formats a key. Characters of `label` that are unsafe in an HTTP header are replaced with `-`.
pub fn compose(label: &str, id: KeyId, secret: &[u8; SECRET_BYTES]) -> String {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.';
    let mut label: String = label.chars().take(LABEL_BYTES_MAX).map(|c| if is_safe(c) { c } else { '-' }).collect();
    if label.is_empty() {
        label.push_str("key");
    }
    let text = format!("fk_{label}_{id}_{}", base62::<SECRET_DIGITS>(*secret));
    let sum = checksum(&text);
    text + &sum
}

/// Parses a key of the form `fk_LABEL_ID_TAIL`, where the tail is the secret in base 62 followed by a checksum.
///
/// # Errors
/// If the key is malformed. Does not check that the key exists.
pub fn parse(text: &str) -> Result<ApiKey, &'static str> {
    if !text.is_ascii() {
        return Err(FORM);
    }
    let rest = text.strip_prefix("fk_").ok_or(FORM)?;
    let (rest, tail) = rest.rsplit_once('_').ok_or(FORM)?;
    let (label, id) = rest.rsplit_once('_').ok_or(FORM)?;
    let id: KeyId = id.parse().map_err(|_| FORM)?;
    if label.is_empty() || tail.len() != SECRET_DIGITS + CHECK_DIGITS {
        return Err(FORM);
    }

    let (body, sum) = text.split_at(text.len() - CHECK_DIGITS);
    if checksum(body) != sum {
        return Err(CHECKSUM);
    }
    let mut secret = [0u8; SECRET_BYTES];
    for digit in tail.bytes().take(SECRET_DIGITS) {
        let digit = DIGITS.iter().position(|d| *d == digit).ok_or(FORM)?;
        multiply_add(&mut secret, digit as u8).ok_or(FORM)?;
    }
    Ok(ApiKey { id, secret })
}

/// CRC-32 in base 62, which catches typos without a lookup.
fn checksum(text: &str) -> String {
    let mut number = [0; SECRET_BYTES];
    number[SECRET_BYTES - 4..].copy_from_slice(&crc32fast::hash(text.as_bytes()).to_be_bytes());
    base62::<CHECK_DIGITS>(number)
}

/// Returns the last `COUNT` base-62 digits of a big-endian number.
fn base62<const COUNT: usize>(mut number: [u8; SECRET_BYTES]) -> String {
    let mut digits = [0; COUNT];
    for digit in digits.iter_mut().rev() {
        // Divide `number` by 62 in place, by long division. The remainder is its lowest digit.
        let mut remainder = 0;
        for byte in &mut number {
            let value = remainder << 8 | usize::from(*byte);
            *byte = (value / 62) as u8;
            remainder = value % 62;
        }
        *digit = DIGITS[remainder];
    }
    digits.map(char::from).iter().collect()
}

/// Computes `number · 62 + digit` in place. Returns `None` on overflow.
fn multiply_add(number: &mut [u8; SECRET_BYTES], digit: u8) -> Option<()> {
    let mut carry = u32::from(digit);
    for byte in number.iter_mut().rev() {
        let value = u32::from(*byte) * 62 + carry;
        *byte = value as u8;
        carry = value >> 8;
    }
    if carry == 0 { Some(()) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(seed: u8) -> [u8; SECRET_BYTES] {
        *blake3::hash(&[seed]).as_bytes()
    }

    #[test]
    fn key_round_trips() {
        for seed in 0..50 {
            let text = compose("dev", KeyId(9), &secret(seed));
            assert_eq!(text.len(), "fk_dev_k9_".len() + 49);
            assert_eq!(parse(&text), Ok(ApiKey { id: KeyId(9), secret: secret(seed) }));
        }
        for edge in [[0; 32], [255; 32]] {
            assert_eq!(parse(&compose("a b_ü", KeyId(12), &edge)).map(|k| k.secret), Ok(edge));
        }
    }

    #[test]
    fn any_single_typo_is_detected() {
        let text = compose("dev", KeyId(9), &secret(1));
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] = if bytes[at] == b'x' { b'y' } else { b'x' };
            let misspelt = String::from_utf8(bytes).expect("ascii");
            assert!(parse(&misspelt).is_err(), "{misspelt}");
        }
        assert!(parse(&text[..text.len() - 1]).is_err());
        for text in ["", "fk_", "fk__k9_", "Bearer", "fk_dev_k9_short"] {
            assert_eq!(parse(text), Err(FORM));
        }
    }

    #[test]
    fn debug_output_hides_the_secret() {
        let key = ApiKey { id: KeyId(9), secret: secret(1) };
        assert_eq!(format!("{key:?}"), "ApiKey(k9)");
    }
}
