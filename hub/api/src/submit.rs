//! Reads the body of `POST /v1/jobs` and `POST /v1/plans`.

use crate::fields::{self, Fields, integer, is_one_line, label, object, parsed, suggestion, text as string, words};
use crate::requests::AMOUNT;
use crate::text;
use forge_adapters::faults::escaped;
use forge_event::limits::{INLINE_BYTES_MAX, LABELS_MAX, NAME_BYTES_MAX};
use forge_event::*;
use forge_projections::admit::QUORUM_COPIES_MAX;
use forge_projections::export::{canonical_request, verify_mode};
use forge_projections::{Adapters, FieldFault};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// CPU classes, weakest first within an architecture.
pub const CPU_CLASSES: [&str; 4] = ["sse2", "avx2", "avx512", "neon"];
pub const PRIORITY_DEFAULT: u8 = 5;
/// Largest `limits.max_attempts`.
pub const ATTEMPTS_MAX: u64 = 100;

/// `POST /v1/jobs` and `POST /v1/plans`. Only `kind` and `spec` are required.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobRequest {
    #[schema(example = "monte_carlo")]
    pub kind: String,
    /// The fields depend on the kind.
    #[schema(value_type = Object)]
    pub spec: Value,
    pub name: Option<String>,
    /// Size of a shard in cells, the job's smallest units of work. Changes the plan, never the result.
    pub shard_cells: Option<u64>,
    pub requirements: Option<RequirementsRequest>,
    pub verify: Option<VerifyRequest>,
    pub limits: Option<LimitsRequest>,
    /// 0 to 9; each step doubles the job's share of its project's agents. Default: 5.
    pub priority: Option<u8>,
    /// Names and values, both strings. Lists of jobs can be filtered by them.
    #[schema(value_type = Option<Object>)]
    pub labels: Option<BTreeMap<String, String>>,
    /// Digest of the expected plan, or at least its first 4 hex digits. If the plan is another one, nothing is submitted.
    pub expect_plan: Option<String>,
    /// Wait for credits and matching agents instead of failing.
    pub allow_wait: Option<bool>,
}

/// How many results other agents compute again.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(tag = "mode", rename_all = "lowercase")]
pub enum VerifyRequest {
    None,
    /// As many as the hub's trust in the agents needs. The default, with the assurance `standard`.
    Adaptive {
        assurance: Option<String>,
    },
    /// A share of the results, drawn at random.
    Redundant {
        percent: u8,
    },
    /// Every result. `agree` of the `copies` must be equal; without it, all.
    Quorum {
        copies: u8,
        agree: Option<u8>,
    },
}

#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct RequirementsRequest {
    pub cpu_class: Option<String>,
    /// GPUs that a shard needs: a model, or `MODEL:COUNT:MEMORY` with the memory of each one. The model `any` takes all.
    #[schema(example = "a100:2:40GiB")]
    pub gpu: Option<String>,
    pub mem_bytes_min: Option<u64>,
    pub regions: Option<Vec<String>>,
    pub software: Option<Vec<String>>,
}

#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct LimitsRequest {
    #[schema(example = "25.000000")]
    pub max_credits: Option<String>,
    /// Time from submission until the job fails.
    #[schema(example = "300s")]
    pub deadline: Option<String>,
    pub max_attempts: Option<u16>,
}

/// A valid submission.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Submission {
    pub fact: JobSubmitted,
    /// The expected plan's digest or its beginning, in lower-case hex.
    pub expect_plan: Option<String>,
}

const FIELDS: [&str; 11] = [
    "shard_cells",
    "kind",
    "spec",
    "name",
    "requirements",
    "verify",
    "limits",
    "priority",
    "labels",
    "expect_plan",
    "allow_wait",
];

