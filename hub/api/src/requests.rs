//! Request bodies except submissions. Each has a struct for the OpenAPI description, and a function that reads it strictly.

use crate::fields::{self, Fields, integer, items, label, parsed, required_label, suggestion};
use crate::text;
use forge_event::*;
use forge_projections::FieldFault;
use forge_projections::projects::UPLOADS_MAX;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// Lifetime of a one-time token.
pub const TOKEN_TTL_DEFAULT: DurationMs = DurationMs(15 * 60_000);
pub const TOKEN_TTL_MAX: DurationMs = DurationMs(30 * 86_400_000);

/// How to write an amount of credits.
pub(crate) const AMOUNT: &str = "a decimal in quotes, such as \"25.000000\"";

type Read<T> = Result<T, Vec<FieldFault>>;

/// `POST /v1/projects`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProjectRequest {
    pub name: String,
    /// Limit of credits in escrow.
    pub quota: Option<String>,
    /// The project's share of the agents, relative to other projects: 1 to 1000. Default: 100.
    pub weight: Option<u16>,
}

/// # Errors
/// Every fault found.
pub fn project(body: &Value) -> Read<ProjectCreated> {
    fields::body(body, &["name", "quota", "weight"], |fields| {
        let name = required_label(fields, "name");
        let quota = parsed(fields, "quota", AMOUNT, str::parse::<Credits>);
        let weight = integer(fields, "weight", 1, 1000).map_or(100, |w| w as u16);
        Some(ProjectCreated { name: name?, quota, weight })
    })
}

/// `PUT /v1/projects/{id}/quota`. Null or absent: the default limit, or none.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct QuotaRequest {
    /// Credits in escrow.
    #[schema(example = "500.000000")]
    pub credits: Option<String>,
    /// Shards being computed.
    pub shards: Option<u64>,
    pub blob_bytes: Option<u64>,
    pub blob_count: Option<u64>,
    /// Memory for the accumulators of open jobs.
    pub vmem_bytes: Option<u64>,
    /// Concurrent blob uploads on each node.
    pub uploads: Option<u32>,
    /// Credits that jobs may reserve a day (UTC). What they did not use comes back.
    #[schema(example = "100.000000")]
    pub credits_per_day: Option<String>,
    pub submissions_per_minute: Option<u32>,
}

/// # Errors
/// Every fault found.
pub fn quota(body: &Value, project: ProjectId) -> Read<QuotaSet> {
    let known = ["credits", "shards", "blob_bytes", "blob_count", "vmem_bytes", "uploads"];
    let known = [&known[..], &["credits_per_day", "submissions_per_minute"]].concat();
    fields::body(body, &known, |fields| {
        let quota = Quota {
            credits: parsed(fields, "credits", AMOUNT, str::parse::<Credits>),
            shards: integer(fields, "shards", 0, u64::MAX),
            blob_bytes: integer(fields, "blob_bytes", 0, u64::MAX),
            blob_count: integer(fields, "blob_count", 0, u64::MAX),
            vmem_bytes: integer(fields, "vmem_bytes", 0, u64::MAX),
            uploads: integer(fields, "uploads", 0, u64::from(UPLOADS_MAX)).map(|uploads| uploads as u32),
            credits_per_day: parsed(fields, "credits_per_day", AMOUNT, str::parse::<Credits>),
            submissions_per_minute: integer(fields, "submissions_per_minute", 0, u32::MAX.into()).map(|n| n as u32),
        };
        Some(QuotaSet { project, quota, replaces: None })
    })
}

/// `POST /v1/projects/{id}/credits`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CreditsRequest {
    #[schema(example = "1000.000000")]
    pub amount: String,
    pub reference: Option<String>,
}

