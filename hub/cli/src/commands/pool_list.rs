//! `forge pool list`.

use crate::session::Session;
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{Column, column, field, wide, with_symbol};
use forge_api::pool::Pool;

const COLUMNS: &[Column<Pool>] = &[
    wide(field!("ID", id)),
    field!("NAME", name),
    wide(field!("PROVIDER", provider_name)),
    field!("ENGINE", engine),
    wide(field!("RUNNER", runner)),
    with_symbol(field!("STATE", state)),
    field!("RUNNING", running),
    field!("PENDING", pending),
    field!("MAX", max),
    column("DETAIL", |pool| pool.detail().unwrap_or_default()),
];

pub async fn list(session: &Session) -> CommandResult {
    session.print_list("/v1/pools", usize::MAX, COLUMNS).await
}
