//! Runs one of the demos in a directory of its own, and reports how it ended.

use super::checks::Failed;
use super::narrator::{Narrator, program_name};
use super::{DemoOptions, kept, program, story};
use crate::local::signal;
use crate::terminal::fail::{INTERRUPTED, VERIFICATION};
use crate::terminal::output::{self, Format};
use anyhow::{Context, Result};
use serde::Serialize;
use serde_json::json;
use std::path::{Path, PathBuf};

/// The output of `-o json` if all checks have passed.
#[derive(Serialize)]
struct Passed<F> {
    /// Always `true`.
    ok: bool,
    #[serde(flatten)]
    figures: F,
    #[serde(flatten)]
    kept: Option<kept::Access>,
}

/// Runs the demo and returns the exit code. A temporary directory is deleted, unless its logs may explain a failure.
///
/// # Errors
/// Fails if a process does not start or a request fails. A failed check is not an error; it returns exit code 9.
pub async fn run(options: &DemoOptions, format: Format) -> Result<u8> {
    let directory = match &options.data {
        Some(data) => std::path::absolute(data).with_context(|| format!("resolving {}", data.display()))?,
        None => temporary_directory()?,
    };
    std::fs::create_dir_all(&directory).with_context(|| format!("creating {}", directory.display()))?;
    match run_in(&directory, options, format).await {
        Ok(exit_code) => {
            if options.data.is_none() {
                std::fs::remove_dir_all(&directory).with_context(|| format!("removing {}", directory.display()))?;
            }
            Ok(exit_code)
        }
        Err(error) => {
            // Only a failed check is reported here. Any other error is returned.
            let failed: Failed = error.downcast()?;
            if format.is_json() {
                output::json(&json!({"ok": false, "check": failed.check, "detail": failed.detail, "data": directory}));
            } else {
                let directory = directory.display();
                output::out(&format!("\nThe logs and the export are in {directory}.\nFAIL demo {failed}\n"));
            }
            Ok(VERIFICATION)
        }
    }
}

fn temporary_directory() -> Result<PathBuf> {
    let directory =
        tempfile::Builder::new().prefix("forge-demo-").tempdir().context("creating a temporary directory")?;
    Ok(directory.keep())
}

/// Runs the demo that `options` select, and returns the exit code.
async fn run_in(directory: &Path, options: &DemoOptions, format: Format) -> Result<u8> {
    let stop_request = stop_request()?;
    tokio::pin!(stop_request);
    let mut narrator = Narrator::new(format);
    let show = async {
        if options.command.is_empty() {
            tell_story(directory, options, &mut narrator, format).await
        } else {
            let figures = program::run(options, directory, &mut narrator, format).await?;
            narrator.print("\nOK demo: both clusters have the same result for your program.");
            print_figures(format, figures, None);
            Ok(None)
        }
    };
    let kept_cluster = tokio::select! { biased;
        () = &mut stop_request => return Ok(INTERRUPTED),
        kept_cluster = show => kept_cluster?,
    };
    if let Some(kept_cluster) = kept_cluster {
        kept_cluster.serve_until(stop_request).await?;
    }
    Ok(0)
}

/// Resolves on Ctrl-C, on SIGTERM, or on SIGHUP when the terminal is closed. Nodes and agents do not exit on SIGHUP, so
/// the demo has to stop them, or they would outlive it.
fn stop_request() -> Result<impl Future<Output = ()>> {
    let shutdown = signal::shutdown()?;
    let mut hangups = signal::hangups()?;
    Ok(async move {
        tokio::select! { biased;
            () = shutdown => {}
            _ = hangups.recv() => {}
        }
    })
}

/// Runs the standard demo, and prints its outcome. With `--keep`, returns the cluster, which is still running.
async fn tell_story(
    directory: &Path,
    options: &DemoOptions,
    narrator: &mut Narrator,
    format: Format,
) -> Result<Option<kept::KeptCluster>> {
    let (figures, cluster) = story::tell(options, directory, narrator).await?;
    let kept_cluster = match cluster {
        Some(cluster) => Some(kept::prepare(cluster, directory, narrator).await?),
        None => None,
    };
    narrator.print(&format!("\nOK demo: all checks passed in {:.0} s.", figures.seconds));
    let forge = program_name();
    let access = kept_cluster.as_ref().map(kept::KeptCluster::access);
    if let Some(access) = &access {
        let environment = output::shell_word(&access.environment);
        narrator.print("\nThe cluster keeps running until you press Ctrl-C.");
        narrator.print(&format!("{:<22}{}", "Dashboard:", access.dashboard));
        narrator.print(&format!("{:<22}source {environment} && {forge} jobs", "In another terminal:"));
    } else {
        narrator.print("\nTry next:");
        narrator.say(&format!("{forge} demo --keep           explore this cluster in the dashboard"));
        narrator.say(&format!("{forge} demo --break credit   see the audit fail on a forged payment"));
        narrator.say(&format!("{forge} dev                   start a cluster for your own jobs"));
    }
    print_figures(format, figures, access);
    Ok(kept_cluster)
}

fn print_figures(format: Format, figures: impl Serialize, kept: Option<kept::Access>) {
    if format.is_json() {
        output::json(&Passed { ok: true, figures, kept });
    }
}
