//! Tokens for agents and nodes, containing hub addresses, their public keys and a secret.
//!
//! ```text
//! "fa_" (agent) or "fn_" (node), then base64url without padding of:
//!   byte 0      format version, 2
//!   bytes 1-    postcard of (cluster [32], secret [32], hubs: [{address: string, url: string, public_key [32]}])
//!   last 4      CRC-32 (IEEE) of the preceding bytes followed by the prefix, little-endian
//! ```

use crate::limits::HUB_ADDRESSES_MAX;
use crate::message::{HubAddress, Secret};
use alloc::string::String;
use alloc::vec::Vec;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use core::str::FromStr;
use forge_event::Digest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const VERSION: u8 = 2;
/// Maximum length of an encoded token.
const TOKEN_BYTES_MAX: usize = 32 * 1024;

/// What a token lets its holder join the cluster as.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TokenKind {
    /// Enrols an agent. Contains the nodes' agent addresses.
    Agent,
    /// Adds a node to the cluster. Contains the nodes' peer addresses.
    Node,
}

impl TokenKind {
    fn prefix(self) -> &'static str {
        match self {
            TokenKind::Agent => "fa_",
            TokenKind::Node => "fn_",
        }
    }
}

/// An enrolment or join token. The secret is redacted in debug output.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Token {
    pub kind: TokenKind,
    /// The ID of the cluster that issued the token. A token that was made before its cluster existed has a placeholder
    /// ID; see [`Token::in_advance`].
    pub cluster: Digest,
    pub secret: Secret,
    /// The nodes to connect to: at least one, at most [`HUB_ADDRESSES_MAX`].
    pub hubs: Vec<HubAddress>,
}

#[derive(Serialize, Deserialize)]
struct Body {
    cluster: Digest,
    secret: Secret,
    hubs: Vec<HubAddress>,
}

/// Why a string is not a valid token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TokenError {
    #[error("a token must start with `fa_` (agent) or `fn_` (node)")]
    Prefix,
    #[error("the token is corrupt or incomplete; check that it was copied in full")]
    Damaged,
    #[error("unsupported token version {0} (this build supports version {VERSION}); use the same build as the hub")]
    Version(u8),
}

/// Hashes an agent token's secret. The log stores only this digest.
pub fn agent_token_digest(secret: &Secret) -> Digest {
    Digest(blake3::derive_key("forge-hub 2026 agent enrolment token v1", &secret.0))
}

/// Hashes a node token's secret. The log stores only this digest.
pub fn node_token_digest(secret: &Secret) -> Digest {
    Digest(blake3::derive_key("forge-hub 2026 node invite token v1", &secret.0))
}

impl Token {
    /// Returns a token for the agents of a cluster that has not been founded yet.
    ///
    /// Neither the cluster's ID nor the keys of its nodes exist yet. All entries of `hubs` therefore have the same
    /// public key, which every node will be able to present, and the digest of that key is used as the cluster ID.
    pub fn in_advance(secret: Secret, hubs: Vec<HubAddress>) -> Token {
        let cluster = hubs.first().map(|hub| Digest::of(&hub.public_key)).unwrap_or_default();
        Token { kind: TokenKind::Agent, cluster, secret, hubs }
    }

    /// Returns the digest of the secret, as stored in the log.
    pub fn digest(&self) -> Digest {
        match self.kind {
            TokenKind::Agent => agent_token_digest(&self.secret),
            TokenKind::Node => node_token_digest(&self.secret),
        }
    }

    /// Adds a URL for agents that cannot reach the nodes' own addresses, such as that of a reverse proxy.
    pub fn add_fallback_url(&mut self, url: String) {
        let Some(public_key) = self.hubs.first().map(|hub| hub.public_key) else { return };
        self.hubs.truncate(HUB_ADDRESSES_MAX - 1);
        self.hubs.push(HubAddress { address: String::new(), url, public_key });
    }

    /// Returns the URL from [`Token::add_fallback_url`].
    pub fn fallback_url(&self) -> Option<&str> {
        self.hubs.last().filter(|hub| hub.address.is_empty()).map(|hub| hub.url.as_str())
    }

