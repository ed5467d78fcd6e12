//! `forge audit serve`: browse an exported log through the dashboard and the REST API.

use super::export_file::{self, failure};
use super::{private_host, signal};
use crate::terminal::fail::{CommandResult, Failure, OTHER, VERIFICATION};
use crate::terminal::output::{self, Format};
use anyhow::Context;
use forge_adapters::Registry;
use forge_hub::node::exported;
use forge_projections::replay::{Check, CheckedRange, Options, Report, Verifier};
use serde_json::json;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

/// Serves an export as a read-only hub until interrupted.
///
/// # Errors
/// Fails if the export does not verify or the address is in use.
pub fn run(format: Format, file: &Path, listen: SocketAddr) -> CommandResult {
    // Only decisions are verified here, which is enough to trust the state. `forge audit verify` also checks results
    // and signatures.
    let mut verifier = Verifier::new(&Registry, Options::default(), None);
    export_file::replay(&mut verifier, file)?;
    let report = verifier.finish();
    if let Some(fault) = report.fault {
        let detail = format!("{} failed verification at event {}: {}", file.display(), fault.index, fault.detail);
        return Err(Failure::new(VERIFICATION, "unverified", detail));
    }
    report_other_releases(&report, file)?;
    let bytes = std::fs::read(file).map_err(|error| failure(file, &error))?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().context("starting the async runtime")?;
    runtime.block_on(async {
        let (services, key) = exported::open(bytes.into(), report.world).await.context("reading the export")?;
        let listener = TcpListener::bind(listen).with_context(|| format!("listening on {listen}"))?;
        listener.set_nonblocking(true).context("configuring the listener")?;
        let url = format!("http://{}", listener.local_addr().context("reading the listen address")?);
        let dashboard = private_host::link(&url, &services.login_link(&key));
        let shutdown = signal::shutdown().context("installing signal handlers")?;
        if format.is_json() {
            let line = json!({"ready": true, "url": url, "dashboard": dashboard, "key": key});
            output::json(&line);
        } else {
            output::out(&format!("dashboard  {dashboard}\nREST       {url}\nkey        {key}\n"));
            output::hint(format, "the dashboard link can be used once; press Ctrl-C to stop");
        }
        exported::serve(services, listener, shutdown).await.context("serving")?;
        Ok(0)
    })
}

/// Warns about the events that this build cannot serve or verify, and fails if it can serve none.
fn report_other_releases(report: &Report, file: &Path) -> Result<(), Failure> {
    let is_unreadable = report.ranges.iter().all(|range| range.check == Check::Hashed);
    if is_unreadable && let Some(range) = report.ranges.last() {
        let detail = format!("{} has no events in a format that this release of forge can read", file.display());
        let fix = format!("use `forge audit serve` of release {}", range.release);
        return Err(Failure::new(OTHER, "unsupported_format", detail).with_fix(fix));
    }
    for CheckedRange { first_index, last_index, release, check, .. } in &report.ranges {
        let advice = match check {
            Check::Derived => continue,
            Check::Folded => "are shown as recorded; verify them with `forge audit verify`",
            Check::Hashed => "are listed without past states or finished jobs; for those, use `forge audit serve`",
        };
        output::warn(&format!("events {first_index} to {last_index} {advice} of release {release}"));
    }
    Ok(())
}
