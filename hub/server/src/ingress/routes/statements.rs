//! Ledger entries and statements of one account.

use super::ledger::belongs;
use crate::handle::horizon;
use crate::ingress::event_stream::{self, EventFilter};
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::view::View;
use crate::records::history::{Scan, history_problem};
use axum::extract::Path;
use axum::http::{StatusCode, header};
use forge_api::ledger::{LedgerEntry, Statement};
use forge_api::{Code, Problem, page::Page, text};
use forge_event::{EventIndex, JobId, Permission, Timestamp};
use forge_log::ReadError;
use forge_projections::World;
use forge_projections::export::Exported;
use forge_projections::ledger::Account;

/// Number of events read from the log at a time.
const EVENTS_MAX: usize = 1000;
const STATEMENT_ENTRIES_MAX: usize = 10_000;

/// Lists an account's entries, newest first.
#[utoipa::path(get, path = "/v1/ledger/accounts/{id}/entries", operation_id = "listAccountEntries", tag = "ledger",
    params(("id" = String, Path, description = "Account name as returned by `GET /v1/ledger/accounts`, such as `project:p3:available`"),
        ("limit" = Option<u32>, Query), ("page_token" = Option<String>, Query)),
    responses((status = 200, body = Page<LedgerEntry>)), security(("key" = ["read-statements"])))]
pub async fn entries(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let paging = PageRequest::parse(&request, &[], Direction::Descending)?;
    let view = request.view().await?.fixed();
    let account = visible_account(&request, &view, &id)?;
    let head = view.index();
    let mut history =
        History::new(&request, &view, account, paging.after.map_or(head, |last| EventIndex(last.saturating_sub(1))));
    let mut found = Vec::new();
    while found.len() <= paging.limit && history.has_more() {
        found.extend(history.next().await?);
    }
    let found = found.into_iter().map(|change| (change.index.0, change.entry(None)));
    let page = paging.page_of(found, head.0);
    Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &page), head)))
}

/// Returns an account statement for a period: opening balance, entries and closing balance.
#[utoipa::path(get, path = "/v1/ledger/statements", operation_id = "getStatement", tag = "ledger",
    params(("account" = Option<String>, Query, description = "Default: the project's available credits, or a provider key's payable credits"),
        ("from" = Option<String>, Query, description = "Start of the period, as a date or timestamp. Default: the account's first entry since the log was last pruned or upgraded"),
        ("to" = Option<String>, Query, description = "End of the period (exclusive). Default: now"),
        ("format" = Option<String>, Query, description = "`json` or `csv`")),
    responses((status = 200, content((Statement = "application/json"), (String = "text/csv")))),
    security(("key" = ["read-statements"])))]
pub async fn statement(request: ApiRequest) -> ApiResult {
    let from = request.parse_parameter("from", text::day_or_time)?;
    let to = request.parse_parameter("to", text::day_or_time)?.unwrap_or(Timestamp(u64::MAX));
    let format = request.parameter_list_of("format", &["json", "csv"])?;
    let view = request.view().await?.fixed();
    let account = match (request.parameter("account"), request.access.provider) {
        (Some(id), _) => visible_account(&request, &view, id)?,
        (None, Some(provider)) => Account::ProviderPayable(provider),
        (None, None) => Account::ProjectAvailable(request.project()?),
    };
    let read_balance = |world: &World| (EventIndex(world.head.events), world.ledger.balance(account));
    let (head, mut balance) = view.read(read_balance);
    let mut history = History::new(&request, &view, account, head);
    let mut closing = balance;
    let mut entries = Vec::new();
    // Walk back from the current balance, undoing each change. What is left is the period's opening balance.
    'back: while history.has_more() {
        for change in history.next().await? {
            if from.is_some_and(|from| change.at < from) {
                break 'back;
            }
            if change.at < to {
                entries.push(change.entry(Some(balance)));
            }
            balance -= change.amount;
            // A change after the period is not listed, and must not count towards the closing balance.
            if change.at >= to {
                closing = balance;
            }
        }
        if entries.len() > STATEMENT_ENTRIES_MAX {
            let detail = format!("the account has more than {STATEMENT_ENTRIES_MAX} entries in this period");
            return Err(Problem::bad_parameter("from", detail).with_fix("request a shorter period").into());
        }
    }

    // Checked last, because the log may have been pruned in the meantime.
    check_not_upgraded(&request, from.unwrap_or(to).min(to))?;
    check_not_pruned(&request, from.unwrap_or(to).min(to))?;
    entries.reverse();
    let statement = Statement {
        account: account.to_string(),
        opening: text::signed_credits(balance),
        closing: text::signed_credits(closing),
        entries,
        as_of_index: head.0,
    };

    let accepts = request.headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let is_csv = format.map_or(accepts.starts_with("text/csv"), |format| format == ["csv"]);
    let response = if is_csv {
        response::with_type(StatusCode::OK, "text/csv; charset=utf-8", statement.csv())
    } else {
        response::json(StatusCode::OK, &statement)
    };
    let response = match from {
        Some(_) => response,
        None => response::with_upgrade_warning(response, request.hub(), EventIndex(0)),
    };
    Ok(view.mark(response::with_log_index(response, head)))
}

/// Checks that a period that starts at `time` lies after the last upgrade.
///
/// # Errors
/// 410 if events at or after `time` have an earlier cluster format.
fn check_not_upgraded(request: &ApiRequest, time: Timestamp) -> Result<(), Problem> {
    let Some(handover) = horizon::upgrade(request.hub().log().as_ref()) else { return Ok(()) };
    let previous = request.hub().read(|world| world.cluster.versions().previous().cloned());
    let Some(previous) = previous.filter(|previous| time <= previous.at) else { return Ok(()) };
    let problem = history_problem(&ReadError::OtherFormat { last: handover.last(), version: handover.version });
    Err(problem.with_fix(format!("request a period that starts after {}", previous.at)))
}

