//! Request bodies for administration: projects, credits, keys, providers, agents and the cluster.
//!
//! Each function validates a body and converts it to what its handler needs. On failure it returns one fault per
//! invalid field.

use crate::fields::formats::{self, id, line, valid, valid_duration};
use crate::fields::{Request, filled, request};
use crate::text;
use forge_contract::FieldFault;
use forge_contract::limits::UPLOADS_MAX;
use forge_event::limits::WORDS_MAX;
use forge_event::{
    AgentCleared, AgentId, CreditIssued, Digest, DurationMs, EnrolmentCreated, EventIndex, KeyCreated, NodeId,
    PayoutRequested, ProjectChanged, ProjectCreated, ProjectId, ProviderCreated, ProviderId, Quota, QuotaSet,
    ReviewSettled, Scope, Timestamp, TrustLevel, TrustLevelRequested, UserRole,
};
use forge_spec::fields::{Type, list};
use serde_json::Value;
use std::sync::LazyLock;

type Validated<T> = Result<T, Vec<FieldFault>>;

const ADAPTERS_MAX: usize = 256;

pub(crate) static SCOPES: LazyLock<Vec<&str>> = LazyLock::new(|| Scope::ALL.map(Scope::name).into());

/// Returns the field type for the lifetime of a one-time token. The minimum of one second keeps the token from expiring
/// before its event is committed.
pub(crate) fn token_ttl() -> Type {
    formats::ttl::<1000, { 30 * 86_400_000 }>("a duration between 1s and 30d")
}

request! {
    /// Body of `POST /v1/projects`.
    pub struct ProjectRequest {
        /// Display name.
        name: String = required(line("research")),
        /// Maximum credits reserved at one time.
        quota: Option<String> = optional(formats::credits()),
        /// Fair-share weight relative to other projects.
        weight: Option<u16> = with_default(Type::Integer(1..=1000), 100),
    }
}

/// Validates the body of a `ProjectRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn project(body: &Value) -> Validated<ProjectCreated> {
    let ProjectRequest { name, quota, weight } = Request::read(body)?;
    Ok(ProjectCreated { name, quota: quota.as_deref().map(valid), weight: filled(weight) })
}

request! {
    /// Body of `PATCH /v1/projects/{id}`. A null or omitted field keeps its value.
    pub struct ProjectChangeRequest {
        /// Display name.
        name: Option<String> = optional(line("research")),
        /// Fair-share weight relative to other projects.
        weight: Option<u16> = optional(Type::Integer(1..=1000)),
        /// Whether jobs run regardless of the project's balance, which then becomes negative.
        unlimited: Option<bool> = optional(Type::Boolean),
    }
}

/// Validates the body of a `ProjectChangeRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn project_change(body: &Value, project: ProjectId) -> Validated<ProjectChanged> {
    let ProjectChangeRequest { name, weight, unlimited } = Request::read(body)?;
    Ok(ProjectChanged { project, name, weight, is_unlimited: unlimited })
}

request! {
    /// Body of `PUT /v1/projects/{id}/quota`. A null or omitted field selects the default limit, if there is one.
    pub struct QuotaRequest {
        /// Maximum credits reserved at one time.
        credits: Option<String> = optional(formats::credits()),
        /// Maximum number of running shards.
        shards: Option<u64> = optional(Type::Integer(0..=u64::MAX)),
        /// Maximum total size of the project's blobs.
        blob_bytes: Option<u64> = optional(Type::Integer(0..=u64::MAX)),
        /// Maximum number of blobs.
        blob_count: Option<u64> = optional(Type::Integer(0..=u64::MAX)),
        /// Memory budget for the partial results (accumulators) of unfinished jobs.
        accumulator_bytes: Option<u64> = optional(Type::Integer(0..=u64::MAX)),
        /// Maximum concurrent blob uploads per node.
        uploads: Option<u32> = optional(Type::Integer(0..=UPLOADS_MAX.into())),
        /// Maximum credits reserved per day (UTC). Unused credits are returned to the budget.
        credits_per_day: Option<String> = optional(formats::credits()),
        /// Maximum job submissions per minute.
        submissions_per_minute: Option<u32> = optional(Type::Integer(0..=u32::MAX.into())),
    }
}

