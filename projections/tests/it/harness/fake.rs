//! A fake adapter for tests. Its accumulator counts results and XORs their digests, so it is order-independent.

use core::ops::Range;
use forge_event::{Digest, DurationMs, FailureCode, ProgramId, ShardIndex};
use forge_projections::Adapters;
use forge_projections::adapter::UserFolder;
use forge_projections::adapter::{
    Accumulator, Adapter, Blobs, CheckedSpec, Column, Consent, Estimate, ExecutionModel, ExecutionPolicy, Fault,
    JobProgress, Metering, Plan, PlanHints, Product, Reducer, Reliance, Reproducibility, ShardCosts, SpecFault,
    TaskAdapter, TaskNeeds, TaskOutcome, TaskPolicy, TaskVerdict, UploadLimit,
};
use forge_projections::genesis::ADMIN;
use std::sync::Arc;

#[derive(Debug)]
pub struct Fake {
    pub version: u16,
}

pub static ADAPTERS: Fake = Fake { version: 1 };
/// A version whose results depend on the software build, like those of video jobs.
pub static VIDEOS: Fake = Fake { version: 2 };
/// A version whose shards must not run twice at once.
pub static SERIAL: Fake = Fake { version: 3 };
/// A version whose input is a manifest.
pub static LISTING: Fake = Fake { version: 4 };
/// A version whose shards are tasks. Its spec may have the numbers in [`TASK_OPTIONS`].
pub static TASKS: Fake = Fake { version: 5 };
/// A version that reads the volume `data`. Its first stage hashes the files, and agents keep what later ones read.
pub static ON_VOLUME: Fake = Fake { version: 6 };

/// The options of a job with tasks, in canonical order. `limit` is in seconds, 60 by default, and the last three are 0
/// or 1.
pub const TASK_OPTIONS: [&str; 11] = [
    "limit",
    "retries",
    "max_failures",
    "max_memory_gib",
    "batch",
    "program",
    "network",
    "speculate",
    "secret",
    "in_place",
    "mixed",
];

/// Returns the spec of a job with tasks.
pub fn task_spec(shards: u64, option: impl Fn(&str) -> Option<u64>) -> Vec<u8> {
    let options = TASK_OPTIONS.map(|name| option(name).map_or(String::new(), |n| format!(",\"{name}\":{n}")));
    format!("{{\"shards\":{shards}{}}}", options.concat()).into_bytes()
}

pub const VERDICTS: [TaskVerdict; 6] = [
    TaskVerdict::Succeeded,
    TaskVerdict::Failed,
    TaskVerdict::OutOfMemory,
    TaskVerdict::Refused,
    TaskVerdict::Preempted,
    TaskVerdict::Checkpointed(Digest([0; 32])),
];

/// Returns the result of a task that claims to have run for `ms`.
pub fn task_result(verdict: TaskVerdict, ms: u32) -> Vec<u8> {
    [&[VERDICTS.iter().position(|known| *known == verdict).unwrap() as u8][..], &ms.to_le_bytes()].concat()
}

/// Returns the result of a batch of tasks that have all succeeded.
pub fn batch_result(count: u8, ms: u32) -> Vec<u8> {
    [task_result(TaskVerdict::Succeeded, ms), vec![count]].concat()
}

/// Returns a result that passes validation.
pub fn good(byte: u8) -> Vec<u8> {
    vec![byte & 0x7f]
}

/// Returns a valid result covering `cells` cells, for jobs whose spec sets `resumable`.
pub fn partial(byte: u8, cells: u64) -> Vec<u8> {
    vec![byte & 0x7f, cells as u8]
}

/// Number of cells per shard in a job whose spec sets `resumable`.
pub const CELLS: u64 = 16;

/// Returns the number of cells per shard in `plan`, or `None` if the job is not resumable.
fn cells_of(spec: &[u8], plan: &[u8]) -> Option<u64> {
    let spec: serde_json::Value = serde_json::from_slice(spec).ok()?;
    spec["resumable"].as_bool().filter(|is| *is)?;
    Some(plan.get(1).map_or(CELLS, |cells| u64::from(*cells)))
}

/// Returns a result that fails validation.
pub fn bad() -> Vec<u8> {
    vec![0xff]
}

impl Adapters for Fake {
    fn newest(&self, kind: &str) -> Option<&dyn Adapter> {
        if kind == "fake" { Some(self) } else { None }
    }

    fn adapter(&self, kind: &str, version: u16) -> Option<&dyn Adapter> {
        [&ADAPTERS, &VIDEOS, &SERIAL, &LISTING, &TASKS, &ON_VOLUME]
            .into_iter()
            .find(|adapter| adapter.version == version)?
            .newest(kind)
    }

