//! Exports the events of an earlier cluster format, which today's rules cannot apply.

use super::{EventPlace, Exported, render};
use crate::cluster::Now;
use crate::jobs::{Funding, Job};
use crate::ledger::{Books, Ledger, Payments, SpendingSums};
use crate::world::{EventMetadata, World, job_of};
use alloc::sync::Arc;
use forge_event::{Event, EventBatch, EventIndex, JobId, RequestOrigin, TransferId};

/// Follows the log without applying it. It keeps only what the exported form of an event needs: the prices, who owns
/// which key and job, and the payments that can still be voided.
#[derive(Debug, Default)]
pub struct Chronicle {
    /// A state with only those parts.
    outline: World,
    payments: Payments,
}

impl Chronicle {
    /// Starts to follow the log after the state `world`, which may have any format.
    pub fn after(world: World) -> Chronicle {
        let ended = world.jobs.iter().filter(|(_, job)| job.ended.is_some()).map(|(id, _)| id);
        Chronicle { payments: Payments::after(&world.ledger, ended.collect()), outline: world }
    }

    /// Takes the next batch, and passes each of its events to `each` in the exported form, which lacks the causes.
    pub fn read(&mut self, batch: &EventBatch, mut each: impl FnMut(Exported)) {
        self.follow(batch, |index, by, event, metadata, outline| {
            each(render(EventPlace::of(index, batch), by, event, Some(metadata), outline));
        });
    }

    /// Takes the next batch, and adds what projects have spent in it to `books`.
    pub fn add_spending(&mut self, batch: &EventBatch, books: &mut Books) {
        self.follow(batch, |index, _, event, metadata, outline| {
            let job = job_of(index, event).and_then(|id| outline.jobs.get(id));
            let owner = job.and_then(|job| outline.tenants.user_of(job.by.key));
            let charged = Ledger::charged_by(&metadata.entries);
            let sums = match event {
                Event::CreditAccrued(_) | Event::CreditVoided(_) | Event::CreditRefunded(_) => {
                    SpendingSums { charged, refunded: 0 }
                }
                Event::CreditReturned(_) => SpendingSums { charged: 0, refunded: -charged },
                _ => return,
            };
            if let Some(project) = metadata.project {
                books.add_spending(project, owner, batch.at, sums);
            }
        });
    }

    fn follow(
        &mut self,
        batch: &EventBatch,
        mut observe: impl FnMut(EventIndex, Option<&RequestOrigin>, &Event, &EventMetadata, &World),
    ) {
        for (position, (index, event)) in batch.events().enumerate() {
            let by = batch.facts.get(position).and_then(|fact| fact.origin.as_ref());
            self.note(Now { index, at: batch.at, elapsed: batch.elapsed, ..self.outline.now() }, by, event);
            let entries = self.payments.entries(index, event, &self.outline.ledger);
            let project = self.outline.project_of(index, event);
            observe(index, by, event, &EventMetadata { entries, project, ..EventMetadata::default() }, &self.outline);
        }
    }

    /// Brings the outline up to date with an event.
    fn note(&mut self, now: Now, by: Option<&RequestOrigin>, event: &Event) {
        let World { jobs, tenants, ledger, .. } = &mut self.outline;
        match event {
            Event::PricesChanged(_) => drop(ledger.apply(event, jobs, now)),
            Event::KeyCreated(_) | Event::InvitationAccepted(_) | Event::UserChanged(_) | Event::UserRemoved(_) => {
                tenants.users_mut().apply(event, by.and_then(|by| by.key), now);
            }
            Event::JobSubmitted(e) => {
                let job =
                    Job { submitted: Arc::new((**e).clone()), by: by.copied().unwrap_or_default(), ..Job::default() };
                jobs.reinstate(JobId::from_event(now.index), job);
            }
            Event::StagePlanned(e) => jobs.sketch(e.job, |job| job.shard_count += e.shards.count()),
            Event::CreditReserved(e) => jobs.sketch(e.job, |job| {
                let transfer = TransferId::from_event(now.index);
                job.funding.get_or_insert(Funding { transfer, amount: e.amount, admitted: now.index });
            }),
            Event::JobRetired(e) => jobs.forget_sketch(e.job),
            _ => {}
        }
    }
}
