//! Builds the assignment for a lease and validates the result that comes back.
//!
//! Other work outside the rules records its start in the log. Sending an assignment does not, because the
//! `shard.assigned` event already serves as that record.

use super::Dispatcher;
use super::attachment::{Attachment, WithAttachment};
use crate::handle::Hub;
use crate::storage::blobs::{Grant, Holder, Operation, Owner};
use forge_event::{AgentId, Checks, Digest, FailureCode, JobId, JobSubmitted, LeaseId, ShardIndex};
use forge_projections::World;
use forge_projections::adapter::{Adapter, Blobs, Fault, NoBlobs};
use forge_projections::jobs::Stage;
use forge_protocol::{Assign, BlobAccess, BlobGrant, TaskTerms};
use forge_tasks::command::verify::CHECK_SLICE;
use forge_tasks::command::{TaskResult, TaskValue, check_stored};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of jobs cached per session. An agent rarely works on more at once.
const JOBS_MAX: usize = 8;
/// Maximum size of a task's result that is checked directly in the session's async task. Larger results are checked
/// elsewhere, because matching their paths against the output patterns takes up to 1,024 steps per byte.
const SESSION_CHECK_BYTES_MAX: usize = 2048;
/// The first task of a job in a session is sent with a list of the job's blobs up to this size, if there are at most
/// `LISTED_BLOBS_MAX`. The agent can then fetch them together, instead of learning of each by reading another.
const LISTED_BYTES_MAX: u64 = 64 << 10;
const LISTED_BLOBS_MAX: usize = 8;
const CHECK_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The parts of a job, and of one of its stages, that are needed to build assignments.
#[derive(Clone)]
struct Job {
    submitted: Arc<JobSubmitted>,
    stage: Stage,
    /// The spec that the stage was planned from.
    spec: Arc<[u8]>,
    spec_digest: Digest,
    adapter: &'static dyn Adapter,
    has_tasks: bool,
    uses_blobs: bool,
}

/// One agent session's cache of the job data that it needs to build assignments and check results.
#[derive(Default)]
pub struct JobCache {
    jobs: BTreeMap<JobId, Job>,
}

impl JobCache {
    /// Builds the assignment for a lease, and returns it with the digest of the spec. Returns `None` if the job is gone
    /// or this node has no adapter for it.
    pub fn assign(&mut self, dispatcher: &Dispatcher, agent: AgentId, lease: LeaseId) -> Option<(Digest, Assign)> {
        let hub = &dispatcher.hub;
        let is_first_of_job = !self.jobs.contains_key(&lease.job);
        let (job, plan, shard) = self.job(hub, lease)?;
        if lease.shard > job.stage.shards.last {
            // The task was added to an open job, and the stage that described it has finished and left the state. Its
            // lease has therefore ended too, and there is nothing to assign.
            return None;
        }

        let mut resources = job.stage.demand_of(lease.shard).resources();
        let read_task_terms = |world: &World| {
            let work = world.scheduler.work(lease.job)?;
            let job = world.jobs.get(lease.job)?;
            let task = lease.shard;
            let stage = job.stage_of(task)?;
            let consent = stage.demand.consent.as_ref().filter(|consent| {
                !(consent.secrets.is_empty() && consent.volumes.is_empty() && consent.in_place.is_none())
            });
            let grant = world.scheduler.leases().find(agent, lease);
            Some(TaskTerms {
                attempt: grant.map_or(lease.attempt, |grant| grant.number),
                submitter: if job.submitted.is_borrowed { None } else { stage.submitter },
                features: stage.demand.features.clone(),
                project_name: consent.map(|consent| consent.project_name.clone()).unwrap_or_default(),
                batch_size: work.batch_of(task).count() as u32,
                time_left: work.time_left(job, task)?,
                checkpoint: work.checkpoint(job, task),
                gpus: grant.map(|grant| grant.gpus).unwrap_or_default(),
            })
        };
        let task = if job.has_tasks { hub.read(read_task_terms) } else { None };

        // A retry may have been given more resources, or may have to run alone.
        let demand = |world: &World| {
            Some(world.scheduler.work(lease.job)?.demand(world.jobs.get(lease.job)?, lease.shard).into_owned())
        };
        if lease.attempt > 1
            && let Some(demand) = hub.read(demand)
        {
            resources = demand.resources();
            // A shard that is suspected of crashing its agents runs alone. A verified task must use the same number of
            // threads in every run, so it keeps its CPU count, and only the hub reserves the other CPUs.
            let is_verified_task = job.has_tasks && job.submitted.asks_for_verification();
            let is_suspect =
                hub.read(|world| world.scheduler.history(lease.job, lease.shard).failed_attempts.is_suspect());
            if is_suspect && !is_verified_task {
                // The agent caps this at its own CPU count, so the shard gets all of its CPUs.
                resources.cpus = u32::MAX;
            }
        }

        let prefetch_timeout =
            |world: &World| world.scheduler.prefetch_timeout(world.jobs.get(lease.job)?, agent, lease);
        let assign = Assign {
            lease,
            project: job.submitted.project,
            kind: job.submitted.kind.clone(),
            adapter_version: job.submitted.adapter_version,
            resources,
            task,
            hand_back_after: if job.has_tasks { hub.read(prefetch_timeout) } else { None },
            payload: job.adapter.payload(&job.spec, &plan, shard),
            blobs: if job.uses_blobs {
                blob_access(dispatcher, job, &plan, shard, agent, lease, is_first_of_job)
            } else {
                None
            },
        };
        Some((job.spec_digest, assign))
    }

