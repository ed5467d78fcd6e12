//! Shards that wait for an agent, leases, and the order in which projects and agents are served.
//!
//! How shards are chosen for agents is in `decide/assign.rs`.

mod job_rotation;
mod leases;
mod partial_shards;
mod shard_set;

pub use job_rotation::JobRotation;
pub use leases::{Grant, Leases};
pub use partial_shards::{Checkpoint, PartialShard, PartialShards};
pub use shard_set::ShardSet;

use crate::cow::CowMap;
use crate::digest::digest_of;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Agents remembered as having failed at a shard.
pub(crate) const AVOID_COUNT_MAX: usize = 4;

/// A shard whose last attempt ended without a result.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Retry {
    /// Number of the last attempt.
    pub attempt: AttemptNumber,
    /// When the next attempt may start.
    pub ready_at: Timestamp,
    /// Agents that failed at the shard, the last one first.
    pub avoid: Vec<AgentId>,
    /// The `shard.requeued`.
    pub origin: EventIndex,
    /// Whether the shard waits for an agent; false once it is leased again.
    pub pending: bool,
}

/// Consecutive shards that were never assigned.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct UnassignedRun {
    pub next: ShardIndex,
    pub last: ShardIndex,
    /// The `job.admitted` or `stage.planned` that queued the shards.
    pub origin: EventIndex,
}

/// What is left to do of a job.
///
/// A job of 10⁸ shards must stay small: unassigned shards are runs, accepted ones a compressed set, and only retries are
/// listed one by one.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct JobWork {
    pub project: ProjectId,
    /// Index into [`Scheduler::shapes`].
    pub shape: u32,
    pub priority: u8,
    pub unassigned: Vec<UnassignedRun>,
    pub retries: CowMap<ShardIndex, Retry>,
    pub accepted: ShardSet,
    pub partial_shards: PartialShards,
}

/// A project's place in the fair share.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct FairShare {
    /// Work that the project received, divided by its weight.
    pub(crate) virtual_time: u128,
}

/// The first version of the rules for which a GPU is more than a name.
const COUNTS_GPUS: RulesVersion = RulesVersion(4);

/// Agents with equal capabilities, except that their memory only agrees in its binary logarithm.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct AgentClass {
    pub cpu_class: String,
    pub gpu: Option<String>,
    pub region: String,
    pub software: Vec<String>,
    /// ⌊log2 mem_bytes⌋; 0 for none.
    pub mem_log2: u8,
}

impl AgentClass {
    pub(crate) fn of(capabilities: &Capabilities) -> AgentClass {
        AgentClass {
            cpu_class: capabilities.cpu_class.clone(),
            gpu: capabilities.gpu.clone(),
            region: capabilities.region.clone(),
            software: capabilities.software.clone(),
            mem_log2: capabilities.mem_bytes.checked_ilog2().unwrap_or(0) as u8,
        }
    }

    /// The class of such an agent while `taken` of its GPUs are taken.
    pub(crate) fn without_gpus(&self, taken: u32) -> AgentClass {
        let own = self.gpu.as_deref().map(Gpus::of);
        let free = own.map(|own| Gpus { count: own.count.saturating_sub(taken), ..own });
        let gpu = free.filter(|free| free.count > 0).map(|free| free.to_string());
        AgentClass { gpu, ..self.clone() }
    }

    /// Whether agents of this class can meet the requirements. Where the memory limit lies within the class, each agent's own
    /// memory must be compared too.
    pub fn meets(&self, required: &Requirements) -> bool {
        self.meets_by(COUNTS_GPUS, required)
    }

    /// [`AgentClass::meets`] by a version of the rules.
    pub(crate) fn meets_by(&self, rules_version: RulesVersion, required: &Requirements) -> bool {
        let cpu = required.cpu_class.as_ref().is_none_or(|c| runs_on(c, &self.cpu_class));
        let gpu = required.gpu.as_ref().is_none_or(|needed| match &self.gpu {
            Some(own) if rules_version >= COUNTS_GPUS => Gpus::of(own).meet(&Gpus::of(needed)),
            own => own.as_ref() == Some(needed),
        });
        let region = required.regions.is_empty() || required.regions.contains(&self.region);
        let software = required.software.iter().all(|s| self.software.contains(s));
        let mem = required.mem_bytes_min == 0 || u32::from(self.mem_log2) >= required.mem_bytes_min.ilog2();
        cpu && gpu && region && software && mem
    }
}

