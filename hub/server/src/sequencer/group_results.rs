//! Packs an agent's results into events.

use forge_event::{AgentId, Epoch, LeaseId, ResultReceived, ResultRun, Runs};
use forge_projections::Delivery;

/// Converts an agent's results, which must be sorted by job, attempt and shard, into events. Each agent's results are
/// numbered consecutively, and these get the numbers from `position + 1` on.
///
/// Consecutive results with the same job, attempt and checks share one event.
pub fn group_results(agent: AgentId, epoch: Epoch, position: u64, deliveries: &[Delivery]) -> Vec<ResultReceived> {
    let mut facts: Vec<ResultReceived> = Vec::new();
    for (delivery_position, delivery) in (position + 1..).zip(deliveries) {
        let LeaseId { job, shard, attempt } = delivery.lease;
        let can_extend = |fact: &ResultReceived| {
            let is_ascending = fact.shards.0.last().is_some_and(|run| run.last < shard);
            fact.job == job && fact.attempt == attempt && fact.checks == delivery.checks && is_ascending
        };
        match facts.last_mut() {
            Some(fact) if can_extend(fact) => {
                fact.shards.push(shard);
                match fact.results.last_mut() {
                    Some(run)
                        if (run.digest, run.place, run.question)
                            == (delivery.digest, delivery.place, delivery.question) =>
                    {
                        run.count += 1
                    }
                    _ => fact.results.push(run_of(delivery)),
                }
            }
            _ => facts.push(ResultReceived {
                job,
                agent,
                epoch,
                attempt,
                shards: Runs::one(shard),
                position: delivery_position,
                results: vec![run_of(delivery)],
                checks: delivery.checks,
            }),
        }
    }
    facts
}

fn run_of(delivery: &Delivery) -> ResultRun {
    let Delivery { digest, bytes, place, question, .. } = *delivery;
    ResultRun { count: 1, digest, inline: delivery.inline.clone(), bytes, place, question }
}

#[cfg(test)]
mod tests {
    use forge_event::{Checks, Digest, JobId};

    use super::*;

    fn delivery(job: u64, shard: u32, bytes: &[u8]) -> Delivery {
        Delivery {
            lease: LeaseId { job: JobId(job), shard, attempt: 1 },
            digest: Digest::of(bytes),
            bytes: bytes.len() as u64,
            inline: Some(bytes.to_vec()),
            checks: Checks::default(),
            place: None,
            question: None,
        }
    }

    #[test]
    fn equal_results_of_a_job_share_an_event() {
        let deliveries = [delivery(1, 3, b""), delivery(1, 4, b""), delivery(1, 9, b"x"), delivery(2, 0, b"")];
        let facts = group_results(AgentId(7), 1, 10, &deliveries);
        assert_eq!(facts.len(), 2);
        assert_eq!(facts[0].shards, Runs::ascending([3, 4, 9]));
        assert_eq!(facts[0].results.iter().map(|r| r.count).collect::<Vec<_>>(), [2, 1]);
        assert_eq!((facts[0].position, facts[1].position), (11, 14));
    }
}