    /// Returns the checks that read blobs, if the job uses any. They are slow, so they run outside the session task.
    pub fn blob_checks(&mut self, hub: &Hub, lease: LeaseId, attachment: Option<Attachment>) -> Option<BlobChecks> {
        let (job, plan, shard) = self.job(hub, lease)?;
        if !job.uses_blobs {
            return None;
        }
        Some(BlobChecks { job: job.clone(), id: lease.job, plan: (&*plan).into(), shard, attachment })
    }

    /// Runs the blob checks on a task's result synchronously. Returns `None` if the result is large, or if the checks
    /// have to read a blob or wait for the log.
    pub fn check_task_blobs(
        &mut self,
        hub: &Hub,
        lease: LeaseId,
        result: &[u8],
        attachment: Option<&Attachment>,
    ) -> Option<Checks> {
        let (job, plan, shard) =
            self.job(hub, lease).filter(|(job, ..)| job.has_tasks && result.len() <= SESSION_CHECK_BYTES_MAX)?;
        if attachment.is_none() && job.has_claims_to_check(result) {
            return None;
        }
        let sizes = Sizes(hub, Owner::Job(job.submitted.project, lease.job));
        let bits =
            job.adapter.check_blobs(&job.spec, &plan, shard, result, &WithAttachment(attachment, &sizes)).ok()?;
        Some(Checks { bits })
    }

    /// Runs the adapter's fast checks on a result. If small logs and files arrived with the result as its `attachment`,
    /// also checks that they are what the result describes.
    ///
    /// # Errors
    /// The code with which the attempt fails, if it cannot have a result like this.
    pub fn check(
        &mut self,
        hub: &Hub,
        lease: LeaseId,
        result: &[u8],
        attachment: Option<&Attachment>,
    ) -> Result<Checks, FailureCode> {
        let (job, plan, shard) = self.job(hub, lease).ok_or(FailureCode::NotDispatchable)?;
        if attachment.is_some() && !job.has_tasks {
            return Err(FailureCode::NotATask);
        }
        let bits = job.adapter.check_result(&job.spec, &plan, shard, result);
        if let Some(attachment) = attachment
            && bits == 0
        {
            let result = TaskResult::decode(result).expect("the result has passed its other checks");
            if !attachment.matches(lease.shard, &result, job.submitted.asks_for_verification()) {
                return Ok(Checks { bits: CHECK_SLICE });
            }
        }
        Ok(Checks { bits })
    }