/// Checks that the log still covers a period that starts at `time`.
///
/// # Errors
/// 410 if events at or after `time` have been pruned.
fn check_not_pruned(request: &ApiRequest, time: Timestamp) -> Result<(), Problem> {
    let pruned = request.hub().read(|world| world.cluster.pruned());
    // Any period is covered if this copy of the log is complete. That can be so even if the state records a pruning,
    // because an exported log can contain events that its cluster has since pruned.
    if time > pruned.at || request.hub().log().pruned() == EventIndex(0) {
        return Ok(());
    }
    let problem = Problem::new(Code::HistoryPruned, format!("the log has been pruned up to {}", pruned.at));
    Err(problem.with("pruned_index", pruned.last.0).with_fix("request a later period, or omit `from`"))
}

/// Parses an account name.
///
/// # Errors
/// 404 if it is malformed or the caller is not allowed to see the account.
fn visible_account(request: &ApiRequest, view: &View, id: &str) -> Result<Account, ApiError> {
    let missing = || Problem::not_found(format!("account {id}"));
    let account: Account = id.parse().map_err(|_| missing())?;
    if let Some(provider) = request.access.provider {
        // A provider sees only its payable account. The entries of its `held` account would reveal jobs and spot
        // checks.
        return if account == Account::ProviderPayable(provider) { Ok(account) } else { Err(missing().into()) };
    }
    let sees_all = request.may(Permission::ObserveCluster);
    let project = request.requested_project()?.or(request.key_project);
    let job_project = match account {
        Account::JobEscrow(id) => view.read_with(&[id], |world| world.jobs.get(id).map(|job| job.project()))?,
        _ => None,
    };
    let is_visible = |world: &World| {
        sees_all || project.is_some_and(|project| job_project == Some(project) || belongs(account, project, world))
    };
    Ok(view.find(|world| if is_visible(world) { Ok(account) } else { Err(missing()) })?)
}

/// The effect of one event on an account.
struct Change {
    index: EventIndex,
    at: Timestamp,
    event: &'static str,
    amount: i128,
    job: Option<String>,
    reference: Option<String>,
}

impl Change {
    /// Returns an event's net effect on an account, or `None` if it has none.
    fn of(event: &Exported, account: &str) -> Option<Change> {
        let entries = event.data.entries().iter().filter(|entry| entry.account == account);
        let amount = entries.filter_map(|entry| text::read_signed_credits(&entry.amount)).sum();
        if amount == 0 {
            return None;
        }
        let job = event.subject.clone().filter(|subject| subject.parse::<JobId>().is_ok());
        let reference = event.data.reference().map(String::from);
        Some(Change { index: event.place.index, at: event.place.at, event: event.name, amount, job, reference })
    }

    fn entry(&self, balance: Option<i128>) -> LedgerEntry {
        LedgerEntry {
            index: self.index.0,
            at: self.at.to_string(),
            r#type: self.event.into(),
            amount: text::signed_credits(self.amount),
            balance: balance.map(text::signed_credits),
            job: self.job.clone(),
            reference: self.reference.clone(),
        }
    }
}

/// Reads an account's changes from the log, newest first.
struct History<'r> {
    request: &'r ApiRequest,
    view: &'r View,
    account: String,
    filter: EventFilter,
    /// The next event to read; `None` at the end.
    upto: Option<EventIndex>,
}

impl<'r> History<'r> {
    /// Starts at event `upto`, with a filter for the event types that can change the account.
    fn new(request: &'r ApiRequest, view: &'r View, account: Account, upto: EventIndex) -> History<'r> {
        let mut job = None;
        let mut project = None;
        let types = match account {
            Account::ProjectAvailable(id) => {
                project = Some(id);
                "credit.issued,credit.revoked,credit.reserved,credit.released,credit.refunded,credit.voided,\
                 project.deleted"
            }
            Account::JobEscrow(id) => {
                job = Some(id);
                "credit.*"
            }
            Account::ProviderPayable(_) => "credit.posted,payout.confirmed",
            Account::EquityIssued => "credit.issued,credit.revoked,payout.confirmed,project.deleted",
            _ => "credit.*,payout.confirmed",
        };
        // Include the payments for spot checks, although spot checks are usually hidden, because the job pays for the
        // verification that it requested. A payment reveals that a check has finished, but not of which shard.
        let filter = EventFilter {
            job,
            types: Some(types.into()),
            project,
            provider: None,
            subject: None,
            sees_spot_checks: true,
            user: request.user,
        };
        History { request, view, account: account.to_string(), filter, upto: Some(upto) }
    }

    fn has_more(&self) -> bool {
        self.upto.is_some()
    }

    /// Returns the next changes, newest first. The result can be empty even if more follow.
    async fn next(&mut self) -> Result<Vec<Change>, ApiError> {
        let Some(upto) = self.upto else { return Ok(Vec::new()) };
        let rest = &self.request.rest;
        let scan = Scan { after: EventIndex(0), upto, descending: true, limit: EVENTS_MAX, events_max: u64::MAX };
        let (events, last) = event_stream::page(rest, self.view, &self.filter, scan).await?;
        self.upto = last.map(|last| EventIndex(last.0 - 1));
        Ok(events.iter().filter_map(|event| Change::of(event, &self.account)).collect())
    }
}
