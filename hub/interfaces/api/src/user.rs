//! Users and their invitations.

use crate::fields::formats::{format, line, valid_duration};
use crate::fields::{Request, filled, request};
use crate::requests::{SCOPES, default_role, scopes_or_default, token_ttl};
use crate::{key, schema};
use forge_contract::FieldFault;
use forge_event::digest::unhex;
use forge_event::limits::WORDS_MAX;
use forge_event::{KeyCreated, Scope, Timestamp, UserChanged, UserId, UserRole, named};
use forge_spec::fields::{Type, list};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::sync::LazyLock;
use utoipa::ToSchema;

static ROLES: LazyLock<Vec<&str>> = LazyLock::new(|| UserRole::ALL.map(UserRole::name).into());

named! {
    /// Whether a user can use the hub. An `inactive` one has neither a key nor an invitation that still works.
    #[derive(ToSchema)]
    pub enum UserState {
        Invited = "invited",
        Active = "active",
        Inactive = "inactive",
        Removed = "removed",
        ..
    }
}

/// A person or a service, who holds API keys and owns jobs.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct User {
    #[schema(example = "u9")]
    pub id: String,
    pub name: String,
    /// The ID of the user's project. Null for a user whose API keys are for the whole cluster.
    pub project: Option<String>,
    #[schema(value_type = schema::UserRole)]
    pub role: UserRole,
    /// Whether the user has a key or an invitation with `cluster:admin`.
    pub operator: bool,
    pub state: UserState,
    /// IDs of the user's keys and invitations that still work.
    pub keys: Vec<String>,
    /// IDs of the providers whose agents may run this user's jobs in place, that is, directly in the user's own folder
    /// on a shared disk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub providers: Vec<String>,
}

fn role_named(name: Option<String>) -> Option<UserRole> {
    UserRole::ALL.into_iter().find(|role| Some(role.name()) == name.as_deref())
}

request! {
    /// Body of `PATCH /v1/users/{id}`.
    pub struct UserChangeRequest {
        /// The new name.
        name: Option<String> = optional(line("ben")),
        /// The new role.
        role: Option<String> = optional(Type::Enum(&ROLES)),
    }
}

/// Validates a [`UserChangeRequest`].
///
/// # Errors
/// One fault per invalid field.
pub fn change(body: &Value, user: UserId) -> Result<UserChanged, Vec<FieldFault>> {
    let UserChangeRequest { name, role } = Request::read(body)?;
    Ok(UserChanged { user, name, role: role_named(role) })
}

request! {
    /// Body of `POST /v1/invitations`.
    pub struct InvitationRequest {
        /// The name of a new user, or of an existing user who needs another API key.
        name: String = required(line("ben")),
        /// The role of a new user, by default `member`. An invitation cannot change an existing user's role.
        role: Option<String> = optional(Type::Enum(&ROLES)),
        /// The scopes of the resulting key, by default `jobs:read`, `jobs:write`, `blobs` and `ledger:read`.
        scopes: Option<Vec<String>> = optional(list(Type::Enum(&SCOPES), 1..=WORDS_MAX)),
        /// Invites an auditor, who belongs to no project and can read all of them. Only an operator can do that.
        auditor: Option<bool> = optional(Type::Boolean),
        /// How long the invitation can be accepted.
        ttl: Option<String> = with_default(token_ttl(), "7d"),
    }
}

/// Validates an [`InvitationRequest`]. The caller fills in the event's project, user and digest.
///
/// # Errors
/// One fault per invalid field.
pub fn invitation(body: &Value, now: Timestamp) -> Result<KeyCreated, Vec<FieldFault>> {
    let InvitationRequest { name, role, scopes, auditor, ttl } = Request::read(body)?;
    let is_auditor = auditor == Some(true);
    if is_auditor && (role.is_some() || scopes.is_some()) {
        return Err(vec![FieldFault {
            pointer: "#/auditor".into(),
            code: "out_of_range".into(),
            detail: "an invitation for an auditor cannot also set a role or scopes".into(),
            fix: Some("remove `role` and `scopes`".into()),
        }]);
    }
    let scopes = if is_auditor { Scope::OF_AUDITOR.into() } else { scopes_or_default(scopes) };
    let role = role_named(role).unwrap_or(default_role(&scopes));
    let expires_at = Some(now.after(valid_duration(&filled(ttl))));
    Ok(KeyCreated { label: name, role, is_invitation: true, scopes, expires_at, ..KeyCreated::default() })
}

fn parse_secret(text: &str) -> Option<[u8; key::SECRET_BYTES]> {
    unhex(text)
}

fn secret_format() -> Type {
    let example = "9f2c41d07be35a68c1f4e92d03b7a5861ce04f7d2b98a3e65d17c0f84a2b6e93";
    format("64 hexadecimal digits", example, json!({"pattern": "^[0-9a-f]{64}$"}), |text| parse_secret(text).is_some())
}

request! {
    /// Body of `POST /v1/invitations/accept`.
    pub struct AcceptRequest {
        /// 32 random bytes, which become the key's secret.
        secret: String = required(secret_format()),
    }
}

/// Validates an [`AcceptRequest`], and returns the secret.
///
/// # Errors
/// One fault per invalid field.
pub fn acceptance(body: &Value) -> Result<[u8; key::SECRET_BYTES], Vec<FieldFault>> {
    Ok(parse_secret(&AcceptRequest::read(body)?.secret).expect("the secret passed validation"))
}