    /// Encodes the token as the string handed to the operator.
    pub fn encode(&self) -> String {
        let body = Body { cluster: self.cluster, secret: self.secret, hubs: self.hubs.clone() };
        encode_checked(self.kind.prefix(), &body)
    }
}

impl FromStr for Token {
    type Err = TokenError;

    /// Parses a token: its kind's prefix, then a version byte, the body and a checksum, together in base64.
    fn from_str(text: &str) -> Result<Token, TokenError> {
        let text = text.trim();
        let kinds = [TokenKind::Agent, TokenKind::Node];
        let kind = kinds.into_iter().find(|kind| text.starts_with(kind.prefix())).ok_or(TokenError::Prefix)?;
        let body: Body = decode_checked(kind.prefix(), text)?;
        if body.hubs.is_empty() || body.hubs.len() > HUB_ADDRESSES_MAX {
            return Err(TokenError::Damaged);
        }
        Ok(Token { kind, cluster: body.cluster, secret: body.secret, hubs: body.hubs })
    }
}

/// Encodes a value in the format of a token, with any prefix.
pub fn encode_checked(prefix: &str, body: &impl Serialize) -> String {
    let mut bytes = alloc::vec![VERSION];
    postcard::to_extend(body, &mut bytes).expect("tokens are serializable");
    let crc = checksum(prefix, &bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    String::from(prefix) + &URL_SAFE_NO_PAD.encode(&bytes)
}

/// Decodes what [`encode_checked`] has returned.
///
/// # Errors
/// [`TokenError`] if the text was changed, cut short or written by hand.
pub fn decode_checked<T: DeserializeOwned>(prefix: &str, text: &str) -> Result<T, TokenError> {
    let encoded = text.strip_prefix(prefix).ok_or(TokenError::Prefix)?;
    if encoded.len() > TOKEN_BYTES_MAX {
        return Err(TokenError::Damaged);
    }
    let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| TokenError::Damaged)?;
    let (versioned_body, crc) = bytes.split_last_chunk::<4>().ok_or(TokenError::Damaged)?;
    if checksum(prefix, versioned_body).to_le_bytes() != *crc {
        return Err(TokenError::Damaged);
    }
    let (version, body_bytes) = versioned_body.split_first().ok_or(TokenError::Damaged)?;
    if *version != VERSION {
        return Err(TokenError::Version(*version));
    }
    match postcard::take_from_bytes(body_bytes) {
        Ok((body, [])) => Ok(body),
        _ => Err(TokenError::Damaged),
    }
}

fn checksum(prefix: &str, body: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(body);
    crc.update(prefix.as_bytes());
    crc.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(kind: TokenKind, address: &str) -> Token {
        let hubs = alloc::vec![HubAddress { address: address.into(), url: String::new(), public_key: [7; 32] }];
        Token { kind, cluster: Digest([1; 32]), secret: Secret([0xab; 32]), hubs }
    }

    #[test]
    fn tokens_round_trip() {
        for kind in [TokenKind::Agent, TokenKind::Node] {
            for address in ["a:1", "127.0.0.1:7401", "hub.example.org:7401"] {
                let token = token(kind, address);
                assert_eq!(token.encode().parse(), Ok(token));
            }
        }
    }

    #[test]
    fn changed_character_is_rejected() {
        let text = token(TokenKind::Agent, "127.0.0.1:7401").encode();
        for at in 3..text.len() {
            for character in ['A', 'b', '9', '_', '='] {
                let mut changed: Vec<char> = text.chars().collect();
                if changed[at] == character {
                    continue;
                }
                changed[at] = character;
                let changed: String = changed.into_iter().collect();
                assert!(changed.parse::<Token>().is_err(), "{changed}");
            }
        }
    }

    #[test]
    fn agent_token_is_not_a_node_token() {
        let text = token(TokenKind::Agent, "a:1").encode().replacen("fa_", "fn_", 1);
        assert_eq!(text.parse::<Token>(), Err(TokenError::Damaged));
    }

    #[test]
    fn debug_does_not_show_the_secret() {
        assert!(!alloc::format!("{:?}", token(TokenKind::Agent, "a:1")).contains("171"));
    }
}
