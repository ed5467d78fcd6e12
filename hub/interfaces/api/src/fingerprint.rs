//! Request fingerprints, which distinguish a retry from a different request with the same `Idempotency-Key`.

use forge_event::{Digest, UserId};
use serde_json::Value;

/// Maximum length of an `Idempotency-Key`.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;

/// Serializes a request body with sorted keys and no whitespace, so that equal bodies get the same fingerprint.
/// Defaults are not filled in, because a retry repeats what was sent.
fn canonical(body: &Value) -> String {
    let mut body = body.clone();
    body.sort_all_objects();
    body.to_string()
}

/// Returns the BLAKE3 digest of the method, path, project and canonical body, each terminated by a zero byte.
pub fn request(method: &str, path: &str, project: &str, body: &Value) -> Digest {
    let mut hasher = blake3::Hasher::new();
    for part in [method, path, project, &canonical(body)] {
        hasher.update(part.as_bytes()).update(&[0]);
    }
    Digest(*hasher.finalize().as_bytes())
}

/// Returns the digest under which the log stores an `Idempotency-Key`. It includes the user's ID, so that two users who
/// pick the same key do not collide.
///
/// # Errors
/// If the key is empty, longer than [`IDEMPOTENCY_KEY_BYTES_MAX`] or not visible ASCII.
pub fn idempotency(key: &[u8], user: UserId) -> Result<Digest, &'static str> {
    let is_valid = (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) && key.iter().all(u8::is_ascii_graphic);
    if !is_valid {
        return Err("must be 1 to 255 visible ASCII characters");
    }
    Ok(Digest::of(&[&Digest::of(key).0[..], &user.0.to_le_bytes()].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn fingerprint_ignores_only_field_order() {
        let one: Value = serde_json::from_str(r#"{"a":1,"b":{"c":[1,2],"d":null}}"#).expect("json");
        let two: Value = serde_json::from_str(r#"{ "b": {"d":null,"c":[1,2]}, "a":1 }"#).expect("json");
        assert_eq!(request("POST", "/v1/jobs", "p3", &one), request("POST", "/v1/jobs", "p3", &two));
        assert_ne!(request("POST", "/v1/jobs", "p3", &one), request("POST", "/v1/jobs", "p4", &one));
        assert_ne!(request("POST", "/v1/jobs", "p3", &one), request("POST", "/v1/plans", "p3", &one));
        assert_ne!(request("POST", "/v1/jobs", "p3", &one), request("POST", "/v1/jobs", "p3", &json!({"a": 1})));
    }

    #[test]
    fn key_must_be_visible_ascii() {
        assert!(idempotency(b"01JD-x", UserId(1)).is_ok());
        for key in [&b""[..], b"a b", b"\xff", &[b'a'; 256]] {
            assert!(idempotency(key, UserId(1)).is_err());
        }
    }
}
