//! A row refers only to a pack that has been recorded for its job, and finds there what its task has printed. The pack is
//! kept for as long as the job.

use super::{Invariant, Observation, ensure};
use crate::agents::program::stdout_of;
use forge_event::{Digest, Event, JobId, ShardIndex};
use forge_projections::{RetiredChange, RowOutcome, TaskRow};
use forge_tasks::command::{Slice, TaskResult};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct RowsHaveTheirLogs {
    recorded: BTreeSet<(JobId, Digest)>,
    /// The jobs that have packs, and have not been deleted.
    jobs: BTreeSet<JobId>,
    /// The stdout of each row, by its pack.
    logs: BTreeMap<Digest, Vec<(JobId, ShardIndex, Slice)>>,
}

impl RowsHaveTheirLogs {
    fn add(&mut self, row: &TaskRow) -> Result<(), String> {
        let RowOutcome::Result(result) = &row.outcome else { return Ok(()) };
        let Some(log) = TaskResult::decode(result).and_then(|result| result.stdout) else { return Ok(()) };
        self.logs.entry(log.kept.digest).or_default().push((row.job, row.task, log.kept));
        ensure(self.recorded.contains(&(row.job, log.kept.digest)), || {
            format!("the log of {}.{} is in {}, which is no pack of its job", row.job, row.task, log.kept.digest)
        })
    }
}

impl Invariant for RowsHaveTheirLogs {
    fn name(&self) -> &'static str {
        "rows_have_their_logs"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Committed { batch, world, .. } => {
                for (_, event) in batch.batch.events() {
                    match event {
                        Event::BlobRecorded(e) if e.is_pack => {
                            self.recorded.extend(e.job.map(|job| (job, e.digest)));
                            self.jobs.extend(e.job);
                        }
                        Event::JobDeleted(e) => drop(self.jobs.remove(&e.job)),
                        _ => {}
                    }
                }
                for change in world.retired_changes() {
                    if let RetiredChange::AddRows(rows) = change {
                        rows.iter().try_for_each(|row| self.add(row))?;
                    }
                }
                let lost = self.jobs.iter().find(|job| world.tenants.blobs().of_tasks().project(**job).is_none());
                lost.map_or(Ok(()), |job| Err(format!("{job} has lost its packs")))
            }
            Observation::PackRead { digest, contents } => {
                self.logs.get(digest).into_iter().flatten().try_for_each(|(job, task, slice)| {
                    let found = contents.get(slice.offset as usize..(slice.offset + slice.bytes) as usize);
                    ensure(found == Some(&stdout_of(*task)), || format!("the log of {job}.{task} is {found:?}"))
                })
            }
            _ => Ok(()),
        }
    }
}
