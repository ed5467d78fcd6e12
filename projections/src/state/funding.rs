//! What a job costs, and whether its project can pay for it.

use super::World;
use super::accounting::Account;
use super::jobs::{Failure, Job};
use super::projects::Project;
use crate::price::{Price, ShardCosts};
use crate::verification::ordered_checks_percent;
use alloc::collections::BTreeMap;
use forge_event::*;

impl World {
    /// The price of a job's kind, and the version of its price table: the one the job was admitted under, else the current one.
    pub(crate) fn price_of(&self, job: JobId) -> Option<(u32, Price)> {
        let job = self.job(job);
        let prices = match job.hold {
            Some(hold) => self.cluster.price_tables.get(&hold.prices)?,
            None => self.cluster.prices()?,
        };
        let price = match self.batch.rules_version < RulesVersion(3) {
            true => Price::of(prices, &job.submitted.kind),
            false => Price::of_any(prices, &job.submitted.kind),
        };
        price.map(|price| (prices.version, price))
    }

    /// Charge for the checks of the job's last stage that the client ordered. The hub pays for all others.
    ///
    /// `stage_price`: the charge for the results themselves.
    pub(crate) fn checks_price(&self, id: JobId, stage_price: Credits) -> Credits {
        let percent = match self.batch.rules_version < RulesVersion(3) {
            true => 0,
            false => ordered_checks_percent(self.job(id).submitted.verify),
        };
        Credits(stage_price.0 * percent / 100)
    }

    /// Charge for all results of the job's last stage, without checks.
    pub(crate) fn stage_price(&self, id: JobId, price: Price) -> Credits {
        let stages = &self.job(id).stages;
        let stage = stages.last().expect("only a planned job has a cost");
        let known = self.accounting.costs.get(&(id, stages.len() as u16 - 1));
        // A stage that was planned while results had a flat price has no costs on record.
        let usual = || ShardCosts::even(stage.shards.count(), 1, stage.shard_cost_ns);
        Credits(known.map_or_else(|| price.of_stage(&usual()), |costs| price.of_stage(costs)))
    }

    /// Charge for a usual shard of the job's last stage.
    pub(crate) fn usual_charge(&self, id: JobId) -> Rate {
        let (_, price) = self.price_of(id).expect("an admitted job has a price");
        price.of_shard(self.job(id).stages.last().map_or(0, |stage| stage.shard_cost_ns))
    }

    /// Shards of a job, grouped by the charge for each one's result.
    pub(crate) fn by_charge(&self, id: JobId, shards: &Runs) -> BTreeMap<Rate, Runs> {
        let (_, price) = self.price_of(id).expect("an admitted job has a price");
        let job = self.job(id);
        let (stages, number_of) = (&job.stages, |shard| usize::from(job.stage_number_of(shard)));
        let costs_of = |number: usize| self.accounting.costs.get(&(id, number as u16));
        let (Some(first), Some(last)) = (shards.0.first(), shards.0.last()) else { return BTreeMap::new() };
        let number = number_of(first.first);
        if number == number_of(last.last) {
            // Mostly, all shards of a stage cost the same.
            let mut costs = costs_of(number).into_iter().flat_map(ShardCosts::runs).map(|(_, ns)| ns);
            if let (ns, None) = (costs.next().unwrap_or(stages[number].shard_cost_ns), costs.next()) {
                return BTreeMap::from([(price.of_shard(ns), shards.clone())]);
            }
        }
        let mut groups: BTreeMap<Rate, Runs> = BTreeMap::new();
        for shard in shards.iter() {
            let number = number_of(shard);
            let stage = &stages[number];
            let ns = costs_of(number).map_or(stage.shard_cost_ns, |costs| costs.of(stage.local(shard)));
            groups.entry(price.of_shard(ns)).or_default().push(shard);
        }
        groups
    }

    /// The waiting job that the project pays for next: first come, first served, so that small jobs cannot starve a large one.
    pub(crate) fn first_waiting(&self, project: ProjectId) -> Option<JobId> {
        let ((p, _, job), ()) = self.jobs.unpaid.range_from(&(project, false, JobId(0))).next()?;
        (*p == project).then_some(*job)
    }