    fn kinds(&self) -> Vec<&'static str> {
        vec!["fake"]
    }
}

impl Adapter for Fake {
    fn kind(&self) -> &'static str {
        "fake"
    }

    fn version(&self) -> u16 {
        self.version
    }

    fn model(&self) -> ExecutionModel<'_> {
        if self.version == TASKS.version { ExecutionModel::Tasks(self) } else { ExecutionModel::BuiltIn(self) }
    }

    fn runs_on_gpus(&self, _: &[u8]) -> bool {
        self.version == ADAPTERS.version
    }

    fn policy(&self, spec: &[u8]) -> ExecutionPolicy {
        if self.version == TASKS.version {
            let spec: serde_json::Value = serde_json::from_slice(spec).unwrap();
            let tasks = TaskPolicy {
                has_warm_workers: false,
                is_stdout_a_log: false,
                consent: Consent {
                    network: spec["network"] == 1,
                    secrets: if spec["secret"] == 1 { vec!["TOKEN".into()] } else { Vec::new() },
                    volumes: Vec::new(),
                    in_place: (spec["in_place"] == 1).then(|| UserFolder { user: ADMIN, path: "/users/ada".into() }),
                },
                metering: Metering {
                    time_limit: DurationMs(spec["limit"].as_u64().unwrap_or(60) * 1000),
                    grace_period: DurationMs(0),
                },
                retries: spec["retries"].as_u64().unwrap_or(0) as u16,
                max_failures: spec["max_failures"].as_u64(),
                max_memory_bytes: spec["max_memory_gib"].as_u64().map(|gib| gib << 30),
                batch_size_max: spec["batch"].as_u64().unwrap_or(1) as u32,
            };
            return ExecutionPolicy {
                reproducibility: Reproducibility::Declared,
                allows_speculation: spec["speculate"] == 1,
                software: Vec::new(),
                tasks: Some(tasks),
            };
        }
        let is_video = self.version == VIDEOS.version;
        let reproducibility = if is_video { Reproducibility::SameBuild } else { Reproducibility::BitExact };
        ExecutionPolicy { reproducibility, allows_speculation: self.version != SERIAL.version, ..ExecutionPolicy::PURE }
    }

    fn check_spec(&self, spec: &serde_json::Value, _: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let fault = || SpecFault {
            pointer: "/spec/shards".into(),
            code: FailureCode::OutOfRange,
            detail: "shards must be between 1 and 2^32".into(),
            fix: None,
        };
        let shards = spec.get("shards").and_then(serde_json::Value::as_u64).filter(|n| *n > 0 && *n <= 1 << 32);
        let shards = shards.ok_or_else(|| vec![fault()])?;
        if self.version == TASKS.version {
            return Ok(CheckedSpec { spec: task_spec(shards, |name| spec[name].as_u64()), inputs: Vec::new() });
        }
        let stages = spec.get("stages").and_then(serde_json::Value::as_u64).unwrap_or(1);
        let more = if stages > 1 { format!(",\"stages\":{stages}") } else { String::new() };
        let accumulator = spec.get("accumulator_mib").and_then(serde_json::Value::as_u64);
        let more = accumulator.map_or(more.clone(), |mib| format!("{more},\"accumulator_mib\":{mib}"));
        let input: Option<Digest> = spec.get("input").and_then(|text| text.as_str()?.parse().ok());
        let named = input.map_or(String::new(), |digest| format!(",\"input\":\"{digest}\""));
        let resumable = spec.get("resumable").is_some_and(|is| is == true);
        let resumable = if resumable { ",\"resumable\":true" } else { "" };
        let seconds = spec.get("seconds").map_or(String::new(), |seconds| format!(",\"seconds\":{seconds}"));
        let spec = format!("{{\"shards\":{shards}{more}{named}{resumable}{seconds}}}").into_bytes();
        Ok(CheckedSpec { spec, inputs: input.into_iter().collect() })
    }

    fn manifest(&self, spec: &[u8]) -> Option<Digest> {
        if self.version != LISTING.version {
            return None;
        }
        let spec: serde_json::Value = serde_json::from_slice(spec).ok()?;
        spec["input"].as_str()?.parse().ok()
    }

    fn plan(&self, past: &JobProgress<'_>, _: PlanHints, _: &dyn Blobs) -> Result<Plan, Fault> {
        let spec: serde_json::Value = serde_json::from_slice(past.spec).unwrap();
        let last = past.stages.len() as u64 + 1 >= spec["stages"].as_u64().unwrap_or(1);
        // Each stage has one shard fewer than the previous one.
        let shards = spec["shards"].as_u64().unwrap() - past.stages.len() as u64;
        for stage in past.stages {
            let each = cells_of(past.spec, stage.plan).unwrap_or(1);
            let all = (stage.shard_count * each).to_le_bytes();
            assert_eq!(stage.accumulator.encode()[..8], all, "each result of an earlier stage should be folded once");
        }
        // As with real adapters, the plan depends on the previous stage's results.
        let seen = past.stages.last().map_or(7, |stage| Digest::of(&stage.accumulator.encode()).0[0]);
        let mut body = if spec["mixed"] == 1 { MIXED_PLAN.to_vec() } else { vec![seen] };
        if self.version == ON_VOLUME.version && past.stages.is_empty() {
            body.clear();
        }
        Ok(Plan { shard_count: shards.max(1), body, last })
    }

    /// Shards take 1 s unless the spec has `seconds`, which does not change their price.
    fn shard_cost_ns(&self, spec: &[u8], _: &Plan) -> u64 {
        let spec: serde_json::Value = serde_json::from_slice(spec).unwrap();
        spec["seconds"].as_u64().unwrap_or(1) * 1_000_000_000
    }

    /// In three-stage jobs, the last shard of each stage costs half as much as the others.
    fn shard_costs(&self, spec: &[u8], plan: &Plan) -> ShardCosts {
        let spec: serde_json::Value = serde_json::from_slice(spec).unwrap();
        if spec["stages"] == 3 {
            ShardCosts::even(2 * plan.shard_count - 1, 2, 500_000_000)
        } else {
            ShardCosts::even(plan.shard_count, 1, 1_000_000_000)
        }
    }

    fn is_permanent(&self, code: FailureCode) -> bool {
        code == FailureCode::BadInput || code.is_about_a_volume_file()
    }

    fn payload(&self, _: &[u8], _: &[u8], _: ShardIndex) -> Vec<u8> {
        Vec::new()
    }

    fn shard_uploads(&self, _: &[u8], _: &[u8], _: ShardIndex) -> UploadLimit {
        UploadLimit { bytes: 100, blobs: 2 }
    }

    fn check_result(&self, spec: &[u8], plan: &[u8], _: ShardIndex, result: &[u8]) -> u32 {
        let fits = match (result, cells_of(spec, plan)) {
            ([0..=0x7f] | [0..=5, _, _, _, _, ..], None) => true,
            ([0..=0x7f, cells], Some(all)) => u64::from(*cells) == all,
            _ => false,
        };
        u32::from(!fits)
    }
}

