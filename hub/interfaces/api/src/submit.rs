//! The body of `POST /v1/jobs` and `POST /v1/plans`.
//!
//! The bodies of a [change and a retry](crate::change) are derived from it, and so are the CLI's flags, whose help is the
//! first sentence of a field's description.

use crate::dependency::{self, DependencyRequest};
use crate::fields::formats::{self, format, line, valid, valid_duration};
use crate::fields::{self, Request, filled, request};
use forge_contract::adapter::{Adapter, CheckedSpec, whole_number};
use forge_contract::export::{VerifyMode, canonical_request};
use forge_contract::limits::QUORUM_COPIES_MAX;
use forge_contract::{Adapters, FieldFault};
use forge_event::limits::{INLINE_BYTES_MAX, WORDS_MAX};
use forge_event::{
    Credits, FailureCode, Gpus, JobGroup, JobLimit, JobSubmitted, LimitUnit, Limits, ProjectId, Requirements, Reuse,
    UserId, Verify, limits,
};
use forge_spec::faults::{Faults, did_you_mean, excerpt};
use forge_spec::fields::{Field, Type, list, optional};
use forge_tasks::command::TaskOptions;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// CPU classes, in ascending order of capability within each architecture.
pub const CPU_CLASSES: [&str; 4] = ["sse2", "avx2", "avx512", "neon"];
/// The priority of a job that sets none, on the scale from 0 to 9.
pub const PRIORITY_DEFAULT: u8 = 5;

request! {
    /// Body of `POST /v1/jobs` and `POST /v1/plans`.
    pub struct JobRequest {
        /// The job kind.
        kind: String = required(line("monte_carlo")),
        /// What to compute. The fields depend on `kind`.
        spec: Value = required(Type::Variants),
        /// Display name.
        name: Option<String> = optional(line("nightly")),
        /// Add the job to your group of this name, which job lists show as one row. A group can be shown, cancelled and
        /// deleted as a whole.
        group: Option<String> = optional(formats::group_name()),
        /// Shard size in cells, the kind's smallest unit of work. Affects the plan, never the result.
        shard_cells: Option<u64> = optional(Type::Integer(1..=u64::MAX)),
        /// Constraints on the agents that may run the job.
        requirements: Option<RequirementsRequest> = optional(RequirementsRequest::describe()),
        /// How results are verified. Defaults to `standard` for a built-in kind, and to `none` for a command or a
        /// Python function, which has to be deterministic for any other mode.
        verify: Option<VerifyRequest> = optional(VerifyRequest::describe()),
        /// Limits on cost, time and retries.
        limits: Option<BTreeMap<JobLimit, Value>> = optional(Type::Object(limit_fields())),
        /// Priority among your own jobs, from 0 to 9; each step up doubles this job's share of agents relative to your
        /// other jobs.
        priority: Option<u8> = with_default(Type::Integer(0..=9), PRIORITY_DEFAULT),
        /// Key-value pairs for filtering job lists.
        labels: Option<BTreeMap<String, String>> = optional(formats::labels(false)),
        /// Reject the submission unless the digest of the request and its plan starts with this value.
        expect_plan: Option<String> = optional(plan_prefix()),
        /// Wait for credits and eligible agents instead of failing.
        allow_wait: Option<bool> = with_default(Type::Boolean, false),
        /// Keep the job open, so that tasks can be added until it is closed.
        open: Option<bool> = with_default(Type::Boolean, false),
        /// Jobs that have to succeed before this job is planned. If any of them does not succeed, this job fails.
        after: Option<Vec<DependencyRequest>> = optional(dependency::list()),
    }
}

request! {
    /// How many results are recomputed by other agents.
    pub enum VerifyRequest by "mode" {
        /// Recompute nothing.
        None = "none"
        /// Spot-check results according to each agent's trust level.
        Standard = "standard"
        /// Deprecated: the same as `redundant` with 20%.
        High = "high"
        /// Have a second provider recompute every result.
        Critical = "critical"
        /// Recompute a random sample of the results.
        Redundant = "redundant" {
            /// Percentage of results to recompute.
            percent: u8 = required(Type::Integer(1..=100)),
        }
        /// Have several providers agree on every result.
        Quorum = "quorum" {
            /// Number of providers that have to agree.
            copies: u8 = required(Type::Integer(2..=QUORUM_COPIES_MAX.into())),
            /// Deprecated: the number of providers that have to agree. It overrides `copies`, and must not exceed it.
            agree: Option<u8> = optional(Type::Integer(2..=QUORUM_COPIES_MAX.into())),
        }
    }
}

