//! The ledger entries of one account, newest first.
//!
//! The state has only balances, so entries come from the log. A statement walks back from a known balance and subtracts
//! each entry to get the balance before it, so the state does not have to be replayed.

use super::Snapshot;
use super::history::{History, IndexKey, PAGE_EVENTS_MAX, Scan, Search, past_problem};
use crate::storage::past::{Completion, Moment, PastError, PastStates};
use forge_api::event::type_matches;
use forge_api::ledger::LedgerEntry;
use forge_api::page::LIMIT_MAX;
use forge_api::{Problem, text};
use forge_event::{Event, EventBatch, EventIndex, JobId, ProjectId, Timestamp, UserId};
use forge_log::ReadError;
use forge_projections::export::{self, EventPlace, Exported};
use forge_projections::ledger::Account;
use forge_projections::{World, job_of};
use std::sync::Arc;

/// The position of a reader that goes backwards through an account's entries, with the balance at that position.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cursor {
    /// The latest event that has yet to be read, or `None` if no entries are left.
    pub upto: Option<EventIndex>,
    /// The balance after that event, in microcredits.
    pub balance: i128,
}

/// Reads the entries of an account, as of one state.
pub struct Entries {
    pub history: History,
    pub past: Arc<PastStates>,
    pub snapshot: Snapshot,
    pub account: Account,
    /// The caller's project. Replays of the log are queued by project, so this determines where a replay waits.
    pub project: Option<ProjectId>,
    pub user: Option<UserId>,
}

impl Entries {
    /// Returns a cursor from which to read backwards through a period that ends at `time`. If that is before the
    /// snapshot's time, the log is replayed to get the balance then.
    ///
    /// # Errors
    /// If the state at that time is unavailable.
    pub async fn cursor_before(&self, time: Timestamp) -> Result<Cursor, Problem> {
        if time > self.snapshot.world().at {
            return Ok(self.cursor_in(self.snapshot.world()));
        }
        let moment = Moment::Time(Timestamp(time.0.saturating_sub(1)));
        match self.past.state_at(self.project, self.user, moment).await {
            Ok(world) => Ok(self.cursor_in(&world)),
            Err(PastError::BeforeStart { .. }) => Ok(Cursor::default()),
            Err(PastError::Unreadable(ReadError::OtherFormat { .. })) => self.walk_back_to(time).await,
            Err(error) => Err(past_problem(error)),
        }
    }

    /// Like [`Entries::cursor_before`], for a time before the last upgrade, of which there is no state. The balance
    /// follows from that at the upgrade and from the entries in between.
    async fn walk_back_to(&self, time: Timestamp) -> Result<Cursor, Problem> {
        let upgrade = Moment::Event(self.snapshot.hub.horizon());
        let mut cursor =
            self.cursor_in(&*self.past.state_at(self.project, self.user, upgrade).await.map_err(past_problem)?);
        while cursor.upto.is_some() {
            let entries = self.read(&mut cursor, None, LIMIT_MAX).await?;
            if let Some(last) = entries.iter().find(|entry| text::time(&entry.at).is_ok_and(|at| at < time)) {
                let balance = text::read_signed_credits(&last.balance).unwrap_or_default();
                return Ok(Cursor { upto: Some(EventIndex(last.index)), balance });
            }
        }
        Ok(cursor)
    }

    fn cursor_in(&self, world: &World) -> Cursor {
        Cursor { upto: Some(EventIndex(world.head.events)), balance: world.ledger.balance(self.account) }
    }