    /// Credits to hold for the job's last stage.
    ///
    /// # Errors
    /// Why the project cannot hold them now.
    pub(crate) fn cost(&self, id: JobId) -> Result<Credits, Failure> {
        let job = self.job(id);
        let refuse = |detail| Failure { code: Failure::QUOTA.into(), detail };
        let Some((_, price)) = self.price_of(id) else {
            let detail = alloc::format!("no price is set for kind {}", job.submitted.kind);
            return Err(Failure { code: Failure::NO_PRICE.into(), detail });
        };
        let stage_price = self.stage_price(id, price);
        let cost = Credits(stage_price.0 + self.checks_price(id, stage_price).0);
        let held = job.hold.map_or(0, |hold| hold.amount.0);
        let project = self.projects.projects.get(&job.project()).expect("a job's project exists");
        let available = self.accounting.balance(Account::ProjectAvailable(job.project()));
        let available = Credits(u128::try_from(available).unwrap_or(0));
        let whole = Credits(held + cost.0);
        if let Some(max) = job.submitted.limits.max_credits.filter(|max| whole > *max) {
            return Err(refuse(alloc::format!("the plan may cost {whole} credits; limits.max_credits is {max}")));
        }
        self.check_accumulator_budget(job, project)?;
        if cost > available {
            return Err(refuse(alloc::format!(
                "the plan may cost {cost} credits; project {} has {available} available ({} in escrow)",
                job.project(),
                Credits(project.escrow)
            )));
        }
        let left = self.credits_left_today(job.project()).filter(|left| *left < cost);
        if let Some(left) = left {
            let budget = self.added.budgets.get(job.project()).and_then(|budget| budget.credits_per_day);
            let limit = match budget.filter(|most| *most < cost) {
                Some(most) => alloc::format!("{most} a day, so its operator must raise that limit"),
                None => alloc::format!("{left} more today (UTC)"),
            };
            let project = job.project();
            return Err(refuse(alloc::format!(
                "the plan may cost {cost} credits; project {project} may spend {limit}"
            )));
        }
        match project.quota.credits {
            Some(quota) if project.escrow + cost.0 > quota.0 => Err(refuse(alloc::format!(
                "the plan may cost {cost} credits; {} are in escrow and the quota is {quota}",
                Credits(project.escrow)
            ))),
            _ => Ok(cost),
        }
    }

    /// Whether the accumulator of a job's last stage fits into its project's budget.
    ///
    /// A running job may pass the budget as long as the *other* jobs are within it. Otherwise jobs could wait for each other in
    /// a circle. All jobs together take less than two budgets.
    fn check_accumulator_budget(&self, job: &Job, project: &Project) -> Result<(), Failure> {
        let (budget, id) = (project.accumulator_bytes_max(), job.project());
        let (stage, before) = job.stages.split_last().expect("only a planned job has a cost");
        let own: u64 = before.iter().map(|stage| stage.accumulator_bytes).sum();
        let (others, whole) = (project.accumulator_bytes - own, own + stage.accumulator_bytes);
        let fail = |code: &str, detail| Err(Failure { code: code.into(), detail });
        let keeps = |bytes| alloc::format!("the job may keep {bytes} bytes between its results");
        if self.batch.rules_version < RulesVersion(2) {
            let (bytes, taken) = (stage.accumulator_bytes, project.accumulator_bytes);
            let detail = || {
                alloc::format!("{}; open jobs of project {id} may keep {taken}, the budget is {budget}", keeps(bytes))
            };
            return if taken + bytes > budget { fail(Failure::ACCUMULATOR_TOO_LARGE, detail()) } else { Ok(()) };
        }
        if whole > budget {
            return fail(
                Failure::ACCUMULATOR_TOO_LARGE,
                alloc::format!("{}; the budget of project {id} is {budget}", keeps(whole)),
            );
        }
        let fits = if before.is_empty() { others + whole <= budget } else { others <= budget };
        if fits {
            return Ok(());
        }
        let detail = alloc::format!("{}, the project's other jobs {others}; the budget is {budget}", keeps(whole));
        fail(Failure::ACCUMULATOR_BUDGET_TAKEN, detail)
    }
}