/// The plan of a job whose tasks alternate between 8 GiB and 1 GiB of memory.
const MIXED_PLAN: &[u8] = b"mixed";

impl TaskAdapter for Fake {
    fn check_tasks(&self, _: &[u8], _: &dyn Blobs) -> Result<u64, Vec<SpecFault>> {
        unreachable!("the rules read no inputs")
    }

    fn needs(&self, plan: &[u8]) -> TaskNeeds {
        let memory_mib = if plan == MIXED_PLAN { Some(Column::new(1, [8192, 1024])) } else { None };
        TaskNeeds { memory_mib, ..TaskNeeds::default() }
    }

    fn place(&self, result: &[u8], _: forge_event::Place) -> Vec<u8> {
        result.to_vec()
    }

    fn outcomes(&self, result: &Arc<[u8]>) -> Vec<TaskOutcome> {
        let (verdict, ms) = match **result {
            [verdict, a, b, c, d, ..] => (VERDICTS[usize::from(verdict)], u32::from_le_bytes([a, b, c, d])),
            _ => (TaskVerdict::Succeeded, 1000),
        };
        let count = result.get(5).map_or(1, |count| u32::from(*count));
        let checkpoint = if let TaskVerdict::Checkpointed(digest) = verdict { Some(digest) } else { None };
        let duration = DurationMs(ms.into());
        vec![TaskOutcome {
            count,
            verdict,
            checkpoint,
            duration,
            cpu_time: duration,
            peak_memory_bytes: 0,
            result: result.clone(),
        }]
    }

    fn program(&self, spec: &[u8]) -> ProgramId {
        let spec: serde_json::Value = serde_json::from_slice(spec).unwrap();
        ProgramId(spec["program"].as_u64().unwrap_or(0))
    }

