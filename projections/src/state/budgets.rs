//! What projects may spend a day and submit a minute, and how much of that is used.

use super::World;
use crate::cow::CowMap;
use crate::digest::digest_of;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

/// Limits of a project by time. Days are those of UTC.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct Budget {
    pub credits_per_day: Option<Credits>,
    pub submissions_per_minute: Option<u32>,
    /// Day of the last reservation, counted from 1970.
    day: u64,
    /// The first `credit.held` of that day.
    day_began: EventIndex,
    /// Reserved on that day, without what ended jobs did not use.
    held: Credits,
    /// Minute of the last submission, counted from 1970.
    minute: u64,
    submission_count: u32,
}

impl Budget {
    /// Credits spent or reserved on the day of `at`.
    pub fn spent(&self, at: Timestamp) -> Credits {
        if at.0 / DAY_MS == self.day { self.held } else { Credits(0) }
    }

    /// Jobs submitted in the minute of `at`.
    pub fn submitted(&self, at: Timestamp) -> u32 {
        if at.0 / MINUTE_MS == self.minute { self.submission_count } else { 0 }
    }

    fn hold(&mut self, at: Timestamp, index: EventIndex, amount: Credits) {
        if self.day != at.0 / DAY_MS {
            (self.day, self.day_began, self.held) = (at.0 / DAY_MS, index, Credits(0));
        }
        self.held.0 += amount.0;
    }
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Budgets {
    budgets: CowMap<ProjectId, Budget>,
    /// Projects that have a limit a day and a job that waits for credits.
    waiting: CowMap<ProjectId, ()>,
}

impl Budgets {
    pub(crate) fn is_empty(&self) -> bool {
        self.budgets.is_empty()
    }

    /// A project that never had limits has none.
    pub fn get(&self, project: ProjectId) -> Option<&Budget> {
        self.budgets.get(&project)
    }

    /// Changes a project's limits. What is used stays, also without a limit: there may be one again on the same day.
    pub(crate) fn set(&mut self, e: &QuotaSet) {
        let known = self.budgets.get(&e.project).copied();
        let Quota { credits_per_day, submissions_per_minute, .. } = e.quota;
        if known.is_some() || credits_per_day.is_some() || submissions_per_minute.is_some() {
            let limits = Budget { credits_per_day, submissions_per_minute, ..known.unwrap_or_default() };
            self.budgets.insert(e.project, limits);
        }
    }

    pub(crate) fn submitted(&mut self, project: ProjectId, at: Timestamp) {
        let Some(budget) = self.budgets.get_mut(&project) else { return };
        (budget.minute, budget.submission_count) = (at.0 / MINUTE_MS, budget.submitted(at) + 1);
    }

    /// Notes that credits were reserved for a job, by event `index`.
    pub(crate) fn held(&mut self, project: ProjectId, at: Timestamp, index: EventIndex, amount: Credits) {
        if let Some(budget) = self.budgets.get_mut(&project) {
            budget.hold(at, index, amount);
        }
    }

    /// Notes that a job did not use `amount`. It counts on the day of the reservation, `held`, only.
    pub(crate) fn released(&mut self, project: ProjectId, held: EventIndex, amount: Credits) {
        if let Some(budget) = self.budgets.get_mut(&project).filter(|budget| budget.day_began <= held) {
            budget.held.0 = budget.held.0.saturating_sub(amount.0);
        }
    }

    /// When projects have a new day's credits for their jobs; `None` if no job waits for that.
    pub(crate) fn next_day(&self, at: Timestamp) -> Option<Timestamp> {
        (!self.waiting.is_empty()).then_some(Timestamp((at.0 / DAY_MS + 1) * DAY_MS))
    }

    /// Projects whose jobs may have waited for the day that began between two times.
    pub(crate) fn woken(&self, before: Timestamp, now: Timestamp) -> Vec<ProjectId> {
        match before.0 / DAY_MS == now.0 / DAY_MS {
            true => Vec::new(),
            false => self.waiting.iter().map(|(project, ())| *project).collect(),
        }
    }

    pub(crate) fn set_waiting(&mut self, project: ProjectId, waits: bool) {
        let has_limit = self.budgets.get(&project).is_some_and(|budget| budget.credits_per_day.is_some());
        match waits && has_limit {
            true if !self.waiting.contains(&project) => drop(self.waiting.insert(project, ())),
            false if self.waiting.contains(&project) => drop(self.waiting.remove(&project)),
            _ => {}
        }
    }

    pub(crate) fn root(&mut self) -> Digest {
        digest_of(&[self.budgets.root(), self.waiting.root()])
    }
}

impl World {
    /// What a project may still spend today; `None` without a limit.
    pub fn credits_left_today(&self, project: ProjectId) -> Option<Credits> {
        let budget = self.added.budgets.get(project)?;
        Some(Credits(budget.credits_per_day?.0.saturating_sub(budget.spent(self.at).0)))
    }
}
