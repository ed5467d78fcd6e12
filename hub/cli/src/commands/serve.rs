//! `forge log serve`: an exported log in the dashboard.

use super::{CommandResult, offline};
use crate::fail::{Failure, VERIFICATION};
use crate::local::{ready, signal};
use crate::output::{self, Format};
use anyhow::Context;
use forge_adapters::Registry;
use forge_hub::node::exported;
use forge_projections::replay::{Options, verify};
use serde_json::json;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

/// Shows an archive as a hub that never changes, until Ctrl-C.
///
/// # Errors
/// If the file does not verify, or the address is taken.
pub fn run(format: Format, file: &Path, listen: SocketAddr) -> CommandResult {
    let bytes = offline::read(file)?;
    // The state is computed from verified decisions only. `forge log verify` also checks results and signatures.
    let report = verify(&bytes, &Registry, Options::default());
    if let Some(fault) = report.fault {
        let detail = format!("{} does not verify at event {}: {}", file.display(), fault.index, fault.detail);
        return Err(Failure::new(VERIFICATION, "unverified", detail));
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().context("starting")?;
    runtime.block_on(async {
        let (hub, key) = exported::open(bytes.into(), report.world).context("reading the export")?;
        let listener = TcpListener::bind(listen).with_context(|| format!("listening on {listen}"))?;
        listener.set_nonblocking(true).context("listening")?;
        let url = format!("http://{}", listener.local_addr().context("listening")?);
        let dashboard = format!("{url}{}", hub.login_link(&key));
        let ended = signal::shutdown().context("waiting for Ctrl-C")?;
        if format.is_json() {
            let line = json!({"ready": true, "url": url, "dashboard": dashboard, "key": key});
            ready::print(&line).context("writing to stdout")?;
        } else {
            output::out(&format!("dashboard  {dashboard}\nREST       {url}\nkey        {key}\n"));
            output::hint(format, "the link logs in once; Ctrl-C ends this");
        }
        exported::serve(hub, listener, ended).await.context("serving")?;
        Ok(0)
    })
}
