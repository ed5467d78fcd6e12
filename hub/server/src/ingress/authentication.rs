//! Checks the API key that a request presents.

use super::response::ApiError;
use crate::handle::Hub;
use axum::http::{HeaderMap, header};
use forge_api::{Code, Problem, key};
use forge_event::{KeyId, Timestamp};
use forge_projections::World;
use forge_projections::tenants::Key;

/// Checks the API key that a request presents, and returns its record from the state.
///
/// # Errors
/// 401 if it is unknown, revoked or expired.
pub async fn authenticate(hub: &Hub, presented: &key::ApiKey) -> Result<Key, ApiError> {
    // This node may lag behind the leader, so it must catch up before judging two kinds of key. One has an ID (the
    // index of its event) beyond this node's log. The other is an invitation, which gets a new secret when accepted.
    let may_be_behind = hub.read(|world| {
        presented.id.0 > world.head.events || world.tenants.key(presented.id).is_some_and(|key| key.is_invitation)
    });
    if may_be_behind {
        hub.barrier_for_unknown_key().await?;
    }
    Ok(hub.read(|world| check_key(world, presented, hub.clock().now())).map_err(unauthenticated)?)
}

/// Parses the API key in the `Authorization` header, without checking its secret.
///
/// # Errors
/// 401 if it is missing or malformed.
pub fn presented_key(headers: &HeaderMap) -> Result<key::ApiKey, ApiError> {
    let value = headers.get(header::AUTHORIZATION);
    let missing = || Problem::new(Code::Unauthenticated, "missing API key; send `Authorization: Bearer fk_…`");
    let text = value.ok_or_else(missing)?.to_str().map_err(|_| missing())?;
    let (scheme, token) = text.split_once(' ').ok_or_else(missing)?;
    if !scheme.eq_ignore_ascii_case("bearer") {
        return Err(missing().into());
    }
    key::parse(token.trim()).map_err(|error| Problem::new(Code::Unauthenticated, error).into())
}

/// Builds the 401 problem. A wrong secret and an unknown id get the same message, which prevents key enumeration.
pub fn unauthenticated(ended_key: Option<KeyId>) -> Problem {
    let detail = match ended_key {
        None => "invalid API key for this cluster".to_string(),
        Some(key) => format!("API key {key} has been revoked or has expired"),
    };
    Problem::new(Code::Unauthenticated, detail)
}

/// Verifies a presented API key, and returns its record. The error is the key's ID if the key has been revoked or has
/// expired, and `None` if the key is unknown or its secret is wrong.
fn check_key(world: &World, presented: &key::ApiKey, now: Timestamp) -> Result<Key, Option<KeyId>> {
    let digest = key::digest(&presented.secret);
    let record = world.tenants.key(presented.id).ok_or(None)?;
    if !key::digests_equal(&record.digest, &digest) {
        return Err(None);
    }
    if !record.is_live(now.max(world.at)) {
        return Err(Some(presented.id));
    }
    Ok(record.clone())
}
