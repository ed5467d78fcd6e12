//! The cluster's settings for finished jobs.

use crate::fields::formats::{self, valid_duration};
use crate::fields::{Request, request};
use crate::text;
use forge_event::RetentionChanged;
use forge_projections::{FieldFault, World};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// What happens to finished jobs.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Retention {
    /// How long a finished job stays in memory before it moves to disk, where it remains readable.
    #[schema(example = "600s")]
    pub retire_after: String,
}

impl Retention {
    pub fn of(world: &World) -> Retention {
        Retention { retire_after: text::show_duration(world.jobs.retire_after()) }
    }
}

request! {
    /// Body of `PATCH /v1/cluster/retention`. Omitted settings keep their values.
    pub struct RetentionRequest {
        /// How long a finished job stays in memory before it moves to disk. At most 30d.
        retire_after: Option<String> = optional(formats::duration()),
    }
}

/// Validates a [`RetentionRequest`].
///
/// # Errors
/// One fault per invalid field.
pub fn read(body: &Value) -> Result<RetentionChanged, Vec<FieldFault>> {
    let RetentionRequest { retire_after } = Request::read(body)?;
    Ok(RetentionChanged { retire_after: retire_after.as_deref().map(valid_duration) })
}
