//! Accounts for every attempt in the log of a rehearsal.

use super::workload::Workload;
use anyhow::Result;
use forge_event::archive::Reader;
use forge_event::{AgentId, AttemptNumber, DurationMs, Event, RequeueReason, ShardIndex, Timestamp};
use hdrhistogram::Histogram;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

/// An event has the time at which its batch was opened, which can be up to this much earlier.
const BATCH_TIME_MAX: DurationMs = DurationMs(5_000);

/// The counts of lost and repeated tasks in a rehearsal. `METRICS.md` describes each.
#[derive(Default, Serialize)]
pub struct Audit {
    lost: usize,
    repeated_without_cause: u64,
    stopped: u64,
    requeued: BTreeMap<&'static str, u64>,
    held_peak: u64,
    enrolments: u64,
    sessions: u64,
    departed: usize,
    overhead_ms_p50: u64,
    overhead_ms_p99: u64,
    tasks_per_s: u64,
}

impl Audit {
    /// Reads an exported log. A task may be repeated only if its agent had `departed`, or the scheduler moved it.
    pub fn of(export: &[u8], workload: &Workload, departed: &BTreeMap<AgentId, Timestamp>) -> Result<Audit> {
        let stopped = workload.stopped_count.load(Relaxed);
        let mut audit = Audit { stopped, departed: departed.len(), ..Audit::default() };
        let mut assignments = BTreeMap::<(ShardIndex, AttemptNumber), (AgentId, Timestamp)>::new();
        let mut has_result = vec![false; workload.task_count];
        let mut held_count = 0;
        let mut overheads_ms = Histogram::<u64>::new(3)?;
        let mut accepted_times = Vec::new();
        let mut reader = Reader::new(export)?;
        while let Some(archived) = reader.next() {
            let batch = &archived?.batch;
            for (_, event) in batch.events() {
                match event {
                    Event::AgentEnrolled(_) => audit.enrolments += 1,
                    Event::AgentJoined(_) => audit.sessions += 1,
                    Event::ShardAssigned(e) => {
                        assignments.extend(e.shards.iter().map(|task| ((task, e.attempt), (e.agent, batch.at))));
                        held_count += e.shards.count();
                        audit.held_peak = audit.held_peak.max(held_count);
                    }
                    Event::ResultAccepted(e) => {
                        held_count -= e.shards.count();
                        for task in e.shards.iter() {
                            let had_result = std::mem::replace(&mut has_result[task as usize], true);
                            audit.repeated_without_cause += u64::from(had_result);
                            accepted_times.push(batch.at);
                            let (_, assigned_at) = assignments[&(task, e.attempt)];
                            let ran_ms = workload.duration(task).as_millis() as u64;
                            overheads_ms.record(batch.at.since(assigned_at).0.saturating_sub(ran_ms))?;
                        }
                    }
                    Event::ShardRequeued(e) => {
                        *audit.requeued.entry(e.reason.name()).or_default() += e.shards.count();
                        for task in e.shards.iter() {
                            let had_result = std::mem::take(&mut has_result[task as usize]);
                            held_count -= u64::from(!had_result);
                            let (agent, _) = assignments[&(task, e.attempt)];
                            let had_departed =
                                departed.get(&agent).is_some_and(|at| *at <= batch.at.after(BATCH_TIME_MAX));
                            audit.repeated_without_cause +=
                                u64::from(!had_departed && e.reason != RequeueReason::Moved);
                        }
                    }
                    _ => {}
                }
            }
        }
        audit.lost = has_result.iter().filter(|has_result| !**has_result).count();
        audit.overhead_ms_p50 = overheads_ms.value_at_quantile(0.5);
        audit.overhead_ms_p99 = overheads_ms.value_at_quantile(0.99);
        // The first and the last tenth are left out, because the fleet is then filling up and running dry.
        let steady = &accepted_times[accepted_times.len() / 10..accepted_times.len() * 9 / 10];
        if let [first, .., last] = steady {
            audit.tasks_per_s = steady.len() as u64 * 1000 / last.since(*first).0.max(1);
        }
        Ok(audit)
    }

    pub fn is_clean(&self) -> bool {
        self.lost == 0 && self.repeated_without_cause == 0
    }
}