    /// Returns a lease's job, the plan it follows, and the shard's index within that plan.
    fn job(&mut self, hub: &Hub, lease: LeaseId) -> Option<(&Job, Cow<'_, [u8]>, ShardIndex)> {
        let is_cached = self
            .jobs
            .get(&lease.job)
            .is_some_and(|j| (j.stage.shards.first..=j.stage.shards.last).contains(&lease.shard));
        if !is_cached {
            let job = Job::read(hub, lease)?;
            if self.jobs.len() >= JOBS_MAX {
                self.jobs.pop_first();
            }
            self.jobs.insert(lease.job, job);
        }
        let job = self.jobs.get(&lease.job)?;
        // A retry may resume from a checkpoint, using a plan that covers only the rest of the shard.
        if lease.attempt > 1
            && let Some(rest) =
                hub.read(|world| world.remaining_part(lease.job, lease.shard, hub.adapters()).map(|part| part.plan))
        {
            return Some((job, Cow::Owned(rest), 0));
        }
        let stage = &job.stage;
        Some((job, Cow::Borrowed(&stage.plan_body), stage.local(lease.shard)))
    }
}

/// Returns whether the result of a stopped task passes its checks, given the blobs that this node knows of. It has no
/// outputs, so no blob has to be read.
pub fn is_valid_salvage(hub: &Hub, lease: LeaseId, result: &[u8]) -> bool {
    let Some(job) = Job::read(hub, lease).filter(|job| job.has_tasks) else { return false };
    let plan = &job.stage.plan_body;
    let shard = job.stage.local(lease.shard);
    let sizes = Sizes(hub, Owner::Job(job.submitted.project, lease.job));
    job.adapter.check_result(&job.spec, plan, shard, result) == 0
        && matches!(job.adapter.check_blobs(&job.spec, plan, shard, result, &sizes), Ok(0))
}

/// A stand-in for blob storage that knows only the recorded size of each blob, and cannot read any contents.
struct Sizes<'h>(&'h Hub, Owner);

impl Blobs for Sizes<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        let Self(hub, owner) = self;
        match owner.bytes_of(hub, digest) {
            Ok(Some(bytes)) => Ok(bytes),
            _ => NoBlobs.bytes(digest),
        }
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        NoBlobs.read(digest, first, buffer)
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        NoBlobs.put(parts)
    }
}

/// The bit in a result's failed checks that is set if the result refers to a blob that the agent did not upload.
const BLOB_MISSING_BIT: u32 = 1 << 31;

/// Returns the signed URLs for one attempt. `is_first_of_job` says that the job was not yet in the session's cache.
fn blob_access(
    dispatcher: &Dispatcher,
    job: &Job,
    plan: &[u8],
    shard: ShardIndex,
    agent: AgentId,
    lease: LeaseId,
    is_first_of_job: bool,
) -> Option<BlobAccess> {
    let Dispatcher { hub, blobs, rest, .. } = dispatcher;
    let holder = Holder::Agent { agent, lease };
    // A task can read all of its job's blobs with one signed query, so they are listed only in the job's first
    // assignment.
    let shard_blobs =
        if job.has_tasks && !is_first_of_job { Vec::new() } else { job.adapter.shard_blobs(&job.spec, plan, shard) };
    let ca = (rest.as_ref()?.ca_pem)();
    let scheme = if ca.is_some() { "https" } else { "http" };
    let project = job.submitted.project;
    let this_node = hub.node();
    let mut nodes: Vec<_> = hub.read(|world| {
        world.cluster.members().map(|(id, n)| (id, format!("{scheme}://{}", n.addresses.rest))).collect()
    });
    // List this node first.
    nodes.sort_by_key(|(id, _)| *id != this_node);
    let grant = |operation, bytes| Grant { operation, project, bytes, range: None, holder, node: this_node };
    let uploads = job.adapter.shard_uploads(&job.spec, plan, shard);
    let operation = if job.has_tasks { Operation::Task } else { Operation::Keep };
    let write_query = blobs.sign(&grant(operation, uploads.bytes), &Digest::default());

    // An added task has its own spec, and must not learn the blobs of the job's first tasks.
    let is_added = job.stage.added.is_some();
    let lists_inputs = job.has_tasks && is_first_of_job && !is_added && job.submitted.inputs.len() <= LISTED_BLOBS_MAX;
    let inputs = if lists_inputs { &job.submitted.inputs[..] } else { &[] };
    let mut read = Vec::new();
    // A built-in shard gets a signature per blob. Tasks use the same query for reading as for writing.
    for &digest in shard_blobs.iter().chain(inputs) {
        if !job.has_tasks {
            let bytes = hub.read(|world| world.tenants.blobs().get(project, &digest).map_or(0, |blob| blob.bytes));
            read.push(BlobGrant { digest, bytes, query: blobs.sign(&grant(Operation::Get, bytes), &digest) });
        } else if let Ok(Some(bytes)) = Owner::TasksOf(project, lease.job).bytes_of(hub, &digest)
            && bytes <= LISTED_BYTES_MAX
        {
            read.push(BlobGrant { digest, bytes, query: write_query.clone() });
        }
    }
    let read_query = if job.has_tasks {
        Some(write_query.clone())
    } else if job.adapter.reads_any_input(&job.spec, plan) {
        Some(blobs.sign(&grant(Operation::Inputs, 0), &Digest::default()))
    } else {
        None
    };
    Some(BlobAccess { bases: nodes.into_iter().map(|(_, base)| base).collect(), ca, read, read_query, write_query })
}

