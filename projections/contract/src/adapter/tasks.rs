//! The part of an adapter for shards that are *tasks*: runs of the client's own program, each with an outcome of its
//! own.

use super::{Adapter, Blobs, Fault, JobProgress, Plan, PlanHints, SpecFault, TaskNeeds, TaskPolicy, TreeEntry};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{Digest, DurationMs, JobId, Place, ProgramId, ShardIndex};
use serde::{Deserialize, Serialize};

/// The part of an adapter for a kind that runs the client's own code. The results are not combined: the hub keeps a
/// record (a row) of each task's outcome.
pub trait TaskAdapter: Adapter {
    /// Like [`Adapter::check_inputs`], but also returns the number of tasks.
    ///
    /// # Errors
    /// Every fault in the inputs.
    fn check_tasks(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<u64, Vec<SpecFault>>;

    /// Returns the options that a spec uses and that an agent must therefore support, by their names in
    /// [`forge_event::Features`].
    fn options_used(&self, _spec: &[u8]) -> Vec<String> {
        Vec::new()
    }

    /// Returns a phrase, such as "the network", for an option of the spec that keeps two runs of a task from being
    /// compared for verification. Returns `None` if there is no such option.
    fn unrepeatable_option(&self, _spec: &[u8]) -> Option<&'static str> {
        None
    }

    /// Returns whether a job can read the output files of its dependencies.
    fn accepts_files(&self) -> bool {
        false
    }

    /// Returns the earlier jobs whose return values this spec's tasks take as arguments. Each of those jobs provides
    /// its values as a list of files, and the lists are in this order.
    fn argument_jobs(&self, _spec: &[u8]) -> Vec<JobId> {
        Vec::new()
    }

    /// Like [`Adapter::plan`], for a job that reads the outputs of its dependencies. `trees` has the files of each
    /// dependency, and the job already has a reference to their blobs.
    ///
    /// # Errors
    /// The job fails with this fault.
    fn plan_with_files(&self, spec: &[u8], _trees: Vec<Vec<TreeEntry>>, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        self.plan(&JobProgress::new(spec), PlanHints::default(), blobs)
    }

    /// Returns a plan for the same tasks, but numbered from `first` on. It is used when tasks are added to a job that
    /// already has some.
    fn renumber(&self, plan: &[u8], _first: ShardIndex) -> Vec<u8> {
        plan.to_vec()
    }

    /// Returns the memory requirement of a job whose client states none, or 0 if [`Adapter::shard_resources`] suffices.
    /// Each task uses `gpu_count` GPUs, where a share counts as one.
    fn default_memory_bytes(&self, _spec: &[u8], _gpu_count: u32) -> u64 {
        0
    }

    /// Returns the resources that differ between the tasks of a plan.
    fn needs(&self, _plan: &[u8]) -> TaskNeeds {
        TaskNeeds::default()
    }

    /// Returns the parameters that the client has given the tasks of a plan.
    fn parameters(&self, _plan: &[u8]) -> Vec<Parameter> {
        Vec::new()
    }

    /// Rewrites a valid result for the task's permanent record. The small logs and files that came with the result are
    /// made to point to `place`, where the hub has stored them.
    fn place(&self, result: &[u8], place: Place) -> Vec<u8>;

    /// Splits a result that has passed [`Adapter::check_result`] into the outcomes of the tasks that the attempt
    /// started, in order. There is at least one.
    fn outcomes(&self, result: &Arc<[u8]>) -> Vec<TaskOutcome>;

    /// Identifies the program that a spec runs, whatever its parameters and limits.
    fn program(&self, spec: &[u8]) -> ProgramId;

    /// Returns the part of one task's result that verification compares between agents, with its digest.
    fn product(&self, policy: &TaskPolicy, task: ShardIndex, result: &Arc<[u8]>) -> Product;

    /// Returns the result document of a job whose tasks have all succeeded. It depends on what they have produced,
    /// and not on where, when or in which batches they ran.
    fn document(&self, task_count: u64, results: TaskResults<'_>) -> Vec<u8>;
}

/// The results of a job's tasks in task order. Each item is an encoded result ([`TaskOutcome::result`]) and the number
/// of the first of the consecutive tasks that share it.
pub type TaskResults<'a> = &'a mut dyn Iterator<Item = (ShardIndex, Arc<[u8]>)>;

/// The part of a task's result that verification compares when several agents have run the task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Product {
    /// The digest of what the task produced. It leaves out what differs between honest runs of a deterministic program,
    /// such as times and where the bytes are stored. For a failed task, it covers only the cause of the failure.
    pub digest: Digest,
    /// Whether the task has succeeded without producing anything that is compared.
    pub is_empty: bool,
    /// The result in the form in which the task's record keeps it. It has everything that `digest` covers, plus the
    /// logs and measurements, and nothing else.
    pub result: Arc<[u8]>,
}

/// A parameter of a job's tasks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Parameter {
    pub name: String,
    /// Whether every value that is not blank is a finite number.
    pub is_numeric: bool,
}

/// How a task's program ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TaskVerdict {
    Succeeded,
    /// The program failed in a way that another run might not.
    Failed,
    OutOfMemory,
    /// The hub refused to store the task's outputs, and would do so again.
    Refused,
    /// The task's agent was shutting down.
    Preempted,
    /// The program saved its state in this blob, and asked to be started again.
    Checkpointed(Digest),
}

/// How a task ended, or how several consecutive tasks ended if one attempt ran them as a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TaskOutcome {
    /// The number of consecutive tasks that this outcome covers. At least 1.
    pub count: u32,
    pub verdict: TaskVerdict,
    /// The blob in which the program has saved its state. A task that failed at its time limit can also have a
    /// checkpoint.
    pub checkpoint: Option<Digest>,
    /// The total run time of these tasks, according to their agent.
    pub duration: DurationMs,
    pub cpu_time: DurationMs,
    /// The highest memory use that the agent measured, or 0 if it took no measurement.
    pub peak_memory_bytes: u64,
    /// The part of the attempt's encoded result that belongs to these tasks.
    pub result: Arc<[u8]>,
}

impl TaskOutcome {
    /// Returns the time and memory that these tasks used.
    pub fn usage(&self) -> TaskUsage {
        TaskUsage { duration: self.duration, cpu_time: self.cpu_time, peak_memory_bytes: self.peak_memory_bytes }
    }
}

/// What one or more attempts at a task have used, according to their agents.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskUsage {
    pub duration: DurationMs,
    pub cpu_time: DurationMs,
    /// The highest memory use that the agents measured, or 0 if they took no measurement.
    pub peak_memory_bytes: u64,
}

impl TaskUsage {
    pub const NONE: TaskUsage = TaskUsage { duration: DurationMs(0), cpu_time: DurationMs(0), peak_memory_bytes: 0 };

    /// Adds the usage of the attempt that resumed from this one's checkpoint.
    pub fn followed_by(self, later: TaskUsage) -> TaskUsage {
        TaskUsage {
            duration: DurationMs(self.duration.0.saturating_add(later.duration.0)),
            cpu_time: DurationMs(self.cpu_time.0.saturating_add(later.cpu_time.0)),
            peak_memory_bytes: self.peak_memory_bytes.max(later.peak_memory_bytes),
        }
    }
}
