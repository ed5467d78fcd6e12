//! `forge audit follow`, which runs a command for each event, in order and at least once.
//!
//! A file holds the *cursor*: the index up to which all events have been handled. It moves past an event only after the
//! command has succeeded, so a follower that is killed repeats at most that one event. An index means nothing in another
//! cluster, so the file's second line has the cluster's ID.
//!
//! The follower asks for pages instead of keeping a stream open. A page says how far the hub has searched even if
//! nothing matched, so the cursor keeps up with the log. Otherwise, the cursor of a follower of rare events would fall
//! behind, and pruning the old log would look as if it had missed events.

use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure, OTHER};
use crate::terminal::output;
use anyhow::Context as _;
use forge_api::cluster::Version;
use forge_api::event::LogEntry;
use forge_api::page::{LIMIT_MAX, Page};
use forge_api::{Code, Problem};
use forge_client::{Body, Error, RetryPolicy, path};
use forge_event::Digest;
use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before a failed command runs again. It doubles with each failure.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
#[command(after_help = "Examples:
  forge audit follow --cursor jobs.cursor --type job.succeeded,job.failed -- ./notify.sh
  forge audit follow --cursor all.cursor --after-event 0 -- tee -a events.ndjson

The command gets each event as one line of JSON on stdin.
If it fails, it runs again for the same event until it succeeds.")]
pub struct Follow {
    /// File that remembers the last handled event, so that the next run continues there
    #[arg(long, value_name = "FILE")]
    cursor: PathBuf,
    /// Filter by event type (comma-separated); a trailing `*` matches any suffix
    #[arg(long = "type", value_name = "TYPE")]
    types: Option<String>,
    /// Start after this event index if the cursor file is new [default: only new events]
    #[arg(long, value_name = "INDEX")]
    after_event: Option<u64>,
    /// The program to run for each event, and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Handles events until the process is stopped.
///
/// # Errors
/// If the cursor is unusable, the command cannot be started, or the hub refuses the request.
pub async fn run(session: &Session, options: Follow) -> CommandResult {
    if session.global.at.is_some() {
        return Err(Failure::usage("`forge audit follow` waits for new events, so it does not accept `--at`"));
    }
    session.client.set_retry_policy(RetryPolicy::Unlimited);
    let mut cursor = Cursor::open(&options.cursor)?;
    check_cluster(session, &options, &mut cursor).await?;
    if cursor.index.is_none() {
        let start = match options.after_event {
            Some(index) => index,
            None => session.client.get::<Page<LogEntry>>("/v1/events?after=now").await?.as_of_index,
        };
        cursor.advance(start)?;
    }
    loop {
        catch_up(session, &options, &mut cursor).await?;
        sleep(POLL_INTERVAL).await;
        check_cluster(session, &options, &mut cursor).await?;
    }
}

/// Checks that the cluster which answers is the cursor's. A cursor that names none belongs to that cluster from now on.
async fn check_cluster(session: &Session, options: &Follow, cursor: &mut Cursor) -> Result<(), Failure> {
    let Version { cluster, .. } = session.client.get("/version").await?;
    // A node that has just joined has no log yet, and so does not know its cluster.
    if cluster == Digest::default().hex() {
        return Ok(());
    }
    let own = cursor.cluster.get_or_insert_with(|| cluster.clone());
    if *own == cluster {
        return Ok(());
    }
    let file = options.cursor.display();
    let failure =
        Failure::usage(format!("{file} is a cursor of cluster {own}, but the hub belongs to cluster {cluster}"));
    Err(failure.with_fix("check the context, or give this cluster a cursor file of its own"))
}

/// Handles the events from the cursor to the end of the log, or else to the end of a gap in it.
async fn catch_up(session: &Session, options: &Follow, cursor: &mut Cursor) -> Result<(), Failure> {
    let after = cursor.index.unwrap_or_default();
    let filters =
        [("type", options.types.clone()), ("after", Some(after.to_string())), ("limit", Some(LIMIT_MAX.to_string()))];
    let first_page = path("/v1/events", &filters);
    let mut token = None;
    loop {
        let page = session.client.get::<Page<Body<LogEntry>>>(&path(&first_page, &[("page_token", token)])).await;
        let page = match page {
            Err(Error::Problem(problem)) => return skip_gap(problem, cursor),
            page => page?,
        };
        if page.as_of_index < after {
            let detail = format!("the cursor is at event {after}, but the log ends at event {}", page.as_of_index);
            let fix = format!("if this is another cluster, delete {}", options.cursor.display());
            return Err(Failure::usage(detail).with_fix(fix));
        }
        for event in &page.data {
            deliver(&options.command, event).await?;
            cursor.advance(event.index)?;
        }
        token = page.next_page_token;
        if token.is_none() {
            return cursor.advance(page.as_of_index);
        }
    }
}

/// Reports events that the hub no longer has, and moves the cursor past them. Any other problem is returned.
fn skip_gap(problem: Problem, cursor: &mut Cursor) -> Result<(), Failure> {
    let last = problem.more.get("pruned_index").and_then(|index| index.as_u64());
    let Some(last) = last.filter(|_| problem.code == Code::HistoryPruned) else { return Err(problem.into()) };
    let first = cursor.index.unwrap_or_default() + 1;
    if first <= last {
        output::warn(&format!(
            "skipping events {first} to {last}, which have been pruned; only an export still has them"
        ));
    }
    cursor.advance(last)
}

/// Runs the command for an event until it succeeds.
async fn deliver(command: &[OsString], event: &Body<LogEntry>) -> Result<(), Failure> {
    let line = format!("{}\n", output::to_json(event));
    let mut delay = RETRY_DELAY_MIN;
    loop {
        let cannot_run = |error| Failure::new(OTHER, "failed", format!("cannot run {}: {error}", command[0].display()));
        let status = run_once(command, &line).await.map_err(cannot_run)?;
        if status.success() {
            return Ok(());
        }
        let seconds = delay.as_secs();
        output::warn(&format!("the command failed for event {} ({status}); trying again in {seconds} s", event.index));
        sleep(delay).await;
        delay = RETRY_DELAY_MAX.min(2 * delay);
    }
}

/// Runs the command with `input` on its stdin.
async fn run_once(command: &[OsString], input: &str) -> std::io::Result<ExitStatus> {
    // With a pipe, the command would get no event, or part of one, if this process were killed just after starting it.
    let stdin = tempfile::tempfile()?;
    stdin.write_all_at(input.as_bytes(), 0)?;
    tokio::process::Command::new(&command[0]).args(&command[1..]).stdin(stdin).kill_on_drop(true).spawn()?.wait().await
}

/// The index of the last handled event, in a file that this process has locked.
struct Cursor {
    file: File,
    /// `None` while the file is empty.
    index: Option<u64>,
    /// The ID of the cluster whose log the index refers to.
    cluster: Option<String>,
}

impl Cursor {
    fn open(path: &Path) -> Result<Cursor, Failure> {
        let name = path.display();
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path);
        let file = file.with_context(|| format!("opening {name}"))?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => {
                return Err(Failure::usage(format!("another follower is using {name} as its cursor file")));
            }
            locked => locked.with_context(|| format!("locking {name}"))?,
        }
        let text = std::io::read_to_string(&file).with_context(|| format!("reading {name}"))?;
        if text.is_empty() {
            return Ok(Cursor { file, index: None, cluster: None });
        }
        let not_a_cursor =
            || Failure::usage(format!("{name} is not a cursor file, which starts with the index of an event"));
        let (index, cluster) = match Vec::from_iter(text.split_whitespace())[..] {
            [index] => (index, None),
            [index, cluster] => (index, Some(cluster.into())),
            _ => return Err(not_a_cursor()),
        };
        Ok(Cursor { file, index: Some(index.parse().map_err(|_| not_a_cursor())?), cluster })
    }

    /// Saves `index`, unless the cursor is already past it.
    fn advance(&mut self, index: u64) -> Result<(), Failure> {
        if self.index >= Some(index) {
            return Ok(());
        }
        // An index never has fewer digits than the one before, so one small write overwrites it completely, and a crash
        // leaves either the old or the new index.
        let text = format!("{index}\n{}\n", self.cluster.as_deref().unwrap_or_default());
        self.file.write_all_at(text.as_bytes(), 0).context("saving the cursor")?;
        self.file.sync_data().context("saving the cursor")?;
        self.index = Some(index);
        Ok(())
    }
}
