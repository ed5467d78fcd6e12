//! Pagination with opaque page tokens (AIP-158).

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Default number of items in a page.
pub const LIMIT_DEFAULT: usize = 50;
/// Maximum number of items in a page.
pub const LIMIT_MAX: usize = 500;
/// Length of a [`token`].
pub const TOKEN_CHARS: usize = 32;

/// The query parameters of a paginated list.
#[derive(Clone, PartialEq, Default, Debug, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct PageParams {
    /// Maximum number of items. Default: 50.
    pub limit: Option<u32>,
    /// `next_page_token` from the previous page, which must have used the same filters.
    pub page_token: Option<String>,
    /// Sort order.
    pub order: Option<String>,
}

/// One page of a list.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Page<T> {
    pub data: Vec<T>,
    /// Pass this as `page_token` to get the next page. Null on the last page.
    pub next_page_token: Option<String>,
    /// Log index of the state that the page reflects.
    pub as_of_index: u64,
}

const INVALID_TOKEN: &str = "invalid for this list; use the same filters as for the previous page, or omit the token";

/// Returns the page token that continues a list after the item with the sort key `key`. The token is valid only with
/// the same `filters`.
pub fn token(filters: &str, key: u64) -> String {
    let mut bytes = [0u8; 16];
    bytes[..8].copy_from_slice(&key.to_be_bytes());
    bytes[8..].copy_from_slice(&tag(filters, key));
    forge_event::digest::hex(&bytes)
}

/// Decodes a page [`token`], and returns the sort key of the item after which the list continues.
///
/// # Errors
/// If the token was altered or belongs to another list. Tokens grant no access: every page is filtered by the caller's
/// permissions.
pub fn key(filters: &str, token: &str) -> Result<u64, &'static str> {
    let bytes: [u8; 16] = forge_event::digest::unhex(token).ok_or(INVALID_TOKEN)?;
    let (key, sum) = bytes.split_at(8);
    let key = u64::from_be_bytes(key.try_into().map_err(|_| INVALID_TOKEN)?);
    if sum == tag(filters, key) { Ok(key) } else { Err(INVALID_TOKEN) }
}

/// Returns the checksum that ties a token's key to the filters of its list.
fn tag(filters: &str, key: u64) -> [u8; 8] {
    let mut hasher = blake3::Hasher::new_derive_key("forge-hub 2026-11-23 page token v1");
    hasher.update(filters.as_bytes()).update(&[0]).update(&key.to_be_bytes());
    let mut tag = [0; 8];
    hasher.finalize_xof().fill(&mut tag);
    tag
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_bound_to_its_filters() {
        let given = token("jobs state=running", 1842);
        assert_eq!(key("jobs state=running", &given), Ok(1842));
        assert_eq!(key("jobs state=queued", &given), Err(INVALID_TOKEN));
        assert_eq!(key("jobs state=running", &given.replace('2', "3")), Err(INVALID_TOKEN));
        assert_eq!(key("jobs state=running", ""), Err(INVALID_TOKEN));
    }
}
