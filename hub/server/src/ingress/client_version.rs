//! Applies the [compatibility rules](forge_api::compatibility) to the version that a client states.

use super::response;
use super::state::RestState;
use axum::http::HeaderMap;
use forge_api::compatibility::{advice, header, is_served, parse_header};
use forge_api::remedy::Suggestion;
use forge_api::{Code, Problem};
use forge_event::Version;

/// Returns the client's version, if the request states one.
///
/// # Errors
/// If the header is malformed, or the hub does not serve that version.
pub fn check(headers: &HeaderMap, rest: &RestState) -> Result<Option<Version>, Problem> {
    let Some(value) = headers.get(response::VERSION) else { return Ok(None) };
    let hub = Version::with_format(rest.hub.format());
    let malformed = || Problem::bad_parameter("Forge-Version", format!("expected a value such as `{}`", header(hub)));
    let client = value.to_str().ok().and_then(parse_header).ok_or_else(malformed)?;
    if !is_served(client, hub) {
        let detail = advice(client, hub);
        // The log line is rate-limited, because any unauthenticated caller can trigger it.
        if rest.unauthenticated_audit.check().is_ok() {
            tracing::warn!(%detail, "rejected a request from a client of another version");
        }
        return Err(Problem::new(Code::IncompatibleClient, detail));
    }
    Ok(Some(client))
}

/// Adds both versions to a problem that may be due to the client being newer than the hub.
pub fn explain(problem: &mut Problem, client: Version, rest: &RestState) {
    let hub = Version::with_format(rest.hub.format());
    let may_be_new_feature = matches!(
        problem.code,
        Code::InvalidRequest | Code::UnknownField | Code::UnknownKind | Code::UnknownModel | Code::NotFound
    );
    if client > hub && may_be_new_feature {
        let mismatch = advice(client, hub);
        problem.suggestions.push(Suggestion::plain(format!("if this is a new feature: {mismatch}")));
    }
}