    /// Returns up to `limit` entries, none earlier than `from`, and moves the cursor past them. The list can be empty
    /// even though more entries remain, so check `cursor.upto`.
    ///
    /// # Errors
    /// If history cannot be read.
    pub async fn read(
        &self,
        cursor: &mut Cursor,
        from: Option<Timestamp>,
        limit: usize,
    ) -> Result<Vec<LedgerEntry>, Problem> {
        let Some(upto) = cursor.upto else { return Ok(Vec::new()) };
        let upto = upto.min(self.snapshot.index());
        let mut scan = Scan { after: EventIndex(0), upto, descending: true, limit, events_max: PAGE_EVENTS_MAX };
        let mut search = Search::default().and_types(self.event_types());
        match self.account {
            Account::ProjectAvailable(project) => search = search.and([IndexKey::Project(project)]),
            Account::ProviderPayable(provider) => search = search.and([IndexKey::Provider(provider)]),
            Account::JobEscrow(job) => {
                search = search.and([IndexKey::Job(job)]);
                // A job's ID is the index of its submission.
                scan.after = EventIndex(job.0);
            }
            _ => {}
        }
        let select = |batch: &EventBatch, _: EventIndex| Ok(self.select(batch));
        let (mut events, covered) = self.history.page(search, scan, select).await?;
        cursor.upto = covered.map(|last| EventIndex(last.0 - 1));
        if let Some(from) = from
            && let Some(too_early) = events.iter().position(|event| event.place.at < from)
        {
            events.truncate(too_early);
            cursor.upto = None;
        }
        self.past.complete(self.project, self.user, &mut events, Completion::Data).await.map_err(past_problem)?;

        let mut entries = Vec::new();
        for event in events {
            let amount = self.amount_of(&event);
            if amount == 0 {
                continue;
            }
            entries.push(LedgerEntry {
                index: event.place.index.0,
                at: event.place.at.to_string(),
                r#type: event.name.into(),
                amount: text::signed_credits(amount),
                balance: text::signed_credits(cursor.balance),
                job: event.subject.filter(|subject| subject.parse::<JobId>().is_ok()),
                reference: event.data.reference().map(String::from),
            });
            // A client can put any balance into its page token.
            cursor.balance = cursor.balance.saturating_sub(amount);
        }
        Ok(entries)
    }

    /// Returns the types of the events that can change the account, in the format of `?type=`.
    fn event_types(&self) -> &'static str {
        match self.account {
            Account::ProjectAvailable(_) => {
                "credit.issued,credit.revoked,credit.reserved,credit.released,credit.refunded,credit.voided,\
                 credit.returned,project.deleted"
            }
            Account::ProviderPayable(_) => "credit.posted,payout.confirmed",
            Account::EquityIssued => "credit.issued,credit.revoked,payout.confirmed,project.deleted",
            _ => "credit.*,payout.confirmed",
        }
    }

    /// Returns the events of a batch that change the account, in their exported form. Every `credit.voided` event of
    /// the account's owner is included, because its amounts are filled in only later.
    ///
    /// The result includes payments for spot checks, which are usually hidden from clients, because a job pays for the
    /// verification that it requested. A payment reveals that a check has finished, but not which shard was checked.
    fn select(&self, batch: &EventBatch) -> Vec<Exported> {
        let mut selected = Vec::new();
        for (index, event) in batch.events() {
            let concerns_owner = match self.account {
                Account::ProjectAvailable(project) => self.snapshot.world().project_of(index, event) == Some(project),
                Account::JobEscrow(job) => job_of(index, event) == Some(job),
                _ => true,
            };
            if !concerns_owner || !type_matches(self.event_types(), event.name()) {
                continue;
            }
            // Amounts do not depend on a job's record, so it does not matter whether the job has retired.
            let rendered = export::render(EventPlace::of(index, batch), None, event, None, self.snapshot.world());
            if matches!(event, Event::CreditVoided(_)) || self.amount_of(&rendered) != 0 {
                selected.push(rendered);
            }
        }
        selected
    }

    /// Returns an event's net effect on the account.
    fn amount_of(&self, event: &Exported) -> i128 {
        let account = self.account.to_string();
        let postings = event.data.entries().iter().filter(|posting| posting.account == account);
        postings.filter_map(|posting| text::read_signed_credits(&posting.amount)).sum()
    }
}