/// # Errors
/// Every fault found.
pub fn credits(body: &Value, project: ProjectId) -> Read<CreditsIssued> {
    fields::body(body, &["amount", "reference"], |fields| {
        fields.required("amount", "\"25.000000\"");
        let amount = parsed(fields, "amount", AMOUNT, |text| match text.parse::<Credits>() {
            Ok(Credits(0)) => Err("nothing is not issued".into()),
            other => other.map_err(|e| e.to_string()),
        });
        let reference = label(fields, "reference").unwrap_or_default();
        Some(CreditsIssued { project, amount: amount?, reference })
    })
}

/// `POST /v1/providers/{id}/payouts`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PayoutRequest {
    #[schema(example = "25.000000")]
    pub amount: String,
}

/// # Errors
/// Every fault found.
pub fn payout(body: &Value, provider: ProviderId) -> Read<PayoutRequested> {
    fields::body(body, &["amount"], |fields| {
        fields.required("amount", "\"25.000000\"");
        Some(PayoutRequested { provider, amount: parsed(fields, "amount", AMOUNT, str::parse::<Credits>)? })
    })
}

/// `POST /v1/payouts/{id}/confirm`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ConfirmRequest {
    /// Your own name for the payment.
    #[schema(example = "bank transfer 4711")]
    pub reference: String,
}

/// # Errors
/// Every fault found.
pub fn confirm(body: &Value) -> Read<String> {
    fields::body(body, &["reference"], |fields| required_label(fields, "reference"))
}

/// `POST /v1/keys`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct KeyRequest {
    /// Null or absent: a cluster key, which belongs to no project.
    pub project: Option<String>,
    pub label: String,
    #[schema(example = json!(["jobs:read", "jobs:write"]))]
    pub scopes: Vec<String>,
    pub expires_at: Option<String>,
}

/// The event without the key's digest, which the caller fills in.
///
/// # Errors
/// Every fault found.
pub fn key(body: &Value) -> Read<KeyCreated> {
    fields::body(body, &["project", "label", "scopes", "expires_at"], |fields| {
        let project = parsed(fields, "project", "a project's id, such as \"p7\"", str::parse::<ProjectId>);
        let label = required_label(fields, "label");
        let all = Scope::ALL.map(Scope::name);
        if fields.required("scopes", "[\"jobs:read\"]").and_then(Value::as_array).is_some_and(Vec::is_empty) {
            let fix = format!("choose of {}", all.join(", "));
            fields.faults().add("/scopes", "out-of-range", "a key has at least one scope", &fix);
        }
        let mut scopes = Vec::new();
        for (pointer, word) in items(fields, "scopes") {
            match Scope::named(&word) {
                Some(scope) => scopes.push(scope),
                None => {
                    let detail = format!("there is no scope `{word}`");
                    fields.faults().add(pointer, "out-of-range", detail, &suggestion(&word, &all));
                }
            }
        }
        scopes.sort();
        scopes.dedup();
        let expires_at = parsed(fields, "expires_at", "a time such as \"2026-11-23T10:14:03.221Z\"", text::time);
        Some(KeyCreated { label: label?, scopes, project, expires_at, digest: Digest::default() })
    })
}

/// `POST /v1/providers`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProviderRequest {
    pub name: String,
}

/// # Errors
/// Every fault found.
pub fn provider(body: &Value) -> Read<ProviderCreated> {
    fields::body(body, &["name"], |fields| Some(ProviderCreated { name: required_label(fields, "name")? }))
}

/// `POST /v1/agents/enrolments`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct EnrolmentRequest {
    #[schema(example = "v12")]
    pub provider: String,
    /// Lifetime of the token. Default: 15 minutes.
    #[schema(example = "15m")]
    pub ttl: Option<String>,
    /// The agent belongs to the operator, and its results count as correct.
    pub anchor: Option<bool>,
}

/// Provider, `anchor`, and lifetime of the token.
///
/// # Errors
/// Every fault found.
pub fn enrolment(body: &Value) -> Read<(ProviderId, bool, DurationMs)> {
    fields::body(body, &["provider", "ttl", "anchor"], |fields| {
        fields.required("provider", "\"v12\"");
        let provider = parsed(fields, "provider", "a provider's id, such as \"v12\"", str::parse::<ProviderId>);
        let (ttl, anchor) = (ttl(fields), fields.flag("anchor", false));
        Some((provider?, anchor?, ttl))
    })
}