request! {
    /// Constraints on the agents that may run a job.
    pub struct RequirementsRequest {
        /// Minimum CPU class.
        cpu_class: Option<String> = optional(Type::Enum(&CPU_CLASSES)),
        /// CPUs to reserve for each shard or task.
        cpus: Option<u32> = optional(Type::Integer(0..=limits::CPUS_MAX.into())),
        /// GPUs to reserve, such as 2, 0.25, a100 or a100:2:40GiB. The form is `MODEL:COUNT:MEMORY`, with the memory of each
        /// whole GPU. A count of 0.5, 0.25 or 0.125 shares a GPU with other tasks.
        gpu: Option<String> = optional(gpus()),
        /// Memory to reserve for each shard or task. A kind's own estimate applies if it is higher. For a task, this is
        /// also its limit, and defaults to 1 GiB, or to 4 GiB for each GPU.
        memory_bytes: Option<u64> = optional(Type::Integer(0..=u64::MAX)) in "bytes",
        /// Disk space to reserve for each shard or task. A kind's own estimate applies if it is higher.
        disk_bytes: Option<u64> = optional(Type::Integer(0..=u64::MAX)) in "bytes",
        /// The agent must be in one of these regions. An empty list allows any region.
        regions: Option<Vec<String>> = optional(list(line("eu"), 0..=WORDS_MAX)),
        /// Software that the agent must have installed.
        software: Option<Vec<String>> = optional(list(line("ffmpeg"), 0..=WORDS_MAX)),
    }
}

impl Request for TaskOptions {
    fn describe() -> Type {
        Type::Object(TaskOptions::fields())
    }
}

impl JobRequest {
    /// Returns a limit that is written as a string: an amount of credits or a duration.
    pub fn limit(&self, limit: JobLimit) -> Option<&str> {
        self.limits.as_ref()?.get(&limit)?.as_str()
    }
}

/// Describes the fields of `limits`.
pub fn limit_fields() -> Vec<Field> {
    let field = |limit: JobLimit| match limit.describe() {
        (LimitUnit::MicroCredits, text) => optional(limit.name(), formats::credits(), text).unit("credits"),
        (LimitUnit::Milliseconds, text) => optional(limit.name(), formats::duration(), text),
        (LimitUnit::Count(range), text) => optional(limit.name(), Type::Integer(range), text),
    };
    JobLimit::ALL.map(field).into()
}

/// Converts a limit's validated value to a number of micro-credits, milliseconds or items. Returns `None` for null.
pub(crate) fn amount(limit: JobLimit, value: &Value) -> Option<u128> {
    let (unit, _) = limit.describe();
    Some(match unit {
        LimitUnit::MicroCredits => valid::<Credits>(value.as_str()?).0,
        LimitUnit::Milliseconds => valid_duration(value.as_str()?).0.into(),
        LimitUnit::Count(_) => value.as_u64()?.into(),
    })
}

/// Returns the type against which a GPU requirement is validated. It rejects `none` and a bare size such as `40GiB`,
/// which would otherwise be parsed as the names of GPU models.
fn gpus() -> Type {
    let keywords = json!({"minLength": 1, "maxLength": limits::NAME_BYTES_MAX});
    let accepts = |text: &str| {
        let is_model = |name: String| name != "none" && !name.ends_with("gib");
        Gpus::parse(text).is_some_and(|gpus| gpus.permille > 0 && is_model(gpus.model.to_lowercase()))
    };
    let expected = "a model, a count, a share (0.5, 0.25 or 0.125), MODEL:COUNT or, with memory in GB or GiB, COUNT:MEMORY or \
        MODEL:COUNT:MEMORY (omit it for no GPU)";
    format(expected, "a100:2:40GiB", keywords, accepts)
}

