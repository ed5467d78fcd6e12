//! What a shard demands of the agent that runs it.
//!
//! A `Demand` starts as the requirements that the client has given for the whole job, and is then raised to what the
//! job's *adapter*, the code that plans its kind of job, estimates for one stage. A shard is a *task* if it runs the
//! client's own program. A task runs *in place* if it works directly in the submitter's folder on a shared disk. GPUs
//! are counted in thousandths of a device (`permille`).

use crate::adapter::UserFolder;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_event::{AgentId, CommandConsent, Features, GpuUse, Gpus, JobSubmitted, ProjectId, Requirements, Resources};
use serde::{Deserialize, Serialize};

pub use forge_contract::units::size;

/// The longest estimated run time at which a shard counts as short. A short shard may be prefetched: sent to an agent
/// before the agent has a free CPU.
const SHORT_SHARD_NS_MAX: u64 = 2_000_000_000;

/// How a shard shares its agent with others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub enum Sharing {
    /// The shard is short, so it may be sent ahead and wait in the agent's queue. It reserves nothing until it starts.
    #[default]
    Prefetched,
    /// The shard is assigned only when its resources are free, and they are reserved from then on.
    Reserved,
    /// The shard gets an agent to itself, because it is suspected of crashing agents, or because its agents keep
    /// running short of resources while they run it.
    Exclusive,
}

/// The permissions that a job's tasks need from an agent's owner: to run the project's code, and to use the network,
/// secrets, volumes or a user's folder. The project has to allow the agent's provider too.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct ConsentNeeded {
    pub project: ProjectId,
    /// The project's name when the job was planned. An agent's owner may allow a project by this name instead of by its
    /// ID.
    pub project_name: String,
    pub network: bool,
    pub secrets: Vec<String>,
    pub volumes: Vec<String>,
    #[serde(default)]
    pub in_place: Option<UserFolder>,
}

impl ConsentNeeded {
    /// Returns whether the tasks run directly in the submitter's folder, and none of the writable volumes that an agent
    /// offers in `given` contains that folder.
    pub(crate) fn lacks_folder(&self, given: &CommandConsent) -> bool {
        let Some(UserFolder { path, .. }) = &self.in_place else { return false };
        !given.volumes.iter().any(|(entry, volume)| {
            CommandConsent::is_entry_for(entry, self.project, &self.project_name)
                && path.strip_prefix(volume.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        })
    }

    pub(crate) fn missing_secrets<'a>(&'a self, given: &'a CommandConsent) -> impl Iterator<Item = &'a String> {
        CommandConsent::missing(&self.secrets, &given.secrets, self.project, &self.project_name)
    }

    pub(crate) fn missing_volumes<'a>(&'a self, given: &'a CommandConsent) -> impl Iterator<Item = &'a String> {
        CommandConsent::missing(&self.volumes, &given.volumes, self.project, &self.project_name)
    }
}

/// Limits the shards of a built-in kind to the providers that their project permits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub enum Providers {
    /// Only the providers that this project has allowed.
    AllowedBy(ProjectId),
    /// All providers except those that this project has disallowed.
    NotDisallowedBy(ProjectId),
}

impl Providers {
    pub fn project(self) -> ProjectId {
        let (Providers::AllowedBy(project) | Providers::NotDisallowedBy(project)) = self;
        project
    }
}

/// A job's requirements, raised to what the shards of one of its stages need.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub struct Demand {
    /// The kind of job that the agent must accept, or `None` if the agent's accepted kinds do not matter.
    pub kind: Option<String>,
    pub required: Requirements,
    pub sharing: Sharing,
    /// The agents that keep failing the job's tasks, in ascending order.
    pub excluded: Vec<AgentId>,
    /// The permissions that the shards need if they are tasks, which run the client's own code. `None` for a built-in
    /// kind.
    pub consent: Option<ConsentNeeded>,
    /// The permissions that the shards of a built-in kind need in order to read input files on volumes.
    #[serde(default)]
    pub volume_access: Option<ConsentNeeded>,
    /// The providers that may compute the shards of a built-in kind. It is `None` if all may, so that such shards of
    /// different projects share a requirement class.
    #[serde(default)]
    pub providers: Option<Providers>,
    /// The features that the agent's software must support: the version of the job's kind, and any options that its
    /// tasks use.
    pub features: Features,
}

impl Demand {
    /// Returns what a job demands of an agent according to its submission alone: its kind, the version of that kind,
    /// and the client's requirements. [`World::demand_of`](crate::World::demand_of) adds what follows from the job's
    /// spec.
    pub fn of_job(job: &JobSubmitted) -> Demand {
        let features = Features::from_iter([Features::adapter(&job.kind, job.adapter_version)]);
        Demand { kind: Some(job.kind.clone()), features, ..job.requirements.clone().into() }
    }