/// Reads a submission for `project`.
///
/// # Errors
/// Every fault found, in the body and in the spec.
pub fn read(body: &Value, project: ProjectId, adapters: &dyn Adapters) -> Result<Submission, Vec<FieldFault>> {
    fields::body(body, &FIELDS, |fields| {
        let shard_cells = integer(fields, "shard_cells", 1, u64::MAX);
        fields.required("kind", "\"monte_carlo\"");
        let adapter = string(fields, "kind").and_then(|kind| {
            let adapter = adapters.newest(kind);
            if adapter.is_none() {
                let detail = format!("there is no job kind `{kind}`");
                fields.faults().add("/kind", "unknown-kind", detail, &suggestion(kind, &adapters.kinds()));
            }
            adapter
        });
        let spec = fields.required("spec", "{…}");
        let checked = adapter.zip(spec).and_then(|(adapter, spec)| match adapter.check_spec(spec, shard_cells) {
            Ok(checked) => Some(checked),
            Err(faults) => {
                for fault in faults {
                    fields.faults().add(fault.pointer, fault.code, fault.detail, &fault.fix.unwrap_or_default());
                }
                None
            }
        });
        if let Some(length) = checked.as_ref().map(|c| c.spec.len()).filter(|n| *n > INLINE_BYTES_MAX) {
            let detail = format!("the spec has {length} bytes, the limit is {INLINE_BYTES_MAX}");
            let fix = "ask for less in one job: several jobs with a part of it each";
            fields.faults().add("/spec", "too-large-inline", detail, fix);
        }
        let name = label(fields, "name");
        let known = ["cpu_class", "gpu", "mem_bytes_min", "regions", "software"];
        let mut requirements = object(fields, "requirements", &known, requirements).unwrap_or_default();
        if let Some(adapter) = adapter {
            // The software that this kind always needs, such as ffmpeg.
            requirements.software.extend(adapter.software().iter().map(|name| String::from(*name)));
            requirements.software.sort_unstable();
            requirements.software.dedup();
        }
        let verify = object(fields, "verify", &["mode", "assurance", "percent", "copies", "agree"], verify).flatten();
        let limits = object(fields, "limits", &["max_credits", "deadline", "max_attempts"], limits).unwrap_or_default();
        let priority = integer(fields, "priority", 0, 9).map_or(PRIORITY_DEFAULT, |p| p as u8);
        let labels = labels(fields);
        let expect_plan = parsed(fields, "expect_plan", "the `digest` that POST /v1/plans gives", plan_prefix);
        let allow_wait = fields.flag("allow_wait", false);
        let (adapter, checked) = (adapter?, checked?);
        let fact = JobSubmitted {
            project,
            kind: adapter.kind().into(),
            adapter_version: adapter.version(),
            name,
            labels,
            spec: checked.spec,
            shard_cells,
            requirements,
            limits,
            priority,
            allow_wait: allow_wait?,
            verify,
            inputs: checked.inputs,
        };
        Some(Submission { fact, expect_plan })
    })
}

/// The request that [`read`] turns into this submission, with all defaults filled in.
pub fn request_of(fact: &JobSubmitted) -> Map<String, Value> {
    let parse = |text: &str| serde_json::from_str::<Value>(text).expect("the state holds valid JSON");
    let mut request = Map::new();
    request.insert("kind".into(), fact.kind.as_str().into());
    request.extend(parse(&canonical_request(fact)).as_object().cloned().unwrap_or_default());
    if let Some(name) = &fact.name {
        request.insert("name".into(), name.as_str().into());
    }
    if !fact.labels.is_empty() {
        let labels = fact.labels.iter().map(|(name, value)| (name.clone(), Value::from(value.as_str())));
        request.insert("labels".into(), labels.collect::<Map<_, _>>().into());
    }
    if fact.verify.is_some() {
        request.insert("verify".into(), parse(&verify_mode(fact.verify)));
    }
    request
}

fn requirements(fields: &mut Fields<'_, '_>) -> Requirements {
    let classes = format!("one of {}", CPU_CLASSES.join(", "));
    let cpu_class = parsed(fields, "cpu_class", &classes, |class| match CPU_CLASSES.contains(&class) {
        true => Ok(class.to_string()),
        false => Err(format!("`{class}` is not {classes}")),
    });
    Requirements {
        cpu_class,
        gpu: parsed(fields, "gpu", GPUS, gpus),
        mem_bytes_min: integer(fields, "mem_bytes_min", 0, u64::MAX).unwrap_or(0),
        regions: words(fields, "regions"),
        software: words(fields, "software"),
    }
}

/// How to write a requirement of GPUs.
const GPUS: &str = "a model such as \"a100\", or with count and memory \"any:2:40GiB\"";

fn gpus(text: &str) -> Result<String, String> {
    let gpus = Gpus::parse(text).filter(|gpus| gpus.count > 0);
    gpus.map(|gpus| gpus.to_string()).ok_or(format!("`{text}` is not {GPUS}"))
}