/// Validates the body of a `QuotaRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn quota(body: &Value, project: ProjectId) -> Validated<QuotaSet> {
    let request = QuotaRequest::read(body)?;
    let QuotaRequest { shards, blob_bytes, blob_count, accumulator_bytes, uploads, submissions_per_minute, .. } =
        request;
    let credits = request.credits.as_deref().map(valid);
    let credits_per_day = request.credits_per_day.as_deref().map(valid);
    let quota = Quota {
        credits,
        shards,
        blob_bytes,
        blob_count,
        accumulator_bytes,
        uploads,
        credits_per_day,
        submissions_per_minute,
    };
    Ok(QuotaSet { project, quota, replaces: None })
}

request! {
    /// Body of `POST /v1/projects/{id}/credits` and of `POST /v1/projects/{id}/credits/revoke`.
    pub struct CreditsRequest {
        /// Credits to issue or revoke.
        amount: String = required(formats::positive_credits()),
        /// Your reference for the ledger entry.
        reference: Option<String> = optional(line("invoice 1042")),
    }
}

/// Validates the body of a `CreditsRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn credits(body: &Value, project: ProjectId) -> Validated<CreditIssued> {
    let CreditsRequest { amount, reference } = Request::read(body)?;
    Ok(CreditIssued { project, amount: valid(&amount), reference: reference.unwrap_or_default() })
}

request! {
    /// Body of `POST /v1/providers/{id}/payouts`.
    pub struct PayoutRequest {
        /// Credits to pay out.
        amount: String = required(formats::positive_credits()),
    }
}

/// Validates the body of a `PayoutRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn payout(body: &Value, provider: ProviderId) -> Validated<PayoutRequested> {
    Ok(PayoutRequested { provider, amount: valid(&PayoutRequest::read(body)?.amount) })
}

request! {
    /// Body of `POST /v1/payouts/{id}/confirm`.
    pub struct ConfirmRequest {
        /// Your reference for the payment.
        reference: String = required(line("bank transfer 1042")),
    }
}

/// Validates the body of a `ConfirmRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn confirm(body: &Value) -> Validated<String> {
    Ok(ConfirmRequest::read(body)?.reference)
}

request! {
    /// Body of `POST /v1/keys`.
    pub struct KeyRequest {
        /// ID or name of the project that owns the key. Omit both this and `user` for a cluster key or a provider key.
        project: Option<String> = optional(line("p7")),
        /// Creates a provider key, which can only manage this provider's agents and earnings.
        provider: Option<String> = optional(id::<ProviderId>("a provider ID", "v12")),
        /// Name or ID of the user who gets the key, or `self`. If this is omitted, `label` is taken as the user's name.
        /// A user who does not exist yet is added.
        user: Option<String> = optional(line("self")),
        /// Display name.
        label: String = required(line("ci")),
        /// What the key can be used for. The default for a project's key is `jobs:read`, `jobs:write`, `blobs` and
        /// `ledger:read`. A provider key has no scopes.
        scopes: Option<Vec<String>> = optional(list(Type::Enum(&SCOPES), 1..=WORDS_MAX)),
        /// Expiry time. By default the key does not expire.
        expires_at: Option<String> = optional(formats::time()),
    }
}

/// A validated [`KeyRequest`], with the `KeyCreated` event for it. The caller still has to look up the `project` and
/// `user` names, and to fill in their IDs and the key's digest in that event.
#[derive(Debug)]
pub struct WantedKey {
    pub fact: KeyCreated,
    pub project: Option<String>,
    pub user: Option<String>,
}

/// Validates the body of a `KeyRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn key(body: &Value) -> Validated<WantedKey> {
    let KeyRequest { project, provider, user, label, scopes, expires_at } = Request::read(body)?;
    let gets_default_scopes = project.is_some() || user.is_some();
    let scopes = if scopes.is_some() || gets_default_scopes { scopes_or_default(scopes) } else { Vec::new() };
    let role = default_role(&scopes);
    let expires_at = expires_at.map(|time| text::time(&time).expect("the time passed validation"));
    let provider = provider.as_deref().map(valid);
    let fact = KeyCreated { label, role, scopes, provider, expires_at, ..KeyCreated::default() };
    Ok(WantedKey { fact, project, user })
}