fn plan_prefix() -> Type {
    let keywords = json!({"pattern": "^(blake3:)?[0-9a-f]{4,64}$"});
    format("a plan digest or at least its first 4 hex digits", "41c7", keywords, |text| {
        let hex = hex_of(text);
        (4..=64).contains(&hex.len()) && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
    })
}

fn hex_of(digest: &str) -> &str {
    digest.strip_prefix("blake3:").unwrap_or(digest)
}

impl VerifyRequest {
    /// Parses the short form, such as `critical`, `redundant:20` or `quorum:3`.
    pub fn parse(text: &str) -> Option<VerifyRequest> {
        let number = |text: &str| text.parse::<u8>().ok();
        Some(match text.split(':').collect::<Vec<_>>()[..] {
            ["none"] => VerifyRequest::None,
            ["standard"] => VerifyRequest::Standard,
            ["high"] => VerifyRequest::High,
            ["critical"] => VerifyRequest::Critical,
            ["redundant", percent] => VerifyRequest::Redundant { percent: number(percent)? },
            ["quorum", copies] => VerifyRequest::Quorum { copies: number(copies)?, agree: None },
            ["quorum", copies, agree] => VerifyRequest::Quorum { copies: number(copies)?, agree: Some(number(agree)?) },
            _ => return None,
        })
    }
}

impl From<VerifyRequest> for Verify {
    fn from(request: VerifyRequest) -> Verify {
        match request {
            VerifyRequest::None => Verify::None,
            VerifyRequest::Standard => Verify::Standard,
            VerifyRequest::High => Verify::HIGH,
            VerifyRequest::Critical => Verify::Critical,
            VerifyRequest::Redundant { percent } => Verify::Redundant { percent },
            VerifyRequest::Quorum { copies, agree } => Verify::Quorum { agree: agree.unwrap_or(copies) },
        }
    }
}

impl From<RequirementsRequest> for Requirements {
    fn from(request: RequirementsRequest) -> Requirements {
        Requirements {
            cpu_class: request.cpu_class,
            cpus: request.cpus.unwrap_or_default(),
            gpu: request.gpu.as_deref().and_then(Gpus::parse).map(|gpus| gpus.to_string()),
            memory_bytes: request.memory_bytes.unwrap_or_default(),
            disk_bytes: request.disk_bytes.unwrap_or_default(),
            regions: request.regions.unwrap_or_default(),
            software: request.software.unwrap_or_default(),
        }
    }
}

/// A validated submission.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Submission {
    pub fact: JobSubmitted,
    /// The prefix, in lowercase hex, that the plan's digest must have for the submission to be accepted.
    pub expect_plan: Option<String>,
}

/// Validates a submission for `project`.
///
/// # Errors
/// One fault per invalid field, in the body and in the spec.
pub fn read(body: &Value, project: ProjectId, adapters: &dyn Adapters) -> Result<Submission, Vec<FieldFault>> {
    let mut faults = Faults::default();
    let request: Option<JobRequest> = JobRequest::describe().read(body, &mut faults);
    if let Some(JobRequest { verify: Some(VerifyRequest::Quorum { copies, agree: Some(agree) }), .. }) = request
        && agree > copies
    {
        let detail = format!("`agree` must not exceed `copies` ({copies}), got {agree}");
        faults.add("/verify/agree", FailureCode::OutOfRange, detail, "lower `agree` or raise `copies`");
    }
    let spec = check_spec(body, adapters, &mut faults);
    let (request, (adapter, checked)) = fields::finish(faults, request.zip(spec))?;

    let mut requirements = request.requirements.map(Requirements::from).unwrap_or_default();
    requirements.software.extend(adapter.policy(&checked.spec).software);
    if requirements.memory_bytes == 0 {
        let gpu_count = requirements.resources().gpu_permille.div_ceil(forge_event::gpu::WHOLE_PERMILLE);
        requirements.memory_bytes =
            adapter.tasks().map_or(0, |tasks| tasks.default_memory_bytes(&checked.spec, gpu_count));
    }
    for names in [&mut requirements.regions, &mut requirements.software] {
        names.sort_unstable();
        names.dedup();
    }
    let limits = request.limits.iter().flatten().filter_map(|(limit, value)| Some((*limit, amount(*limit, value)?)));
    let fact = JobSubmitted {
        project,
        kind: adapter.kind().into(),
        adapter_version: adapter.version(),
        name: request.name,
        // The node that commits the submission fills in the owner.
        group: request.group.map(|name| JobGroup { owner: UserId::default(), name }),
        labels: request.labels.into_iter().flatten().collect(),
        spec: checked.spec,
        shard_cells: request.shard_cells,
        requirements,
        limits: Limits(limits.collect()),
        priority: filled(request.priority),
        allow_wait: filled(request.allow_wait),
        after: request.after.into_iter().flatten().map(|dependency| dependency.into_dependency(adapter)).collect(),
        verify: request.verify.map(Verify::from),
        inputs: checked.inputs,
        input_paths: Vec::new(),
        is_open: filled(request.open),
        input_jobs: Vec::new(),
        is_borrowed: false,
        recheck: None,
    };
    crate::dependency::check_reuse(&fact)?;
    Ok(Submission { fact, expect_plan: request.expect_plan.map(|prefix| hex_of(&prefix).into()) })
}

