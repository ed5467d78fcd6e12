//! Downloads an export of the log.

use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output;
use anyhow::Context as _;
use forge_client::path;
use futures::StreamExt;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

/// Idle timeout for an export. A node may have to replay most of its log before it can send the first line.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Streams a log export to `file`, or to stdout for `-`, passing each chunk through `convert`.
pub(super) async fn export(
    session: &Session,
    file: &Path,
    (from, to): (Option<u64>, Option<u64>),
    format: &str,
    mut convert: impl FnMut(&[u8]) -> Vec<u8>,
) -> Result<(), Failure> {
    let number = |n: Option<u64>| n.map(|n| n.to_string());
    let path = path("/v1/log/export", &[("from", number(from)), ("to", number(to)), ("format", Some(format.into()))]);
    let mut stream = session.client.stream(&path, &[], IDLE_TIMEOUT).await?;
    if file.as_os_str() == "-" {
        while let Some(chunk) = stream.next().await {
            output::raw(&convert(&chunk?));
        }
        return Ok(());
    }
    // Write to a temporary name, so that a partial export cannot be mistaken for a complete one.
    let partial = forge_client::partial_path(file)?;
    let written = async {
        // An export has the events of every project, so other users of this machine must not read it.
        let created = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&partial);
        let mut out = std::io::BufWriter::new(created.with_context(|| format!("creating {}", file.display()))?);
        while let Some(chunk) = stream.next().await {
            out.write_all(&convert(&chunk?)).context("writing the export")?;
        }
        out.into_inner().context("writing the export")?.sync_all().context("writing the export")?;
        std::fs::rename(&partial, file).with_context(|| format!("renaming the export to {}", file.display()))?;
        Ok::<(), Failure>(())
    };
    let written = written.await;
    if written.is_err() {
        let _ = std::fs::remove_file(&partial);
    }
    written
}
