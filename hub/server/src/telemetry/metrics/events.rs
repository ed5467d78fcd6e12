//! Cluster-wide counters, derived from the events that this node applies.

use super::{COARSE, buckets};
use crate::handle::committed::Voided;
use forge_event::{Class, Credits, Event, JobId, Purpose, RequeueReason, Timestamp};
use forge_log::CommittedBatch;
use forge_projections::World;
use forge_projections::jobs::JobState;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::sync::atomic::AtomicU64;

type Label = (&'static str, String);
type Amount = Counter<f64, AtomicU64>;

const CHECKS: [&str; 4] = ["confirmed", "disputed", "wrong", "abandoned"];
const FLOWS: [&str; 11] = [
    "issued",
    "revoked",
    "reserved",
    "released",
    "charged",
    "refunded",
    "earned",
    "voided",
    "shared",
    "forfeited",
    "paid",
];

/// The counters and histograms that committed events update.
#[derive(Debug)]
pub struct EventCounters {
    jobs: Family<[Label; 2], Counter>,
    job_durations: Family<[Label; 1], Histogram, fn() -> Histogram>,
    shards: Family<[Label; 1], Counter>,
    requeued: Family<[Label; 1], Counter>,
    checks: Family<[Label; 1], Counter>,
    credits: Family<[Label; 1], Amount>,
}

impl Default for EventCounters {
    /// Initialises every known label to zero, because Prometheus does not detect an increase from absent to 1.
    fn default() -> EventCounters {
        let counters = EventCounters {
            jobs: Family::default(),
            job_durations: Family::new_with_constructor(|| Histogram::new(buckets(&COARSE, -1, 6))),
            shards: Family::default(),
            requeued: Family::default(),
            checks: Family::default(),
            credits: Family::default(),
        };
        for kind in forge_projections::Adapters::kinds(&forge_adapters::Registry) {
            for state in JobState::ALL.into_iter().filter(|state| state.is_final()) {
                counters.job(kind, state);
            }
            drop(counters.job_durations.get_or_create(&[("kind", kind.into())]));
            drop(counters.shards.get_or_create(&[("kind", kind.into())]));
        }
        for reason in RequeueReason::ALL {
            drop(counters.requeued.get_or_create(&[("reason", reason.name().into())]));
        }
        CHECKS.iter().for_each(|outcome| counters.count_checks(outcome, 0));
        FLOWS.iter().for_each(|flow| counters.count_credits(flow, Credits(0)));
        counters
    }
}

impl EventCounters {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("jobs_finished", "Number of finished jobs", self.jobs.clone());
        registry.register("job_duration_seconds", "Time from job submission to completion", self.job_durations.clone());
        registry.register(
            "shards_computed",
            "Number of accepted shard results, excluding spot checks",
            self.shards.clone(),
        );
        let help = "Number of shards requeued because an attempt produced no usable result";
        registry.register("shards_requeued", help, self.requeued.clone());
        let help = "Number of spot checks, by outcome. `wrong`: the agent was proven wrong; \
            `disputed`: awaiting a tie-breaker; `abandoned`: no eligible agent";
        registry.register("spot_checks", help, self.checks.clone());
        let help = "Credit flows: `issued` to projects and `revoked` from them, `reserved` for jobs and `released` \
            afterwards, `charged` for results, \
            `earned` by providers, `forfeited` by dishonest agents, and `paid` out. Unsigned results are recomputed, so \
            subtract `refunded` from `charged` and `voided` from `earned`. Also subtract `shared`, which agents passed on to \
            those that recomputed their results";
        registry.register("credits", help, self.credits.clone());
    }

    fn job(&self, kind: &str, state: JobState) -> Counter {
        self.jobs.get_or_create(&[("kind", kind.into()), ("state", state.name().into())]).clone()
    }

    fn count_checks(&self, outcome: &str, count: u64) {
        self.checks.get_or_create(&[("outcome", outcome.into())]).inc_by(count);
    }

    fn count_credits(&self, flow: &str, amount: Credits) {
        self.credits.get_or_create(&[("flow", flow.into())]).inc_by(amount.0 as f64 / 1e6);
    }

    /// Counts the events in a batch. `world` must include that batch.
    pub fn count(&self, batch: &CommittedBatch, world: &World) {
        for (_, event) in batch.batch.events() {
            self.count_event(batch.batch.at, event, world);
        }
    }

    /// Counts the credits that were refunded to projects, or taken back from providers, because agents did not sign
    /// their results in time.
    pub fn count_voided(&self, voided: Voided) {
        self.count_credits("refunded", voided.refunded);
        self.count_credits("voided", voided.unearned);
    }

    fn count_event(&self, now: Timestamp, event: &Event, world: &World) {
        match event {
            Event::ResultAccepted(e) if e.class != Class::Recomputed => {
                if let Some(job) = world.jobs.get(e.job) {
                    self.shards.get_or_create(&[("kind", job.submitted.kind.clone())]).inc_by(e.shards.count());
                }
            }
            Event::ShardRequeued(e) => {
                self.requeued.get_or_create(&[("reason", e.reason.name().into())]).inc_by(e.shards.count());
            }
            Event::JobSucceeded(e) => self.job_finished(e.job, JobState::Succeeded, now, world),
            Event::JobFailed(e) => self.job_finished(e.job, JobState::Failed, now, world),
            Event::JobCancelled(e) => self.job_finished(e.job, JobState::Cancelled, now, world),
            Event::ShardVerified(e) => self.count_checks("confirmed", e.shards.count()),
            Event::AgentProvenWrong(_) => self.count_checks("wrong", 1),
            Event::AgentQuarantined(e) if e.reason.is_dispute() => self.count_checks("disputed", 1),
            Event::SpotCheckAbandoned(e) => self.count_checks("abandoned", e.shards.count()),
            Event::CreditIssued(e) => self.count_credits("issued", e.amount),
            Event::CreditRevoked(e) => self.count_credits("revoked", e.amount),
            Event::CreditReserved(e) => self.count_credits("reserved", e.amount),
            Event::CreditReleased(e) => self.count_credits("released", e.amount),
            Event::CreditAccrued(e) => {
                if let Some((charge, payout)) = world.ledger.charge_of(e) {
                    self.count_credits("earned", payout);
                    if e.purpose == Purpose::Result {
                        self.count_credits("charged", charge);
                    }
                }
            }
            Event::CreditRefunded(e) => self.count_credits("refunded", e.amount),
            Event::CreditShared(e) => self.count_credits("shared", e.amount),
            Event::CreditReturned(e) => self.count_credits("refunded", Credits(e.amount.0 + e.hub_share.0)),
            Event::CreditForfeited(e) => self.count_credits("forfeited", e.amount),
            Event::PayoutConfirmed(e) => self.count_credits("paid", e.amount),
            _ => {}
        }
    }

    fn job_finished(&self, id: JobId, state: JobState, now: Timestamp, world: &World) {
        if let Some(job) = world.jobs.get(id) {
            let kind = &job.submitted.kind;
            self.job(kind, state).inc();
            let seconds = now.since(job.created_at).0 as f64 / 1000.0;
            self.job_durations.get_or_create(&[("kind", kind.clone())]).observe(seconds);
        }
    }
}
