//! A provider's earnings and a project's spending, as daily totals.

use crate::bodies::books;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{ApiError, ApiResult};
use axum::extract::Path;
use forge_api::books::{DailyEarnings, HeldEarnings, Spending};
use forge_api::page::{Page, PageParams};
use forge_api::{Code, Problem, text};
use forge_event::{AgentId, EventIndex, ProviderId, Timestamp, UserId};
use forge_projections::World;
use forge_projections::ledger::{Books, Day, EarningsSums, SpendingSums};
use std::collections::BTreeMap;
use std::ops::Range;

/// The number of bits that an agent's ID takes in a 64-bit pagination key. The remaining bits hold the day of a row, or
/// the row's position among the rows of that agent.
const AGENT_BITS: u32 = 44;

/// Lists a provider's earnings by day and agent, newest first.
///
/// The rows say nothing about clients or their jobs. Only a provider's newest 5,000 rows name their agents, and older
/// rows are summed by day. Earnings from before cluster format 4 are summed under the day on which the cluster
/// was upgraded to it.
#[utoipa::path(get, path = "/v1/providers/{id}/earnings", operation_id = "listEarnings", tag = "providers",
    params(("id" = String, Path),
        ("by" = Option<String>, Query, description = "`agent` (the default) for a row per day and agent, or `day` to sum the agents"),
        ("from" = Option<String>, Query, description = "The first day, in UTC"),
        ("to" = Option<String>, Query, description = "The first day to leave out, in UTC"), PageParams),
    responses((status = 200, body = Page<DailyEarnings>)), security(("key" = ["inspect-agents"])))]
pub async fn earnings(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let paging = PageRequest::parse(&request, &["by", "from", "to"], Direction::Descending)?;
    let provider = request.access.provider(&id)?;
    let is_by_agent = grouping(&request, &["agent", "day"])? == "agent";
    let period = period(&request)?;
    request
        .respond(|world| {
            require_provider(world, provider)?;
            let mut rows: BTreeMap<(Day, Option<AgentId>), EarningsSums> = BTreeMap::new();
            for (day, agent, sums) in books::earnings_rows(world, provider).filter(|(day, ..)| period.contains(day)) {
                *rows.entry((day, if is_by_agent { agent } else { None })).or_default() += sums;
            }
            let key = |(day, agent): &(Day, Option<AgentId>)| day.0 << AGENT_BITS | agent.map_or(0, |id| id.0);
            let page = paging.in_order(rows.iter()).filter(|(row, _)| paging.includes(key(row)));
            let page = page.map(|(row, sums)| (key(row), books::daily_earnings(world, row.0, row.1, sums)));
            Ok(paging.page_of(page, world.head.events))
        })
        .await
}

/// Lists a provider's earnings that cannot be paid out yet, by agent and with the time at which they become payable.
///
/// The hub holds an agent's earnings back for a number of days that the operator sets. They then become payable, unless
/// the agent is quarantined or under review at that time.
#[utoipa::path(get, path = "/v1/providers/{id}/held", operation_id = "listHeldEarnings", tag = "providers",
    params(("id" = String, Path), PageParams),
    responses((status = 200, body = Page<HeldEarnings>)), security(("key" = ["inspect-agents"])))]
pub async fn held(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let paging = PageRequest::parse(&request, &[], Direction::Ascending)?;
    let provider = request.access.provider(&id)?;
    request
        .respond(|world| {
            require_provider(world, provider)?;
            let first_key = |agent: AgentId| agent.0 << (u64::BITS - AGENT_BITS);
            // Skip the agents of earlier pages without describing their earnings.
            let is_reached = |agent: AgentId| {
                paging.includes(first_key(agent)) || paging.includes(first_key(AgentId(agent.0 + 1)) - 1)
            };
            let agents = world.agents.iter().filter(|(id, agent)| agent.provider == provider && is_reached(*id));
            let of_agents =
                agents.flat_map(|(id, _)| Vec::from_iter((first_key(id)..).zip(books::held_earnings(world, id))));
            let unsigned = books::unsigned_earnings(world, provider).map(|row| (0, row));
            let page = paging.in_order(unsigned.into_iter().chain(of_agents)).filter(|(key, _)| paging.includes(*key));
            Ok(paging.page_of(page, world.head.events))
        })
        .await
}