fn limits(fields: &mut Fields<'_, '_>) -> Limits {
    Limits {
        max_credits: parsed(fields, "max_credits", AMOUNT, str::parse::<Credits>),
        deadline_ms: parsed(fields, "deadline", "a span such as \"300s\" or \"2h\"", text::duration).map(|d| d.0),
        max_attempts: integer(fields, "max_attempts", 1, ATTEMPTS_MAX).map(|n| n as u16),
    }
}

fn verify(fields: &mut Fields<'_, '_>) -> Option<Verify> {
    fields.required("mode", "\"adaptive\"");
    let assurance = parsed(fields, "assurance", "standard, high or critical", |name| {
        let all = [Assurance::Standard, Assurance::High, Assurance::Critical];
        all.into_iter().find(|a| a.name() == name).ok_or("it must be standard, high or critical")
    });
    let (code, detail, fix) = match string(fields, "mode")? {
        "none" => return Some(Verify::None),
        "adaptive" if ["percent", "copies", "agree"].iter().all(|name| fields.optional(name).is_none()) => {
            return Some(Verify::Adaptive { assurance: assurance.unwrap_or(Assurance::Standard) });
        }
        "adaptive" => {
            let fix = "leave `percent`, `copies` and `agree` out".to_string();
            fields.faults().add("/verify", "out-of-range", "mode adaptive takes `assurance` alone", &fix);
            return None;
        }
        "redundant" => {
            fields.required("percent", "20");
            return integer(fields, "percent", 1, 100).map(|percent| Verify::Redundant { percent: percent as u8 });
        }
        "quorum" => {
            fields.required("copies", "3");
            let copies = integer(fields, "copies", 2, QUORUM_COPIES_MAX.into())? as u8;
            let agree = integer(fields, "agree", 2, copies.into()).map_or(copies, |agree| agree as u8);
            return Some(Verify::Quorum { copies, agree });
        }
        other => {
            let known = ["adaptive", "none", "redundant", "quorum"];
            ("out-of-range", format!("`mode` is {}", known.join(", ")), suggestion(other, &known))
        }
    };
    fields.faults().add("/verify/mode", code, detail, &fix);
    None
}

fn labels(fields: &mut Fields<'_, '_>) -> Vec<(String, String)> {
    let labels = label_changes(fields).into_iter();
    // Null counts as absent.
    labels.filter_map(|(name, value)| Some((name, value?))).collect()
}

/// The optional object `labels`, sorted by name. Its values are strings or null.
pub(crate) fn label_changes(fields: &mut Fields<'_, '_>) -> Vec<(String, Option<String>)> {
    let Some(value) = fields.optional("labels") else { return Vec::new() };
    let Some(map) = fields.faults().object("/labels", value) else { return Vec::new() };
    if map.len() > LABELS_MAX {
        let detail = format!("a job has at most {LABELS_MAX} labels");
        fields.faults().add("/labels", "out-of-range", detail, "leave some out");
        return Vec::new();
    }
    let fits = |t: &str| t.len() <= NAME_BYTES_MAX && is_one_line(t);
    let mut labels = Vec::with_capacity(map.len());
    for (name, value) in map {
        match value.as_str() {
            Some(value) if fits(value) && fits(name) && !name.is_empty() => {
                labels.push((name.clone(), Some(value.to_string())));
            }
            None if value.is_null() && fits(name) && !name.is_empty() => labels.push((name.clone(), None)),
            _ => {
                let code = if value.is_string() { "out-of-range" } else { "wrong-type" };
                let detail = format!("a label's name and value are strings of at most {NAME_BYTES_MAX} bytes");
                let fix = format!("write \"name\":\"value\", both of at most {NAME_BYTES_MAX} bytes on one line");
                fields.faults().add(format!("/labels/{}", escaped(name)), code, detail, &fix);
            }
        }
    }
    labels.sort();
    labels
}

fn plan_prefix(text: &str) -> Result<String, &'static str> {
    let hex = text.strip_prefix("blake3:").unwrap_or(text);
    let fits = (4..=64).contains(&hex.len()) && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    fits.then(|| hex.to_string()).ok_or("a plan is named by its digest, or at least 4 hex digits of it")
}
