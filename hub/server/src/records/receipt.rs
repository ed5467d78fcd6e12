//! Builds the receipt of a finished job, including the digests of its files, and checks a receipt against a replay of
//! the log.

use super::JobSnapshot;
use super::blobs::blob_problem;
use super::tasks::{TaskTable, fingerprints};
use crate::bodies;
use crate::budget::Meter;
use crate::requester::Requester;
use crate::storage::blobs::View;
use forge_api::file::output_name;
use forge_api::job::Job;
use forge_api::receipt::{About, FileSet, Files, JobFacts, JobReceipt, Receipt, hide_private_fields};
use forge_api::tree::FileEntry;
use forge_api::{Code, Problem};
use forge_event::Digest;
use forge_projections::adapter::Blobs;
use forge_projections::explain::Explainer;
use forge_projections::jobs::JobResult;
use forge_projections::{RetiredChange, World};
use forge_tasks::command::TreeEntry;

/// Returns a job's receipt, to be signed.
///
/// # Errors
/// 409 if the job has not finished, or any error in listing its files.
pub async fn of_job(requester: &Requester, snapshot: &JobSnapshot) -> Result<Receipt, Problem> {
    let job = snapshot.get();
    let Some(facts) = bodies::receipt::job_facts(job.id, job.record, job.world) else {
        let detail = format!("job {} is {}, and has a receipt only once it has finished", job.id, job.record.state);
        return Err(Problem::new(Code::NotFinished, detail));
    };
    let (inputs, outputs, additions) = if job.record.has_tasks() {
        let read = |rows: super::tasks::Rows<'_>| {
            Ok((fingerprints::inputs(rows)?, fingerprints::outputs(rows)?, fingerprints::additions(rows)?))
        };
        TaskTable::of(snapshot)?.query(requester, read).await?
    } else {
        let body = job.detailed();
        let inputs = built_in_inputs(&body);
        let result = job.record.result.clone();
        let read = move |view: View<'_>, meter: &Meter| built_in_outputs(&body, result.as_ref(), &meter.watch(&view));
        (Some(inputs), requester.run_with_blobs(job.record.project(), None, read).await?, None)
    };
    let recall = Explainer(job.world).recall(job.id, job.record).map(|(detail, _)| detail);
    // The log's hash at the end of a job is not known if the job ended before the last upgrade. Use the current hash
    // then, which covers the job's events too.
    let head = job.record.ending.as_ref().map_or(job.world.head, |ending| ending.head);
    let about = About::Job(Box::new(JobReceipt { facts, inputs, outputs, additions, recall }));
    Ok(bodies::receipt::receipt(job.world, head, about))
}

/// Returns whether the log confirms what a receipt states. `world` is the state that results from replaying the log up
/// to the event that the receipt names.
pub fn is_confirmed(about: &About, mut world: World) -> bool {
    match about {
        About::Provider(stated) => {
            let Ok(id) = stated.id.parse() else { return false };
            world.agents.provider(id).is_some_and(|provider| bodies::provider(id, &provider.name, &world) == *stated)
        }
        About::Job(stated) => {
            let Ok(id) = stated.facts.id.parse() else { return false };
            // A job may retire in the batch that finishes it.
            for change in world.retired_changes().to_vec() {
                if let RetiredChange::Add(record) = change {
                    world.reinstate((*record).clone());
                }
            }
            match world.jobs.get(id) {
                Some(job) => {
                    bodies::receipt::job_facts(id, job, &world).is_some_and(|facts| agree(&stated.facts, facts))
                }
                // A job that ended before the last upgrade has a later head in its receipt.
                None => world.cluster.versions().previous().is_some_and(|previous| id.0 <= previous.last.0),
            }
        }
    }
}

/// Returns whether the facts that a receipt states about a job equal the `actual` ones from the log. Allows for
/// receipts of cluster format 3, which include the job's folder and lack `machines`.
fn agree(stated: &JobFacts, actual: JobFacts) -> bool {
    let mut stated = stated.clone();
    hide_private_fields(&mut stated.request);
    stated.machines = stated.machines.or_else(|| actual.machines.clone());
    stated == actual
}

/// Lists the input files of a job of a built-in kind for its receipt. Each is listed under its file name or, if it has
/// none, under the name of the spec field that refers to it.
fn built_in_inputs(job: &Job) -> Files {
    let mut files = FileSet::default();
    for input in &job.inputs {
        let entry = FileEntry { digest: Some(input.digest.clone()), ..FileEntry::default() };
        files.add(input.name.as_ref().unwrap_or(&input.field), &entry);
    }
    files.finish()
}

/// Lists the result document of a built-in kind, and the files that it names.
fn built_in_outputs(job: &Job, result: Option<&JobResult>, blobs: &dyn Blobs) -> Result<Files, Problem> {
    let mut files = FileSet::default();
    let Some(result) = result else { return Ok(files.finish()) };
    let mut add = |name: String, digest: Digest| files.add(&name, &TreeEntry::of_blob(name.clone(), digest, 0).into());
    add(format!("{}.json", job.id), result.digest);
    let document = match &result.document {
        Some(inline) => inline.to_vec(),
        None => blobs.whole(&result.digest, result.bytes).map_err(blob_problem)?,
    };
    let unreadable = || Problem::new(Code::Internal, format!("this release cannot read the result of job {}", job.id));
    let report = forge_api::report::of(job, &document).ok_or_else(unreadable)?;
    for output in &report.files {
        add(output_name(&report, output, &job.inputs), output.file.digest);
    }
    Ok(files.finish())
}