/// The checks on a result that need to read blobs.
#[derive(Clone)]
pub struct BlobChecks {
    job: Job,
    id: JobId,
    plan: Arc<[u8]>,
    shard: ShardIndex,
    /// The small logs and files that arrived with the result. They have already been [matched](Attachment::matches)
    /// against it.
    attachment: Option<Attachment>,
}

impl BlobChecks {
    /// Returns the blob checks for a checkpoint, which is checked as if it were the result of shard 0 of `plan`.
    /// Returns `None` if the job is gone or uses no blobs.
    pub fn for_checkpoint(hub: &Hub, lease: LeaseId, plan: Vec<u8>) -> Option<BlobChecks> {
        let job = Job::read(hub, lease).filter(|job| job.uses_blobs)?;
        Some(BlobChecks { job, id: lease.job, plan: plan.into(), shard: 0, attachment: None })
    }

    /// Like [`BlobChecks::run`], with two additions. For a task of a verified job, it also checks that the digests in
    /// the result match the uploaded files. After a storage failure, it retries for as long as the lease gives access
    /// to blobs.
    ///
    /// # Errors
    /// As for `BlobChecks::run`.
    pub async fn run_for(
        self,
        dispatcher: Arc<Dispatcher>,
        (agent, lease): (AgentId, LeaseId),
        result: Vec<u8>,
        checks: Checks,
    ) -> Result<(Vec<u8>, Checks), Fault> {
        let may_wait = || dispatcher.hub.read(|world| world.has_blob_access(agent, lease));
        let has_claims = self.attachment.is_none() && self.job.has_claims_to_check(&result);
        loop {
            let mut outcome = self.clone().run(dispatcher.clone(), result.clone(), checks).await;
            if matches!(outcome, Ok((_, Checks { bits: 0 }))) && has_claims {
                let bits = self.check_claims(&dispatcher, agent, lease.shard, &result).await;
                outcome = bits.map(|bits| (result.clone(), Checks { bits }));
            }
            match outcome {
                Err(fault) if fault.code == FailureCode::BlobUnreadable && may_wait() => {
                    tokio::time::sleep(CHECK_RETRY_DELAY).await
                }
                outcome => return outcome,
            }
        }
    }

    /// Hashes the files that a task's result refers to, compares them with the digests in the result, and returns the
    /// bits of the failed checks.
    ///
    /// Only the agent's own uploads count. Otherwise an agent could confirm another agent's result by copying its
    /// digests, without having the files.
    async fn check_claims(
        &self,
        dispatcher: &Arc<Dispatcher>,
        agent: AgentId,
        task: ShardIndex,
        result: &[u8],
    ) -> Result<u32, Fault> {
        let digest = Digest::of(result);
        let result = TaskResult::decode(result).expect("the result has passed its other checks");
        let check = move |blobs: &dyn Blobs| match check_stored(task, &result, blobs) {
            Ok(true) => Ok(0),
            Ok(false) => Ok(CHECK_SLICE),
            Err(fault) if fault.code == FailureCode::BlobMissing => Ok(BLOB_MISSING_BIT),
            Err(fault) => Err(fault),
        };
        let job = (self.job.submitted.project, self.id);
        let owner = Owner::UploadedBy(self.id, agent);
        let bits = super::checks::run(dispatcher, job, owner, digest, check.clone()).await?;
        if bits != BLOB_MISSING_BIT {
            return Ok(bits);
        }
        catch_up(&dispatcher.hub).await?;
        super::checks::run(dispatcher, job, owner, digest, check).await
    }

