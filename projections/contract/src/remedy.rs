//! The steps that would let a waiting or rejected job run. `forge_api::remedy` turns each into a text, a CLI command
//! and Python code.

use alloc::boxed::Box;
use alloc::string::String;
use forge_event::{AgentId, Credits, JobId, KeyId, Requirements};
use serde::{Deserialize, Serialize};

/// A step that a client, an operator or the owner of an agent can take.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Remedy {
    /// Find out what this dependency is waiting for.
    Explain(JobId),
    WaitFor(JobId),
    Resume(JobId),
    Rerun(JobId),
    /// Run this job again, because some of its results have been called into doubt, and then run the jobs that have
    /// read those results.
    RerunInput(JobId),
    /// Run this dependency again, and depend on the new job instead. The string is the folder in which the dependency's
    /// outputs appear.
    ReplaceDependency(JobId, Option<String>),
    FindJob,
    UploadBlob,
    AllowWait,
    RaisePriority(JobId, u8),
    RaiseMaxCredits(JobId, Credits),
    Close(JobId),
    AddCredits {
        project: String,
        amount: Credits,
        has_next_stage: bool,
    },
    RaiseShardQuota(String, u64),
    RaiseBlobBytes(String, u64),
    RaiseBlobCount(String, u64),
    /// Delete finished jobs, to free some of the project's blob quota.
    DeleteJobs,
    /// Relax the job's requirements as the text describes. The number is how many more agents would then meet them.
    Relax(String, u64),
    /// Connect an agent that can run the job. The fields are the name of the scheduling check that the existing agents
    /// fail, and the job kind or the requirements that the new agent must offer.
    AddAgent(String, Option<String>, Box<Requirements>),
    /// Upgrade an agent, so that it supports the named feature: a version of a job kind, or an option of tasks.
    UpgradeAgent(String),
    InviteAgent,
    ReleaseAgent,
    /// Let an agent run the named project's unverified jobs again. It was restricted because other machines disagreed
    /// with its result.
    ClearAgent(String, Option<AgentId>),
    Undrain(AgentId),
    /// Start an agent that accepts commands from the named project. This variant and the other ones about permission to
    /// run identify projects and providers by name, not by ID.
    AllowCommands(String),
    /// Start an agent that accepts commands from the named project, and gives them network access.
    AllowNetwork(String),
    ProvideSecret(String),
    ProvideVolume(String),
    AllowProvider(String, Option<String>),
    /// Let the named project's built-in jobs take their files to any provider.
    AllowAnyProvider(String),
    /// Start an agent or a pool with a longer time limit.
    LengthenAgents,
    /// Let the program save its state when it is interrupted.
    SaveCheckpoints,
    /// Let the hub stop the tasks of people who are above their fair share.
    EnablePreemption,
    /// Run a pool (a source of on-demand machines, such as a Slurm partition) whose machines meet the job's
    /// requirements.
    AdaptPool,
    /// Run the job in a copy of its folder, instead of in place (directly in the user's folder on a shared disk).
    RunInCopy,
    /// Start an agent or a pool of the user's own, which can run that user's jobs in place (directly in their folder on
    /// a shared disk).
    StartOwnAgent,
    /// Trust the named provider with the user's environment variables, so that its agents may run the user's jobs in
    /// place.
    TrustProvider(String),
    /// Approve `key` with `starter`, which has started the user's own agents, so that they run its jobs in place.
    ApproveKey {
        key: KeyId,
        starter: KeyId,
    },
    /// Restart the user's own agents or pool, so that they run jobs in place for the key that the user has now.
    RestartOwnAgent,
}