    /// Returns what the shards of one stage demand of an agent: the job's demand, with each resource raised to at least
    /// the `estimate` for one shard.
    ///
    /// The estimated run time `shard_cost_ns` decides whether the shards are short enough to be sent to an agent before
    /// it has a free CPU. Tasks count as long until their run times have been measured.
    pub fn for_stage(self, estimate: Resources, shard_cost_ns: u64) -> Demand {
        let mut demand = self;
        let required = &mut demand.required;
        required.cpus = required.cpus.max(estimate.cpus);
        required.memory_bytes = required.memory_bytes.max(round_up(estimate.memory_bytes));
        required.disk_bytes = required.disk_bytes.max(round_up(estimate.disk_bytes));
        // Raise the amount of GPUs to the estimate, and keep the model that the job has asked for, if any.
        let gpus = Gpus::of(required.gpu.as_deref().unwrap_or(Gpus::ANY));
        if estimate.gpu_permille > required.resources().gpu_permille {
            required.gpu = Some(Gpus { permille: estimate.gpu_permille, ..gpus }.to_string());
        }
        let are_tasks = demand.consent.is_some();
        let are_short = shard_cost_ns <= SHORT_SHARD_NS_MAX && !are_tasks;
        // Short shards may be sent ahead to wait in an agent's queue. All others reserve their resources.
        demand.sharing = demand.sharing_if(are_short);
        demand
    }

    /// Returns what the shards need from an agent's owner, whether they are tasks or only read a volume.
    pub fn permissions(&self) -> Option<&ConsentNeeded> {
        self.consent.as_ref().or(self.volume_access.as_ref())
    }

    /// Narrows the demand to the agents that compute built-in shards on their GPUs.
    pub(crate) fn on_gpus(mut self) -> Demand {
        self.features.extend([GpuUse::Used.feature()]);
        self
    }

    /// Returns the submitter's folder and user if the tasks run in place, that is, directly in that folder on a shared
    /// disk.
    pub fn in_place(&self) -> Option<&UserFolder> {
        self.consent.as_ref()?.in_place.as_ref()
    }

    pub(crate) fn excludes(&self, agent: AgentId) -> bool {
        self.excluded.binary_search(&agent).is_ok()
    }

    /// Returns how the shards share an agent, depending on whether they `are_short`.
    pub(crate) fn sharing_if(&self, are_short: bool) -> Sharing {
        // Tasks that run in place are never prefetched. If an agent is lost, all such tasks that it holds are lost too,
        // even those that were only waiting in its queue.
        if are_short && self.required.gpu.is_none() && self.in_place().is_none() {
            Sharing::Prefetched
        } else {
            Sharing::Reserved
        }
    }

    /// Returns the demand with its amounts of CPUs, memory and disk space set to zero. What remains is the *requirement
    /// class*, by which the scheduler's queue is indexed. Shards of one class differ only in those amounts.
    pub fn requirement_class(&self) -> Demand {
        let mut requirement_class = self.clone();
        requirement_class.required.cpus = 0;
        requirement_class.required.memory_bytes = 0;
        requirement_class.required.disk_bytes = 0;
        requirement_class
    }

    /// Returns whether two demands have the same [requirement class](Demand::requirement_class), without allocating.
    pub fn has_requirement_class_of(&self, other: &Demand) -> bool {
        fn key(demand: &Demand) -> impl PartialEq {
            let Demand { kind, required, sharing, excluded, consent, volume_access, providers, features } = demand;
            let Requirements { cpu_class, gpu, regions, software, cpus: _, memory_bytes: _, disk_bytes: _ } = required;
            (kind, sharing, excluded, consent, volume_access, providers, cpu_class, gpu, regions, software, features)
        }
        key(self) == key(other)
    }

    /// Returns what a shard uses while it runs.
    pub fn resources(&self) -> Resources {
        self.required.resources()
    }
}

impl From<Requirements> for Demand {
    fn from(required: Requirements) -> Demand {
        Demand { required, ..Demand::default() }
    }
}

/// Rounds up to three significant bits, so that similar jobs have equal demands.
fn round_up(bytes: u64) -> u64 {
    let highest_bit = bytes.checked_ilog2().unwrap_or(0);
    let step = 1 << highest_bit.saturating_sub(2);
    bytes.checked_next_multiple_of(step).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimates_are_rounded_up_by_less_than_a_quarter() {
        let rounded = [0, 7, 9, 512 << 20, (512 << 20) + 1, u64::MAX - 1].map(round_up);
        assert_eq!(rounded, [0, 7, 10, 512 << 20, 640 << 20, u64::MAX]);
    }
}