/// Returns the named scopes in order or, if `names` is `None`, the default scopes of a project's key.
pub(crate) fn scopes_or_default(names: Option<Vec<String>>) -> Vec<Scope> {
    let Some(names) = names else { return Scope::OF_PROJECT.into() };
    Scope::ALL.into_iter().filter(|scope| names.iter().any(|name| name == scope.name())).collect()
}

/// Returns the role of a new user whose first key has these scopes.
pub(crate) fn default_role(scopes: &[Scope]) -> UserRole {
    if scopes.contains(&Scope::ClusterAdmin) { UserRole::Admin } else { UserRole::Member }
}

request! {
    /// Body of `POST /v1/providers`.
    pub struct ProviderRequest {
        /// Display name.
        name: String = required(line("acme")),
    }
}

/// Validates the body of a `ProviderRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn provider(body: &Value) -> Validated<ProviderCreated> {
    Ok(ProviderCreated { name: ProviderRequest::read(body)?.name })
}

request! {
    /// Body of `POST /v1/agents/enrolments`.
    pub struct EnrolmentRequest {
        /// The provider that owns the agents.
        provider: String = required(id::<ProviderId>("a provider ID", "v12")),
        /// Display name.
        name: Option<String> = optional(line("slurm")),
        /// Let any number of agents enrol with the token.
        reusable: Option<bool> = with_default(Type::Boolean, false),
        /// Let at most this many agents enrol with the token. A number above 1 makes it reusable.
        max_uses: Option<u32> = optional(Type::Integer(1..=u32::MAX.into())),
        /// How long agents can enrol with the token, or `never` for no expiry. The default is 15 minutes, or 7 days if it
        /// is reusable.
        ttl: Option<String> = optional(formats::ttl_or_never::<1000, { 365 * 86_400_000 }>("a duration between 1s and 365d, or `never`")),
        /// Enrol the agent as an anchor: a machine run by the operator, whose results are assumed to be correct.
        anchor: Option<bool> = with_default(Type::Boolean, false),
    }
}

/// Validates the body of an `EnrolmentRequest`, and returns the event that creates the enrolment token. Its expiry is
/// counted from `now`.
pub fn enrolment(body: &Value, now: Timestamp, token_digest: Digest) -> Validated<EnrolmentCreated> {
    const SINGLE_USE_TTL: DurationMs = DurationMs(900_000);
    const REUSABLE_TTL: DurationMs = DurationMs(7 * 86_400_000);
    let EnrolmentRequest { provider, name, reusable, max_uses, ttl, anchor } = Request::read(body)?;
    let uses_max = if filled(reusable) { max_uses } else { max_uses.or(Some(1)) };
    let ttl = match ttl.as_deref() {
        Some(formats::NEVER) => None,
        Some(ttl) => Some(valid_duration(ttl)),
        None if uses_max == Some(1) => Some(SINGLE_USE_TTL),
        None => Some(REUSABLE_TTL),
    };
    let expires_at = ttl.map(|ttl| now.after(ttl));
    Ok(EnrolmentCreated {
        provider: valid(&provider),
        anchor: filled(anchor),
        name,
        expires_at,
        uses_max,
        token_digest,
    })
}

request! {
    /// Body of `POST /v1/cluster/members`.
    pub struct InviteRequest {
        /// Lifetime of the token.
        ttl: Option<String> = with_default(token_ttl(), "15m"),
    }
}

/// Validates the body of an `InviteRequest`, and returns the lifetime of the node's join token.
///
/// # Errors
/// One fault per invalid field.
pub fn invite(body: &Value) -> Validated<DurationMs> {
    Ok(valid_duration(&filled(InviteRequest::read(body)?.ttl)))
}

