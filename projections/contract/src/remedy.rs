//! What would let a waiting or rejected job run. `forge_api::remedy` puts it in each reader's terms.

use alloc::boxed::Box;
use alloc::string::String;
use forge_event::{AgentId, Credits, JobId, Requirements};
use serde::{Deserialize, Serialize};

/// A step that a client, an operator or the owner of an agent can take.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Remedy {
    /// Find out what this dependency is waiting for.
    Explain(JobId),
    WaitFor(JobId),
    Resume(JobId),
    Rerun(JobId),
    /// Run this recalled job again, and then the jobs that have read its results.
    RerunInput(JobId),
    /// Run this dependency again, and depend on the new job, with this folder.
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
    /// Free some of the project's blob quota.
    DeleteJobs,
    /// Make this change to the job's requirements, so that this many more agents meet them.
    Relax(String, u64),
    /// Connect an agent that passes the named scheduling filter. The other fields are the job kind or the requirements
    /// that the agent must offer.
    AddAgent(String, Option<String>, Box<Requirements>),
    /// Upgrade an agent, so that it knows this adapter version or task option.
    UpgradeAgent(String),
    InviteAgent,
    ReleaseAgent,
    /// Let an outvoted agent have the unchecked work of the named project again.
    ClearAgent(String, Option<AgentId>),
    Undrain(AgentId),
    /// Start an agent that accepts commands from the named project. All remedies for consent identify projects and
    /// providers by name.
    AllowCommands(String),
    /// Start an agent that accepts commands from the named project, and gives them network access.
    AllowNetwork(String),
    ProvideSecret(String),
    ProvideVolume(String),
    AllowProvider(String, Option<String>),
    /// Start an agent or a pool with a longer time limit.
    LengthenAgents,
    /// Let the program save its state when it is interrupted.
    SaveCheckpoints,
    /// Let the hub stop the tasks of people who are above their fair share.
    EnablePreemption,
    /// Run a pool whose machines meet the job's requirements.
    AdaptPool,
    /// Run a job in a copy of its folder, instead of in place.
    RunInCopy,
    /// Start an agent or a pool for one's own jobs in place.
    StartOwnAgent,
    /// Let the named provider's agents have one's environment.
    TrustProvider(String),
}