/// Lists a project's spending by day or by user, newest first.
///
/// The totals include jobs that have been deleted. To see the spending of
/// each job, list the jobs: their `credits.spent` add up to the `charged` of these rows.
#[utoipa::path(get, path = "/v1/ledger/spending", operation_id = "listSpending", tag = "ledger",
    params(("by" = Option<String>, Query, description = "`day` (the default) or `user`"),
        ("from" = Option<String>, Query, description = "The first day, in UTC"),
        ("to" = Option<String>, Query, description = "The first day to leave out, in UTC"), PageParams),
    responses((status = 200, body = Page<Spending>)), security(("key" = ["read-ledger"])))]
pub async fn spending(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(&request, &["by", "from", "to"], Direction::Descending)?;
    let project = request.project()?;
    let is_by_day = grouping(&request, &["day", "user"])? == "day";
    let period = period(&request)?;
    let view = request.view().await?;
    let before_books = view.read(|world| world.cluster.versions().before_books().cloned());
    let before_books = before_books.filter(|upgrade| period.start <= Day::of(upgrade.at));
    let early = match &before_books {
        Some(upgrade) => {
            check_early_spending_is_kept(&request, period.start, upgrade.at)?;
            request.rest.history.early_spending(upgrade.last).await?
        }
        None => Books::default(),
    };
    view.respond(|world| {
        let mut rows: BTreeMap<(Option<Day>, Option<UserId>), SpendingSums> = BTreeMap::new();
        let all = early.spending(project).chain(world.ledger.books().spending(project));
        for (day, user, sums) in all.filter(|(day, ..)| period.contains(day)) {
            *rows.entry(if is_by_day { (Some(day), None) } else { (None, user) }).or_default() += sums;
        }
        let key =
            |(day, user): &(Option<Day>, Option<UserId>)| day.map(|day| day.0).or(user.map(|id| id.0)).unwrap_or(0);
        let page = paging.in_order(rows.iter()).filter(|(row, _)| paging.includes(key(row)));
        let page = page.map(|(row, sums)| (key(row), books::spending(world, row.0, row.1, sums)));
        Ok(paging.page_of(page, world.head.events))
    })
}

/// Checks that the spending from the day `from` onwards can be added up, in a cluster that has kept daily totals only
/// since the time `upgraded_at`. Earlier totals come from the log, so they would be too low once it has been pruned.
///
/// # Errors
/// 410, with the first day whose total is complete.
fn check_early_spending_is_kept(request: &ApiRequest, from: Day, upgraded_at: Timestamp) -> Result<(), Problem> {
    let pruned = request.hub().log().pruned();
    let recorded = request.hub().read(|world| world.cluster.pruned());
    // An export can start later than its cluster's log does, and the state then has no time for that start.
    let lost_until = if recorded.last >= pruned { recorded.at.min(upgraded_at) } else { upgraded_at };
    let first_day = Day(Day::of(lost_until).0 + 1);
    if pruned == EventIndex(0) || from >= first_day {
        return Ok(());
    }
    let first_day = books::date(first_day);
    let detail = format!("the spending before {first_day} cannot be added up, because its events have been pruned");
    Err(Problem::new(Code::HistoryPruned, detail)
        .with_fix(format!("request the spending from {first_day} onwards, or list it by job"))
        .with("pruned_index", pruned.0)
        .with("first_day", first_day))
}

fn require_provider(world: &World, id: ProviderId) -> Result<(), Problem> {
    world.agents.provider(id).map(drop).ok_or_else(|| Problem::not_found(format!("provider {id}")))
}

/// Reads the parameter `by`, whose default is the first of the `choices`.
fn grouping(request: &ApiRequest, choices: &[&'static str]) -> Result<&'static str, ApiError> {
    let chosen = request.parse_parameter("by", |text| {
        let found = choices.iter().copied().find(|choice| *choice == text);
        found.ok_or_else(|| format!("expected `{}`", choices.join("` or `")))
    })?;
    Ok(chosen.unwrap_or(choices[0]))
}

/// Reads the parameters `from` and `to`. The totals are daily, so a time within a day is refused.
fn period(request: &ApiRequest) -> Result<Range<Day>, ApiError> {
    let day = |text: &str| match text::day_or_time(text) {
        Ok(time) if Day::of(time).start() == time => Ok(Day::of(time)),
        _ => Err("expected a date such as 2026-11-23"),
    };
    let from = request.parse_parameter("from", day)?.unwrap_or_default();
    let to = request.parse_parameter("to", day)?.unwrap_or(Day(u64::MAX));
    Ok(from..to)
}
