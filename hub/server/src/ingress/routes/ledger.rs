//! Account balances.

use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use forge_api::ledger::AccountBalance;
use forge_api::page::{Page, PageParams};
use forge_api::text;
use forge_event::{Permission, ProjectId};
use forge_projections::World;
use forge_projections::ledger::Account;

/// Lists accounts with a non-zero balance.
///
/// A project's `available` account has the credits that it can still spend. Each active job has an account of its own,
/// with the credits that are reserved for it.
#[utoipa::path(get, path = "/v1/ledger/accounts", operation_id = "listAccounts", tag = "ledger",
    params(("all" = Option<bool>, Query, description = "Cover the whole cluster; requires `cluster:admin` or `audit:read`"), PageParams), responses((status = 200, body = Page<AccountBalance>)),
    security(("key" = ["read-ledger"])))]
pub async fn accounts(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(&request, &["all"], Direction::Ascending)?;
    let all = request.parameter_list_of("all", &["true", "false"])?.is_some_and(|all| all == ["true"]);
    if all {
        request.require(Permission::ObserveCluster)?;
    }
    let project = if all { None } else { Some(request.project()?) };
    request
        .respond(|world| {
            let is_listed = |account: &Account| project.is_none_or(|p| belongs(*account, p, world));
            let mut balances: Vec<(Account, i128)> = world.ledger.balances().filter(|(a, _)| is_listed(a)).collect();
            // Always list the project's available credits, even if they are zero.
            if let Some(available) = project.map(Account::ProjectAvailable)
                && let Err(position) = balances.binary_search_by_key(&available, |(account, _)| *account)
            {
                balances.insert(position, (available, 0));
            }
            let keyed = balances.iter().map(|(account, balance)| (page_key(*account), account, balance));
            let page =
                paging.in_order(keyed).filter(|(key, ..)| paging.includes(*key)).map(|(key, account, balance)| {
                    (key, AccountBalance { account: account.to_string(), balance: text::signed_credits(*balance) })
                });
            Ok(paging.page_of(page, world.head.events))
        })
        .await
}

/// Returns a pagination key that stays stable when other accounts appear or disappear.
fn page_key(account: Account) -> u64 {
    let (kind, id) = match account {
        Account::ProjectAvailable(project) => (0, project.0),
        Account::JobEscrow(job) => (1, job.0),
        Account::ProviderHeld(provider) => (2, provider.0),
        Account::ProviderPayable(provider) => (3, provider.0),
        Account::HubFee => (4, 0),
        Account::HubRounding => (5, 0),
        Account::HubVerification => (6, 0),
        Account::EquityIssued => (7, 0),
    };
    // The kind goes in the top byte, so that keys sort by kind and then by id.
    kind << 56 | id
}

/// Whether an account belongs to a project.
pub fn belongs(account: Account, project: ProjectId, world: &World) -> bool {
    match account {
        Account::ProjectAvailable(p) => p == project,
        Account::JobEscrow(job) => world.jobs.get(job).is_some_and(|j| j.project() == project),
        _ => false,
    }
}