    /// Runs the checks that read the result's blobs. Returns the result, and `checks` with a bit added for each check
    /// that failed.
    ///
    /// # Errors
    /// If the checks could not run. This says nothing about whether the result is correct.
    pub async fn run(
        self,
        dispatcher: Arc<Dispatcher>,
        result: Vec<u8>,
        checks: Checks,
    ) -> Result<(Vec<u8>, Checks), Fault> {
        let hub = &dispatcher.hub;
        let BlobChecks { job, id, plan, shard, attachment } = self;
        let spec = job.spec.clone();
        let project = job.submitted.project;
        let holds_blobs = || if attachment.is_some() { Ok(true) } else { job.holds_blobs_of(hub, id, &plan, &result) };
        if !holds_blobs()? {
            catch_up(hub).await?;
        }
        if !holds_blobs()? {
            return Ok((result, Checks { bits: checks.bits | BLOB_MISSING_BIT }));
        }
        let adapter = job.adapter;
        let result_copy = result.clone();
        let check = move |blobs: &dyn Blobs| {
            adapter.check_blobs(&spec, &plan, shard, &result_copy, &WithAttachment(attachment.as_ref(), blobs))
        };
        let bits =
            super::checks::run(&dispatcher, (project, id), Owner::Job(project, id), Digest::of(&result), check).await?;
        Ok((result, Checks { bits: checks.bits | bits }))
    }
}

/// Catches up with the log, because a blob that seems missing may have been uploaded through another node.
async fn catch_up(hub: &Hub) -> Result<(), Fault> {
    if hub.barrier().await.is_err() {
        return Err(Fault::new(FailureCode::BlobUnreadable, "this node could not catch up with the log"));
    }
    Ok(())
}

impl Job {
    /// Copies from the state what is needed to assign the shards of the lease's stage.
    fn read(hub: &Hub, lease: LeaseId) -> Option<Job> {
        hub.read(|world| {
            let job = world.jobs.get(lease.job)?;
            let stage = job.stage_or_first(lease.shard)?;
            let adapter = hub.adapters().adapter(&job.submitted.kind, job.submitted.adapter_version)?;
            Some(Job {
                submitted: job.submitted.clone(),
                stage: stage.clone(),
                spec: stage.spec(&job.submitted).into(),
                spec_digest: Digest::of(stage.spec(&job.submitted)),
                adapter,
                has_tasks: job.has_tasks(),
                uses_blobs: job.uses_blobs(stage, adapter),
            })
        })
    }

    /// Returns whether the hub has to verify the digests in a task's result. That is so in a verified job, where
    /// results are compared by digests that the agents themselves have computed.
    fn has_claims_to_check(&self, result: &[u8]) -> bool {
        if !self.has_tasks || !self.submitted.asks_for_verification() {
            return false;
        }
        // An empty log or value refers to no stored bytes, but the result can still state a digest for it.
        TaskResult::decode(result).is_some_and(|result| {
            result.outputs.count() > 0
                || result.stdout.is_some()
                || result.stored_fields.is_some()
                || matches!(result.value, Some(TaskValue::Stored(..)))
        })
    }

    /// Returns whether, as far as this node knows, the job holds all the blobs that a result refers to.
    fn holds_blobs_of(&self, hub: &Hub, id: JobId, plan: &[u8], result: &[u8]) -> Result<bool, Fault> {
        let owner = Owner::Job(self.submitted.project, id);
        let digests = self.adapter.result_blobs(&self.spec, plan, result);
        let held = digests
            .iter()
            .try_fold(true, |holds_all, digest| owner.bytes_of(hub, digest).map(|bytes| holds_all && bytes.is_some()));
        held.map_err(|error| Fault::new(FailureCode::BlobUnreadable, error.to_string()))
    }
}