/// Whether code for CPU class `required` runs on `offered`. The x86 classes are ordered; any other class only runs itself.
fn runs_on(required: &str, offered: &str) -> bool {
    const X86: [&str; 3] = ["sse2", "avx2", "avx512"];
    let level = |name: &str| X86.iter().position(|c| *c == name);
    match (level(required), level(offered)) {
        (Some(required), Some(offered)) => required <= offered,
        _ => required == offered,
    }
}

/// Order in which agents with free leases are chosen: expected delay (before version 3: used share of the window) in eighths of a
/// window, score, id. The lowest is first.
pub(crate) type Rank = (u8, u32, AgentId);

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Scheduler {
    /// Work of open, admitted jobs.
    pub work: CowMap<JobId, JobWork>,
    pub leases: Leases,
    /// Pending retries by the time when they are ready.
    pub(crate) backoff: CowMap<(Timestamp, JobId, ShardIndex), ()>,
    /// Lost agents that hold leases, by the end of their grace (a stored deadline).
    pub(crate) graces: CowMap<(Timestamp, AgentId), ()>,
    /// Agents with unsigned, accepted results, by the oldest result's stored deadline.
    pub(crate) seal_waits: CowMap<(Timestamp, AgentId), ()>,
    /// Agents that left for good and whose leases must be revoked.
    pub(crate) left_agents: CowMap<AgentId, ()>,
    /// Ended jobs whose leases must be revoked.
    pub(crate) ended_jobs: CowMap<JobId, ()>,
    /// Classes of agents. Their index is their number.
    pub classes: Vec<AgentClass>,
    /// Distinct requirements of admitted jobs. Their index is their number.
    pub shapes: Vec<Requirements>,
    /// Agents with free leases, by class and rank.
    pub(crate) ready: CowMap<(u32, Rank), ()>,
    /// Number of agents with free leases in each class.
    pub(crate) ready_counts: Vec<u32>,
    pub(crate) shares: CowMap<ProjectId, FairShare>,
    /// Largest virtual time at which a project was served.
    pub(crate) clock: u128,
    /// Projects with unassigned shards, by shape and virtual time. The first of a shape is served next.
    pub(crate) order: CowMap<(u32, u128, ProjectId), ()>,
    /// Jobs with unassigned shards, by shape, project and 9 − priority.
    pub(crate) queue: CowMap<(u32, ProjectId, u8, JobId), ()>,
}

impl Scheduler {
    /// The project that is served next among those with unassigned shards of a shape, and its virtual time.
    pub(crate) fn next_project(&self, shape: u32) -> Option<(u128, ProjectId)> {
        let first = self.order.range_from(&(shape, 0, ProjectId(0))).next();
        first.filter(|((s, ..), ())| *s == shape).map(|((_, time, project), ())| (*time, *project))
    }

    /// Whether a project has unassigned shards of a shape.
    pub(crate) fn has_queue(&self, shape: u32, project: ProjectId) -> bool {
        let first = self.queue.range_from(&(shape, project, 0, JobId(0))).next();
        first.is_some_and(|((s, p, ..), ())| (*s, *p) == (shape, project))
    }

    pub(crate) fn virtual_time(&self, project: ProjectId) -> u128 {
        self.shares.get(&project).map_or(0, |s| s.virtual_time)
    }

    /// Moves a project in the order of every shape.
    pub(crate) fn set_virtual_time(&mut self, project: ProjectId, to: u128) {
        let from = self.virtual_time(project);
        if from == to {
            return;
        }
        for shape in 0..self.shapes.len() as u32 {
            self.order.rekey(&(shape, from, project), (shape, to, project));
        }
        self.shares.insert(project, FairShare { virtual_time: to });
    }

    /// Removes a job without unassigned shards from its queue, and its project from the order if nothing else waits.
    pub(crate) fn dequeue(&mut self, shape: u32, project: ProjectId, priority: u8, job: JobId) {
        self.queue.remove(&(shape, project, 9 - priority.min(9), job));
        if !self.has_queue(shape, project) {
            self.order.remove(&(shape, self.virtual_time(project), project));
        }
    }

    pub(crate) fn root(&mut self) -> Digest {
        let roots = [
            self.work.root(),
            self.leases.root(),
            self.backoff.root(),
            self.graces.root(),
            self.seal_waits.root(),
            self.left_agents.root(),
            self.ended_jobs.root(),
            self.ready.root(),
            self.shares.root(),
            self.order.root(),
            self.queue.root(),
        ];
        digest_of(&(roots, &self.classes, &self.shapes, &self.ready_counts, self.clock))
    }
}