request! {
    /// Body of actions that accept an optional reason, such as `POST /v1/jobs/{id}/cancel`.
    pub struct ReasonRequest {
        /// Why the action was taken.
        reason: Option<String> = optional(line("wrong input file")),
    }
}

/// Validates the body of a `ReasonRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn reason(body: &Value) -> Validated<Option<String>> {
    Ok(ReasonRequest::read(body)?.reason)
}

request! {
    /// Body of actions that require a reason, such as `POST /v1/agents/{id}/quarantine`.
    pub struct JustificationRequest {
        /// Why the action was taken. Visible to the affected provider.
        reason: String = required(line("inconsistent results")),
    }
}

/// Validates the body of a `JustificationRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn trust_level(body: &Value) -> Validated<String> {
    Ok(JustificationRequest::read(body)?.reason)
}

request! {
    /// Body of `POST /v1/agents/{id}/remove`.
    pub struct RemovalRequest {
        /// Why the agent is removed. Visible to its provider.
        reason: String = required(line("inconsistent results")),
        /// Treat the agent as dishonest: mark its results in all projects as untrustworthy, and forfeit its held
        /// earnings. This also works for an agent that has already been removed.
        dishonest: Option<bool> = with_default(Type::Boolean, false),
        /// Return the agent's forfeited earnings to the projects that paid them. Requires `dishonest`.
        refund: Option<bool> = with_default(Type::Boolean, false),
    }
}

/// Validates the body of a `RemovalRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn removal(body: &Value, agent: AgentId) -> Validated<TrustLevelRequested> {
    let RemovalRequest { reason, dishonest, refund } = Request::read(body)?;
    Ok(TrustLevelRequested {
        agent,
        to: TrustLevel::Removed,
        reason,
        dishonest: filled(dishonest),
        refund: filled(refund),
    })
}

request! {
    /// Body of `POST /v1/agents/{id}/settle`.
    pub struct SettlementRequest {
        /// The project whose payments are under review.
        project: String = required(id::<ProjectId>("a project ID", "p4")),
        /// How many of the credits under review the project gets back, which may be 0. The rest goes to the agent's
        /// provider after the usual holding period.
        refund: String = required(formats::credits()),
    }
}

/// Validates the body of a `SettlementRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn settlement(body: &Value, agent: AgentId) -> Validated<ReviewSettled> {
    let SettlementRequest { project, refund } = Request::read(body)?;
    Ok(ReviewSettled { agent, project: valid(&project), refund: valid(&refund) })
}

request! {
    /// Body of `POST /v1/agents/{id}/clear`.
    pub struct ClearanceRequest {
        /// The project that has restricted the agent to verified work, because other agents outvoted its result.
        project: String = required(id::<ProjectId>("a project ID", "p4")),
    }
}

/// Validates the body of a `ClearanceRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn clearance(body: &Value, agent: AgentId) -> Validated<AgentCleared> {
    let ClearanceRequest { project } = Request::read(body)?;
    Ok(AgentCleared { project: valid(&project), agent })
}

request! {
    /// Body of `POST /v1/log/pruning`. It identifies an export of the oldest events, which the hub then deletes from
    /// its log.
    pub struct PruneRequest {
        /// The export's first event, which must be the first one that has not been pruned.
        first: u64 = required(Type::Integer(1..=u64::MAX)),
        /// The export's last event, which must be the end of an archive segment.
        last: u64 = required(Type::Integer(1..=u64::MAX)),
        /// The hash of the log at the export's last event, which `forge audit verify` prints as `head`.
        head: String = required(head()),
    }
}

fn head() -> Type {
    let keywords = serde_json::json!({"pattern": "^blake3:[0-9a-f]{64}$"});
    crate::fields::formats::format("a BLAKE3 digest", HEAD_EXAMPLE, keywords, |text| text.parse::<Digest>().is_ok())
}

const HEAD_EXAMPLE: &str = "blake3:af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262";

/// Validates the body of a `PruneRequest`, and returns the indices of the export's first and last events, and the log's
/// hash at the last.
///
/// # Errors
/// One fault per invalid field.
pub fn prune(body: &Value) -> Validated<(EventIndex, EventIndex, Digest)> {
    let PruneRequest { first, last, head } = Request::read(body)?;
    Ok((EventIndex(first), EventIndex(last), valid(&head)))
}

