//! Every payment for a job uses the price table of its submission, and tasks pay for whole milliseconds at that price.
//!
//! The amounts that built-in kinds pay are checked by `charges_within_quote`.

use super::{Invariant, Observation, ensure};
use forge_event::{CreditAccrued, Event, JobId, PricesChanged};
use forge_projections::World;
use forge_projections::ledger::Price;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct JobsKeepTheirPrices {
    current: Option<PricesChanged>,
    /// The version of the table at each job's submission, and the price of its kind.
    jobs: BTreeMap<JobId, (u32, Price)>,
}

impl Invariant for JobsKeepTheirPrices {
    fn name(&self) -> &'static str {
        "jobs_keep_their_prices"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            match event {
                Event::PricesChanged(e) => self.current = Some(e.clone()),
                Event::JobSubmitted(e) => {
                    let terms =
                        self.current.as_ref().and_then(|table| Some((table.version, Price::of(table, &e.kind)?)));
                    self.jobs.extend(terms.map(|terms| (JobId::from_event(index), terms)));
                }
                Event::CreditAccrued(e) => self.check(e, world)?,
                _ => {}
            }
        }
        Ok(())
    }
}

impl JobsKeepTheirPrices {
    fn check(&self, e: &CreditAccrued, world: &World) -> Result<(), String> {
        let (version, price) = self.jobs.get(&e.job).ok_or_else(|| format!("{} has no price", e.job))?;
        ensure(e.prices == *version, || format!("{} pays by table {}, but its own is {version}", e.job, e.prices))?;
        // A job that has ended or has a limit may pay only what is left in its escrow.
        let job = world.jobs.get(e.job).filter(|job| job.ended.is_none());
        let pays_in_full = job.is_some_and(|job| job.has_tasks() && job.submitted.limits.max_credits().is_none());
        let charge = e.rate.of(e.count.into());
        let per_ms = price.of_cpu_ms(1);
        ensure(!pays_in_full || charge.is_multiple_of(per_ms), || {
            format!("{} pays {charge}, which is not a multiple of its price of {per_ms} per millisecond", e.job)
        })
    }
}
