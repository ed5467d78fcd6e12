//! OpenAPI schemas for enums that are defined in `no_std` crates and therefore cannot derive `ToSchema`.
//!
//! Use them as `#[schema(value_type = schema::JobState)]`.

use utoipa::openapi::schema::{ObjectBuilder, Type};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

macro_rules! enum_schemas {
    ($($name:ident in $($module:ident)::+: $description:literal;)*) => {$(
        #[doc = $description]
        pub(crate) enum $name {}

        impl ToSchema for $name {}

        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                let values = $($module::)+$name::ALL.map(|value| value.name());
                let schema = ObjectBuilder::new().schema_type(Type::String).enum_values(Some(values));
                schema.description(Some($description)).into()
            }
        }
    )*};
}

enum_schemas! {
    AgentState in forge_contract::states: "Whether an agent is connected and accepting work.";
    EnrolmentState in forge_contract::states: "Whether an enrolment token can be used, and if not, why.";
    GpuUse in forge_event: "Whether an agent computes built-in shards on its GPUs (`used`), or why it does not.";
    JobState in forge_contract::states: "The state of a job. `succeeded`, `failed` and `cancelled` are terminal.";
    Mismatch in forge_contract::states: "Why an agent cannot run a job: its state, or the first requirement that it does not meet.";
    PoolState in forge_contract::states: "Whether a pool, which is a provider's source of agents, is starting machines \
        on demand.";
    Reason in forge_contract::states: "Why a job, shard or agent is in its current state.";
    Phase in forge_event: "What a running task is doing. It is `assigned` for its first few seconds.";
    Role in forge_event: "The purpose of an attempt.";
    Scope in forge_event: "A kind of access that an API key can be given.";
    TrustLevel in forge_event: "How far the hub trusts an agent's results. New agents start on probation.";
    TrustReason in forge_event: "Why an agent's trust level changed.";
    UserRole in forge_event: "What a user may do in their project.";
    Verdict in forge_contract::states: "Whether an agent could run a shard.";
}