request! {
    /// Body of `POST /v1/cluster/leader/transfer`.
    pub struct TransferRequest {
        /// The node that should become leader.
        node: String = required(id::<NodeId>("a node ID", "n2")),
    }
}

/// Validates the body of a `TransferRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn transfer(body: &Value) -> Validated<NodeId> {
    Ok(valid(&TransferRequest::read(body)?.node))
}

request! {
    /// The release that will replace the nodes, as its own CLI describes it.
    pub struct UpgradeTarget {
        /// The release's version number.
        release: String = required(line("0.4.0")),
        /// The release's cluster format: the version of the log and the state that it writes.
        cluster_format: u8 = required(Type::Integer(1..=u8::MAX.into())),
        /// The kinds of job that the release can continue to run, each as `KIND/VERSION`.
        adapters: Vec<String> = required(list(line("blas/1"), 0..=ADAPTERS_MAX)),
    }
}

request! {
    /// Body of `POST /v1/cluster/upgrade`.
    pub struct UpgradeRequest {
        /// Only check whether the cluster can be upgraded, and change nothing.
        dry_run: Option<bool> = with_default(Type::Boolean, false),
        /// Prepare for the nodes to be replaced by new ones that run this release, for example from a new container
        /// image. Without this, each node restarts with the `forge` binary that is installed on its machine.
        #[serde(skip_serializing_if = "Option::is_none")]
        target: Option<UpgradeTarget> = optional(Type::Object(UpgradeTarget::fields())),
    }
}

/// Validates the body of an `UpgradeRequest`.
///
/// # Errors
/// One fault per invalid field.
pub fn upgrade(body: &Value) -> Validated<UpgradeRequest> {
    Request::read(body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn key_requires_known_scopes() {
        let WantedKey { fact: key, .. } =
            key(&json!({"project": "p3", "label": "ci", "scopes": ["jobs:write", "jobs:read"]})).expect("valid");
        assert_eq!(key.scopes, [Scope::JobsRead, Scope::JobsWrite]);
        let faults = super::key(&json!({"label": "ci", "scopes": ["jobs:wriet"]})).expect_err("misspelled scope");
        assert_eq!(faults[0].fix.as_deref(), Some("did you mean `jobs:write`?"));
        let faults = super::key(&json!({"label": "ci", "scopes": ["jobs:read", "all"]})).expect_err("unknown scope");
        assert_eq!((faults.len(), faults[0].pointer.as_str()), (1, "/scopes/1"));
        assert!(faults[0].detail.contains("cluster:admin"), "{faults:?}");
        assert!(super::key(&json!({"label": "ci", "scopes": []})).is_err());
    }

    #[test]
    fn amount_must_be_a_positive_decimal_string() {
        assert!(credits(&json!({"amount": "1000.000000", "reference": "r"}), ProjectId(3)).is_ok());
        for amount in [json!(5), json!("0"), json!("-1"), json!("1e3"), json!(null)] {
            assert!(credits(&json!({"amount": amount}), ProjectId(3)).is_err(), "{amount}");
        }
    }

    #[test]
    fn tokens_expire_by_default() {
        let limits = |body| enrolment(&body, Timestamp(0), Digest::default()).map(|e| (e.uses_max, e.expires_at));
        assert_eq!(limits(json!({"provider": "v12"})), Ok((Some(1), Some(Timestamp(900_000)))));
        assert_eq!(limits(json!({"provider": "v12", "reusable": true})), Ok((None, Some(Timestamp(604_800_000)))));
        assert_eq!(limits(json!({"provider": "v12", "reusable": true, "ttl": "never"})), Ok((None, None)));
        assert_eq!(
            limits(json!({"provider": "v12", "max_uses": 5, "ttl": "1s"})),
            Ok((Some(5), Some(Timestamp(1000))))
        );
        assert!(limits(json!({"provider": "v12", "ttl": "400d"})).is_err());
        assert!(invite(&json!({})).is_ok());
    }
}