/// `POST /v1/cluster/members`.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct InviteRequest {
    /// Lifetime of the token. Default: 15 minutes.
    pub ttl: Option<String>,
}

/// Lifetime of the token.
///
/// # Errors
/// Every fault found.
pub fn invite(body: &Value) -> Read<DurationMs> {
    fields::body(body, &["ttl"], |fields| Some(ttl(fields)))
}

fn ttl(fields: &mut Fields<'_, '_>) -> DurationMs {
    let read = |text: &str| match text::duration(text) {
        // It must not expire before its event is recorded.
        Ok(DurationMs(0..1000)) => Err("a token lives for at least a second"),
        Ok(ttl) if ttl > TOKEN_TTL_MAX => Err("a token lives at most 30 days"),
        other => other,
    };
    parsed(fields, "ttl", "a span such as \"15m\", of 1 s to 30 days", read).unwrap_or(TOKEN_TTL_DEFAULT)
}

/// `POST /v1/jobs/{id}/cancel`.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct ReasonRequest {
    pub reason: Option<String>,
}

/// # Errors
/// Every fault found.
pub fn reason(body: &Value) -> Read<Option<String>> {
    fields::body(body, &["reason"], |fields| Some(label(fields, "reason")))
}

/// `POST /v1/agents/{id}/quarantine`, `release` and `remove`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TrustLevelRequest {
    /// The agent's provider sees it.
    #[schema(example = "its results differ from day to day")]
    pub reason: String,
}

/// # Errors
/// Every fault found.
pub fn trust_level(body: &Value) -> Read<String> {
    fields::body(body, &["reason"], |fields| required_label(fields, "reason"))
}

/// `POST /v1/cluster/leader/transfer`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TransferRequest {
    #[schema(example = "n2")]
    pub node: String,
}

/// # Errors
/// Every fault found.
pub fn transfer(body: &Value) -> Read<NodeId> {
    fields::body(body, &["node"], |fields| {
        fields.required("node", "\"n2\"");
        parsed(fields, "node", "a node's id, such as \"n2\"", str::parse::<NodeId>)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_key_needs_scopes_that_exist() {
        let key = key(&json!({"project": "p3", "label": "ci", "scopes": ["jobs:write", "jobs:read"]})).expect("fine");
        assert_eq!(key.scopes, [Scope::JobsRead, Scope::JobsWrite]);
        let faults = super::key(&json!({"label": "ci", "scopes": ["jobs:wriet"]})).expect_err("misspelt");
        assert_eq!(faults[0].fix.as_deref(), Some("did you mean `jobs:write`?"));
        let faults = super::key(&json!({"label": "ci", "scopes": ["jobs:read", "everything"]})).expect_err("no such");
        assert_eq!((faults.len(), faults[0].pointer.as_str()), (1, "/scopes/1"));
        assert!(faults[0].fix.as_ref().is_some_and(|fix| fix.contains("cluster:admin")));
        assert!(super::key(&json!({"label": "ci", "scopes": []})).is_err());
    }

    #[test]
    fn credits_are_a_positive_decimal_string() {
        assert!(credits(&json!({"amount": "1000.000000", "reference": "r"}), ProjectId(3)).is_ok());
        for amount in [json!(5), json!("0"), json!("-1"), json!("1e3"), json!(null)] {
            assert!(credits(&json!({"amount": amount}), ProjectId(3)).is_err());
        }
    }

    #[test]
    fn a_token_lives_15_minutes_unless_asked_otherwise() {
        assert_eq!(enrolment(&json!({"provider": "v12"})), Ok((ProviderId(12), false, TOKEN_TTL_DEFAULT)));
        assert!(enrolment(&json!({"provider": "v12", "ttl": "400d"})).is_err());
        assert!(invite(&json!({})).is_ok());
    }
}