/// Has the kind's adapter validate the spec. Works on the raw body so that faults in other fields do not hide those in
/// the spec.
fn check_spec<'a>(
    body: &Value,
    adapters: &'a dyn Adapters,
    faults: &mut Faults,
) -> Option<(&'a dyn Adapter, CheckedSpec)> {
    let kind = body["kind"].as_str()?;
    let Some(adapter) = adapters.newest(kind) else {
        let kinds = adapters.kinds();
        let detail = format!("unknown kind `{}`; expected one of {}", excerpt(kind), kinds.join(", "));
        let fix = did_you_mean(kind, &kinds).unwrap_or_else(|| "use one of these kinds".into());
        faults.add("/kind", FailureCode::UnknownKind, detail, &fix);
        return None;
    };
    let spec = body.get("spec").filter(|spec| !spec.is_null())?;
    let checked = adapter.check_spec(spec, whole_number(&body["shard_cells"]).filter(|cells| *cells > 0));
    let checked = checked.map_err(|spec_faults| spec_faults.into_iter().for_each(|fault| faults.push(fault))).ok()?;
    if checked.spec.len() > INLINE_BYTES_MAX {
        let detail = format!("spec is {} bytes; the limit is {INLINE_BYTES_MAX}", checked.spec.len());
        faults.add("/spec", FailureCode::TooLargeInline, detail, "split the work into several jobs");
    }
    Some((adapter, checked))
}

/// Returns the request body that [`read`] turns into this submission, with all defaults filled in.
pub fn request_of(fact: &JobSubmitted) -> Map<String, Value> {
    let parse = |text: &str| serde_json::from_str::<Value>(text).expect("the state holds valid JSON");
    let mut request = Map::new();
    request.insert("kind".into(), fact.kind.as_str().into());
    request.extend(parse(&canonical_request(fact)).as_object().cloned().unwrap_or_default());
    if let Some(spec) = request["spec"].as_object_mut() {
        spec.remove("env_values");
    }
    if let Some(name) = &fact.name {
        request.insert("name".into(), name.as_str().into());
    }
    if let Some(group) = &fact.group {
        request.insert("group".into(), group.name.as_str().into());
    }
    if !fact.labels.is_empty() {
        let labels = fact.labels.iter().map(|(name, value)| (name.clone(), Value::from(value.as_str())));
        request.insert("labels".into(), labels.collect::<Map<_, _>>().into());
    }
    // The hub itself makes a retry depend on the original job, to reuse its results or resume from its checkpoints.
    // Leave out the dependencies that serve only those purposes.
    let requested = fact.after.iter().filter(|after| after.reuse != Some(Reuse::Succeeded) || after.folder.is_some());
    let after = Vec::from_iter(requested.filter(|after| !after.is_only_resumed()).map(DependencyRequest::from));
    if !after.is_empty() {
        request.insert("after".into(), json!(after));
    }
    if let Some(verify) = fact.verify {
        request.insert("verify".into(), json!(VerifyMode::from(verify)));
    }
    request
}
