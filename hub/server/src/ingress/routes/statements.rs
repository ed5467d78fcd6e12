//! Statements of one account.

use super::ledger::belongs;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::view::View;
use crate::records::entries::{Cursor, Entries};
use axum::http::StatusCode;
use forge_api::ledger::Statement;
use forge_api::page::LIMIT_MAX;
use forge_api::{Code, Problem, text};
use forge_event::{EventIndex, Permission, Timestamp};
use forge_projections::World;
use forge_projections::ledger::Account;

/// Maximum number of entries in an account statement that is requested without pagination.
const STATEMENT_ENTRIES_MAX: usize = 10_000;

/// Returns an account statement for a period: opening balance, entries and closing balance.
///
/// With `limit`, each page is the statement for a part of the period, starting with the latest part.
/// Without `limit`, a statement of more than 10,000 entries is rejected.
#[utoipa::path(get, path = "/v1/ledger/statements", operation_id = "getStatement", tag = "ledger",
    params(("account" = Option<String>, Query, description = "Default: the project's available credits, or a provider key's payable credits"),
        ("from" = Option<String>, Query, description = "Start of the period, as a date or timestamp. Default: the account's first entry since the log was last pruned"),
        ("to" = Option<String>, Query, description = "End of the period (exclusive). Default: now"),
        ("limit" = Option<u32>, Query), ("page_token" = Option<String>, Query)),
    responses((status = 200, body = Statement)),
    security(("key" = ["read-statements"])))]
pub async fn statement(request: ApiRequest) -> ApiResult {
    let mut paging = PageRequest::parse(&request, &["account", "from", "to"], Direction::Descending)?;
    let from = request.parse_parameter("from", text::day_or_time)?;
    let to = request.parse_parameter("to", text::day_or_time)?.unwrap_or(Timestamp(u64::MAX));
    let view = request.view().await?.fixed();
    let account = match (request.parameter("account"), request.access.provider) {
        (Some(id), _) => visible_account(&request, &view, id)?,
        (None, Some(provider)) => Account::ProviderPayable(provider),
        (None, None) => Account::ProjectAvailable(request.project()?),
    };
    let head = view.index();
    let source = entries_of(&request, &view, account);
    let mut cursor = match paging.after.zip(paging.balance) {
        Some((upto, balance)) => Cursor { upto: Some(EventIndex(upto)), balance },
        None => source.cursor_before(to).await?,
    };
    let closing = cursor.balance;
    let mut entries = source.read(&mut cursor, from, paging.limit).await?;
    // A client that has not asked for pages would take the first one for the whole statement.
    let is_paged = request.parameter("limit").is_some() || paging.after.is_some();
    while !is_paged && cursor.upto.is_some() {
        entries.extend(source.read(&mut cursor, from, LIMIT_MAX).await?);
        if entries.len() > STATEMENT_ENTRIES_MAX {
            let detail = format!("the account has more than {STATEMENT_ENTRIES_MAX} entries in this period");
            let fix = "request pages with `limit`, or a shorter period";
            return Err(Problem::bad_parameter("from", detail).with_fix(fix).into());
        }
    }

    // Checked last, because the log may have been pruned in the meantime.
    check_not_pruned(&request, from.unwrap_or(to).min(to))?;
    entries.reverse();
    paging.balance = Some(cursor.balance);
    let statement = Statement {
        account: account.to_string(),
        opening: text::signed_credits(cursor.balance),
        closing: text::signed_credits(closing),
        entries,
        next_page_token: cursor.upto.map(|upto| paging.token(upto.0)),
        as_of_index: head.0,
    };

    Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &statement), head)))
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
        if account == Account::ProviderHeld(provider) {
            let detail = "a provider cannot read the statement of its held earnings, because the entries would reveal \
                clients' jobs";
            let fix = format!("read the provider's earnings instead, at /v1/providers/{provider}/earnings");
            return Err(Problem::new(Code::Forbidden, detail).with_fix(fix).into());
        }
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

fn entries_of(request: &ApiRequest, view: &View, account: Account) -> Entries {
    Entries {
        history: request.rest.history.clone(),
        past: request.rest.past.clone(),
        snapshot: view.snapshot(),
        account,
        project: request.tenant,
        user: request.user,
    }
}
