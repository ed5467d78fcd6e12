//! Upgrades a running node to the `forge` binary that is installed at the path from which the node was started. The
//! node runs that binary to ask for its version and to try the upgrade on a copy of the state, and finally replaces its
//! own process with it.
//!
//! The running release sends these commands and the next release answers them, so this interface must never change:
//!
//! | Command | Standard input | Standard output |
//! |---|---|---|
//! | `forge __upgrade version` | nothing | a [`Version`] as JSON |
//! | `forge __upgrade trial` | the state, encoded as in a snapshot | a [`Trial`] as JSON |
//!
//! On failure, the exit code is not 0, and standard error has the reason.

use crate::terminal::fail::{Failure, OTHER};
use crate::terminal::stdio;
use anyhow::{Context, Result, anyhow, bail};
use forge_event::{CLUSTER_FORMAT, Version};
use forge_hub::cluster::upgrade::{Installed, Trial};
use forge_hub::handle::committed;
use forge_projections::World;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{env, io};
use tokio::process::Command;
use tokio::sync::Semaphore;

const INTERFACE: &str = "__upgrade";
const VERSION_TIMEOUT: Duration = Duration::from_secs(20);
/// How much of the program's error output is passed on.
const REASON_BYTES_MAX: usize = 1000;

/// Handles the case that a node has started this program to ask about an upgrade: prints the answer, and returns the
/// exit code. Returns `None` for any other command line.
pub fn answer_node() -> Option<ExitCode> {
    if env::args_os().nth(1)? != INTERFACE {
        return None;
    }
    let question = env::args_os().nth(2).unwrap_or_default();
    match answer(&question.to_string_lossy()) {
        Ok(()) => Some(ExitCode::SUCCESS),
        Err(error) => {
            stdio::stderr(format!("{error:#}\n").as_bytes());
            Some(ExitCode::FAILURE)
        }
    }
}

/// Prints this release's answer to a node's question as JSON.
fn answer(question: &str) -> Result<()> {
    let json = match question {
        "version" => serde_json::to_vec(&Version::CURRENT)?,
        "trial" => {
            let state = committed::decode(&mut io::stdin().lock())?;
            serde_json::to_vec(&Trial::of(state, CLUSTER_FORMAT).map_err(|reason| anyhow!(reason))?)?
        }
        _ => bail!("unknown question `{question}`; expected `version` or `trial`"),
    };
    Ok(stdio::stdout(&json)?)
}

/// The `forge` binary at the path from which this process was started. Once an upgrade has been installed there, it is
/// a newer release than the running one.
pub struct Program {
    path: PathBuf,
    /// Allows one trial run of an upgrade at a time, because each takes as much memory as the hub's state.
    trials: Semaphore,
}

impl Program {
    /// Finds this process's path. Call it at startup, before the file can have been replaced.
    ///
    /// # Errors
    /// Fails if the operating system cannot report the path of the running executable.
    pub fn locate() -> Result<Arc<Program>> {
        let resolved = env::current_exe().context("finding the path of the forge executable")?;
        // Keep symbolic links unresolved, because many installers upgrade by pointing a link at another directory.
        let name = PathBuf::from(env::args_os().next().unwrap_or_default());
        let candidates = if name.components().count() > 1 {
            vec![name]
        } else {
            env::split_paths(&env::var_os("PATH").unwrap_or_default()).map(|folder| folder.join(&name)).collect()
        };
        let started_as = candidates.into_iter().find(|path| path.canonicalize().is_ok_and(|path| path == resolved));
        let path = std::path::absolute(started_as.unwrap_or(resolved))?;
        Ok(Arc::new(Program { path, trials: Semaphore::new(1) }))
    }

    /// Returns the absolute path, whose symbolic links are unresolved.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces this process with the program, keeping its ID and its arguments. Returns only if that fails.
    pub fn exec(&self) -> Failure {
        stdio::flush();
        let error = std::process::Command::new(&self.path).args(env::args_os().skip(1)).exec();
        Failure::new(OTHER, "restart_failed", format!("cannot start {}: {error}", self.path.display()))
            .with_fix("start the new release with the same arguments; the data directory is ready for it")
    }

    /// Runs the installed program with one question of the upgrade interface, and parses its answer.
    async fn ask<T: DeserializeOwned>(&self, question: &str, input: Stdio) -> Result<T, String> {
        let path = self.path.display();
        let running = Command::new(&self.path).args([INTERFACE, question]).stdin(input).kill_on_drop(true).output();
        let output = running.await.map_err(|error| format!("cannot run {path}: {error}"))?;
        if !output.status.success() {
            let reason = forge_api::text::clean(String::from_utf8_lossy(&output.stderr).trim(), REASON_BYTES_MAX);
            return Err(format!("{path} failed ({}): {reason}", output.status));
        }
        serde_json::from_slice(&output.stdout).map_err(|error| format!("{path} gave an invalid answer: {error}"))
    }
}

impl Installed for Program {
    fn version(&self) -> BoxFuture<'_, Result<Version, String>> {
        Box::pin(async move {
            let answer = tokio::time::timeout(VERSION_TIMEOUT, self.ask("version", Stdio::null())).await;
            answer.map_err(|_| format!("{} did not report its version in time", self.path.display()))?
        })
    }

    /// Pipes `state` to the installed program, which tries out the upgrade on it, and returns the outcome.
    fn trial(&self, state: World) -> BoxFuture<'_, Result<Trial, String>> {
        Box::pin(async move {
            let _permit = self.trials.acquire().await;
            let (reader, mut writer) = io::pipe().map_err(|error| format!("cannot create a pipe: {error}"))?;
            let writing = tokio::task::spawn_blocking(move || committed::encode(&state, &mut writer));
            let trial = self.ask("trial", reader.into()).await;
            // A write error can be ignored, because `trial` already reflects it: the program has either failed first,
            // or reported the truncated input.
            let _ = writing.await;
            trial
        })
    }
}
