//! The cluster's settings for finished jobs, and the retention periods of projects.

use crate::fields::formats::{self, valid_duration};
use crate::fields::{Request, request};
use forge_contract::FieldFault;
use forge_contract::limits::RETENTION_MS;
use forge_event::{DurationMs, ProjectId, ProjectRetentionSet, RetentionChanged};
use forge_spec::fields::Type;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// Returns the type against which a retention period in a request is validated.
fn period() -> Type {
    let expected = "a duration between 1s and 36500d";
    formats::duration_between::<{ *RETENTION_MS.start() }, { *RETENTION_MS.end() }>(expected, "365d")
}

/// Formats a period in the largest unit that divides it: `30d`, `90m`.
pub fn show_period(period: DurationMs) -> String {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000)];
    let (unit, ms) = units.into_iter().find(|(_, ms)| period.0.is_multiple_of(*ms)).unwrap_or(("ms", 1));
    format!("{}{unit}", period.0 / ms)
}

/// The cluster's settings for when finished jobs move from memory to disk, and when they are deleted.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Retention {
    /// How long a finished job stays in memory before it moves to disk, where it remains readable.
    #[schema(example = "600s")]
    pub retire_after: String,
    /// The longest that any project keeps its finished jobs and unused uploads. Null means no limit.
    #[schema(example = "365d")]
    pub period: Option<String>,
}

/// Distinguishes an explicit null, `Some(None)`, from an absent field, `None`.
fn present<'de, T: Deserialize<'de>, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

request! {
    /// Body of `PATCH /v1/cluster/retention`. Omitted settings keep their values.
    pub struct RetentionRequest {
        /// How long a finished job stays in memory before it moves to disk. At most 30d.
        retire_after: Option<String> = optional(formats::duration()),
        /// Delete every project's finished jobs and unused uploads after this long. Null lifts the limit.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        period: Option<Option<String>> = optional(period()),
    }
}

/// Validates a [`RetentionRequest`].
///
/// # Errors
/// One fault per invalid field.
pub fn read(body: &Value) -> Result<RetentionChanged, Vec<FieldFault>> {
    let RetentionRequest { retire_after, period } = Request::read(body)?;
    let period = period.map(|period| period.as_deref().map(valid_duration));
    Ok(RetentionChanged { retire_after: retire_after.as_deref().map(valid_duration), period })
}

request! {
    /// Body of `PUT /v1/projects/{id}/retention`.
    pub struct ProjectRetentionRequest {
        /// How long finished jobs and unused uploads are kept. If null or omitted, only the cluster's period applies.
        period: Option<String> = optional(period()),
    }
}

/// Validates a [`ProjectRetentionRequest`].
///
/// # Errors
/// One fault per invalid field.
pub fn read_project(body: &Value, project: ProjectId) -> Result<ProjectRetentionSet, Vec<FieldFault>> {
    let period = ProjectRetentionRequest::read(body)?.period;
    Ok(ProjectRetentionSet { project, period: period.as_deref().map(valid_duration) })
}

/// How long a project's finished jobs and unused uploads are kept. A null period means that there is no time limit.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProjectRetention {
    #[schema(example = "p7")]
    pub project: String,
    /// The project's own period.
    #[schema(example = "30d")]
    pub period: Option<String>,
    /// The period that the operator has set for all projects.
    pub cluster_period: Option<String>,
    /// The period that applies: the shorter of `period` and `cluster_period`.
    pub effective_period: Option<String>,
}