    /// A task produces its verdict, and the byte of a [`good`] result. In any other result, that byte is 1.
    fn product(&self, _: &TaskPolicy, _: ShardIndex, result: &Arc<[u8]>) -> Product {
        let digest = match **result {
            [byte] => Digest::of(&[0, byte]),
            _ => Digest::of(&[result[0], 1]),
        };
        Product { digest, is_empty: false, result: result.clone() }
    }

    fn document(&self, task_count: u64, _results: forge_projections::adapter::TaskResults<'_>) -> Vec<u8> {
        serde_json::json!({"kind": "fake", "count": task_count}).to_string().into_bytes()
    }
}

impl Reducer for Fake {
    fn volumes(&self, _: &[u8]) -> Vec<String> {
        if self.version == ON_VOLUME.version { vec!["data".into()] } else { Vec::new() }
    }

    fn kept_bytes(&self, _: &[u8], plan: &[u8]) -> u64 {
        if self.version == ON_VOLUME.version && !plan.is_empty() { 1 << 30 } else { 0 }
    }

    fn reliance(&self, spec: &[u8], plan: &[u8]) -> Reliance {
        if self.version == ON_VOLUME.version && plan.is_empty() {
            return Reliance::Observed;
        }
        let spec: serde_json::Value = serde_json::from_slice(spec).unwrap();
        if spec["stages"].is_null() { Reliance::Summed } else { Reliance::Read }
    }

    fn resumable_cells(&self, spec: &[u8], plan: &[u8], _: ShardIndex) -> Option<u64> {
        cells_of(spec, plan)
    }

    fn plan_of_cells(&self, _: &[u8], plan: &[u8], _: ShardIndex, cells: Range<u64>) -> Vec<u8> {
        vec![plan[0], (cells.end - cells.start) as u8]
    }

    fn accumulator_bytes_expected(&self, spec: &[u8]) -> u64 {
        let spec: serde_json::Value = serde_json::from_slice(spec).unwrap();
        spec["accumulator_mib"].as_u64().map_or(40, |mib| mib << 20)
    }

    fn new_accumulator(&self, _: &[u8], _: &[u8]) -> Box<dyn Accumulator> {
        Box::new(Mix::default())
    }

    fn decode_accumulator(&self, _: &[u8], _: &[u8], bytes: &[u8]) -> Option<Box<dyn Accumulator>> {
        let (numbers, mix) = bytes.split_at_checked(16)?;
        let number = |at: usize| u64::from_le_bytes(numbers[at..at + 8].try_into().unwrap());
        Some(Box::new(Mix { count: number(0), sum: number(8), mix: mix.try_into().ok()? }))
    }
}

#[derive(Clone, Default, Debug)]
struct Mix {
    count: u64,
    /// Sum of the results that are at least 64. These are treated as estimates with a standard error of 1.
    sum: u64,
    mix: [u8; 32],
}

impl Accumulator for Mix {
    fn fold(&mut self, shard: ShardIndex, result: &[u8]) {
        assert!(matches!(result, [0..=0x7f, ..]), "only validated results should be folded");
        // The accumulator must not depend on where a shard was split.
        if let [_, cells] = result {
            self.count += u64::from(*cells);
            return;
        }
        self.count += 1;
        self.sum += u64::from(result[0]) * u64::from(result[0] >= 64);
        let one = Digest::of(&[&shard.to_le_bytes()[..], result].concat());
        self.mix.iter_mut().zip(one.0).for_each(|(a, b)| *a ^= b);
    }

    fn merge(&mut self, other: &[u8]) {
        self.count += u64::from_le_bytes(other[..8].try_into().unwrap());
        self.sum += u64::from_le_bytes(other[8..16].try_into().unwrap());
        self.mix.iter_mut().zip(&other[16..]).for_each(|(a, b)| *a ^= b);
    }

    fn encode(&self) -> Vec<u8> {
        [&self.count.to_le_bytes()[..], &self.sum.to_le_bytes(), &self.mix].concat()
    }

    fn bytes(&self) -> usize {
        40
    }

    fn finish(&self) -> Option<Vec<u8>> {
        Some(
            format!("{{\"kind\":\"fake\",\"count\":{},\"mix\":\"{}\"}}", self.count, Digest(self.mix).hex())
                .into_bytes(),
        )
    }

    fn estimate(&self) -> Option<Estimate> {
        let mean = self.sum as f64 / self.count.max(1) as f64;
        if self.sum > 0 { Some(Estimate { samples: self.count, value: mean, error: 1.0 }) } else { None }
    }

    fn clone_box(&self) -> Box<dyn Accumulator> {
        Box::new(self.clone())
    }
}
