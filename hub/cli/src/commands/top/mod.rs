//! `forge top`: a live view of jobs and agents.

mod draw;
mod screen;
mod selection;
mod view;

use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure, OTHER};
use crate::terminal::output::{self, Format};
use draw::draw;
use screen::Screen;
use selection::Selection;
use std::io::IsTerminal;
use std::time::Duration;
use view::{RateWindow, View};

const REFRESH: Duration = Duration::from_secs(1);
/// Retry budget for the first frame. Later frames report an unreachable hub immediately.
const RETRY_FOR: Duration = Duration::from_secs(10);
/// Height of the snapshot printed when stdout is not a terminal.
const SNAPSHOT_LINES: usize = 40;
const LIST_KEYS: &str = "↑↓ select   Enter details   q quit";
const DETAILS_KEYS: &str = "↑↓ other jobs   Esc back   q quit";

pub async fn run(session: &Session) -> CommandResult {
    match session.global.format {
        Format::Table | Format::Wide if std::io::stdout().is_terminal() => follow(session).await,
        Format::Json | Format::Ndjson => {
            output::json(&View::read(&session.client, RETRY_FOR).await?);
            Ok(0)
        }
        _ => {
            let lines = draw(&View::read(&session.client, RETRY_FOR).await?, None, SNAPSHOT_LINES);
            output::out(&format!("{}\n", lines.join("\n").trim_end()));
            Ok(0)
        }
    }
}

enum Update {
    List(Box<View>),
    Details(Vec<(String, String)>),
}

/// Reads the job that is open, or else the list, after `delay`.
async fn read(session: &Session, opened: Option<&str>, delay: Duration) -> Result<Update, Failure> {
    tokio::time::sleep(delay).await;
    Ok(match opened {
        Some(id) => Update::Details(view::details(session, id).await?),
        None => Update::List(Box::new(View::read(&session.client, Duration::ZERO).await?)),
    })
}

/// Redraws after each key and every second, until the user quits.
async fn follow(session: &Session) -> CommandResult {
    let failed =
        |error: std::io::Error| Failure::new(OTHER, "terminal", format!("failed to draw to the terminal: {error}"));
    // An initial failure aborts the command. Later ones appear in the footer, since the hub may recover.
    let mut view = View::read(&session.client, RETRY_FOR).await?;
    session.notices.hide_hints();
    let screen = Screen::open().map_err(failed)?;
    let mut keys = screen::keys();
    let mut window = RateWindow::default();
    let mut selection = Selection::default();
    let mut details = Vec::new();
    let mut error = None::<String>;
    let mut delay = REFRESH;
    loop {
        let opened_job = selection.opened();
        let ids: Vec<&str> = view.listed().map(|job| job.id.as_str()).collect();
        let update = {
            let mut read = std::pin::pin!(read(session, opened_job.as_deref(), delay));
            // The same pending request is kept while the user moves the selection. If each key press restarted it,
            // holding a key down would stop all updates.
            loop {
                let frame = |width, height| match opened_job {
                    Some(_) => draw::details(&details, width),
                    None => draw(&view, Some(selection.row(&ids)), height),
                };
                let help = if opened_job.is_some() { DETAILS_KEYS } else { LIST_KEYS };
                screen.show(frame, error.as_deref().unwrap_or(help)).map_err(failed)?;
                tokio::select! { biased;
                    key = keys.recv() => {
                        // Quit if the input has ended, or if `press` returns false for a key that quits.
                        if !key.is_some_and(|key| selection.press(key, &ids)) {
                            return Ok(0);
                        } else if selection.opened() != opened_job {
                            break None;
                        }
                    }
                    update = &mut read => break Some(update),
                }
            }
        };
        // Without an update, the user has switched to another view, which is fetched at once.
        delay = if update.is_some() { REFRESH } else { Duration::ZERO };
        error = None;
        match update {
            // Show just the job's ID until its details arrive.
            None => details = vec![("job".to_owned(), selection.opened().unwrap_or_default())],
            Some(Ok(Update::List(next))) => view = window.add(*next),
            Some(Ok(Update::Details(next))) => details = next,
            Some(Err(failure)) => error = Some(output::escaped_line(&failure.to_string())),
        }
    }
}
