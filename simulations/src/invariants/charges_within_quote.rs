//! After every event, a job has paid no more than it was quoted.
//!
//! The quote is computed from the plans, the prices at submission and the verification that the client asked for, without
//! regard to what the hub reserved. A stage that replaces a discarded one counts only if it makes the job more expensive.

use super::{Invariant, Observation, ensure};
use crate::payments::Payments;
use forge_adapters::Registry;
use forge_event::{Event, EventIndex, JobId, JobSubmitted, StagePlanned, StagesCompared, Verify};
use forge_projections::adapter::{Adapters, Plan, Reliance};
use forge_projections::ledger::Price;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct ChargesWithinQuote {
    payments: Payments,
    quotes: BTreeMap<JobId, Quote>,
}

struct Quote {
    submitted: JobSubmitted,
    price: Price,
    /// The price of each stage that has not been discarded, in micro-credits.
    stages: BTreeMap<u16, u128>,
    /// The highest sum that the prices in `stages` have ever had.
    total: u128,
}

impl Quote {
    fn add_stage(&mut self, e: &StagePlanned) {
        let JobSubmitted { kind, adapter_version, spec, verify, .. } = &self.submitted;
        let adapter = Registry.adapter(kind, *adapter_version).expect("clients submit built-in kinds");
        let plan = Plan { shard_count: e.shards.count(), body: e.plan_body.clone(), last: e.last };
        // The price of each verification mode, in percent of the base price. The figures come from the manual's job
        // reference, so that this check is independent of the hub's code.
        let percent = match *verify {
            None | Some(Verify::None | Verify::Standard) => 100,
            Some(Verify::Critical) => 200,
            Some(Verify::Redundant { percent }) => 100 + u128::from(percent),
            Some(Verify::Quorum { agree }) => 100 * u128::from(agree),
        };
        // The quote includes the confirmation of decisive results.
        let is_decisive = Reliance::of(adapter, spec, &plan).needs_confirmation();
        let percent = if is_decisive && *verify != Some(Verify::None) { percent.max(200) } else { percent };
        self.stages.insert(e.stage, self.price.of_stage(&adapter.shard_costs(spec, &plan)) * percent / 100);
        self.total = self.total.max(self.stages.values().sum());
    }
}

impl Invariant for ChargesWithinQuote {
    fn name(&self) -> &'static str {
        "charges_within_quote"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        batch.batch.events().map(|(index, event)| self.event(index, event)).fold(Ok(()), Result::and)
    }
}

impl ChargesWithinQuote {
    fn event(&mut self, index: EventIndex, event: &Event) -> Result<(), String> {
        self.payments.apply(index, event);
        if let Event::JobSubmitted(e) = event
            && !forge_tasks::has_tasks(&e.kind)
        {
            let price = self.payments.tables.last().and_then(|table| Price::of(table, &e.kind));
            let price = price.ok_or_else(|| format!("kind `{}` has no price", e.kind))?;
            let quote = Quote { submitted: (**e).clone(), price, stages: BTreeMap::new(), total: 0 };
            self.quotes.insert(JobId::from_event(index), quote);
        }
        let Some((job, quote)) = event.job().and_then(|job| Some((job, self.quotes.get_mut(&job)?))) else {
            return Ok(());
        };
        match event {
            Event::StagePlanned(e) => quote.add_stage(e),
            Event::StagesCompared(StagesCompared { changed: Some(changed), .. }) => {
                quote.stages.retain(|stage, _| stage <= changed);
            }
            _ => {}
        }
        let paid = self.payments.paid_by_job.get(&job).copied().unwrap_or(0);
        let total = quote.total;
        ensure(paid <= total as i128, || format!("after event {index}, {job} has paid {paid}, but was quoted {total}"))
    }
}
