//! `forge top`: a live view of running jobs, waiting jobs, throughput and latency.

mod draw;
mod screen;
mod view;

use crate::commands::{CommandResult, Session};
use crate::fail::{Failure, OTHER};
use crate::output::{self, Format};
use draw::draw;
use screen::Screen;
use std::io::IsTerminal;
use std::time::Duration;
use view::{RateWindow, View};

const REFRESH: Duration = Duration::from_secs(1);
/// Retry budget for the first frame. Later frames report an unreachable hub immediately.
const RETRY_FOR: Duration = Duration::from_secs(10);
/// Height of the snapshot printed when stdout is not a terminal.
const SNAPSHOT_LINES: usize = 40;
const FOOTER: &str = "Press q to quit";

pub async fn run(session: &Session) -> CommandResult {
    match session.global.output {
        Format::Table | Format::Wide if std::io::stdout().is_terminal() => follow(session).await,
        Format::Json | Format::Ndjson => {
            output::json(&View::read(&session.client, RETRY_FOR).await?);
            Ok(0)
        }
        _ => {
            let lines = draw(&View::read(&session.client, RETRY_FOR).await?, SNAPSHOT_LINES);
            output::out(&format!("{}\n", lines.join("\n").trim_end()));
            Ok(0)
        }
    }
}

/// Redraws every second until the user quits.
async fn follow(session: &Session) -> CommandResult {
    let failed =
        |error: std::io::Error| Failure::new(OTHER, "terminal", format!("failed to draw to the terminal: {error}"));
    // An initial failure aborts the command. Later ones appear in the footer, since the hub may recover.
    let mut view = View::read(&session.client, RETRY_FOR).await?;
    session.client.hide_hints();
    let screen = Screen::open().map_err(failed)?;
    let mut quit = screen::quit();
    let (mut window, mut footer) = (RateWindow::default(), String::from(FOOTER));
    loop {
        screen.show(|height| draw(&view, height), &footer).map_err(failed)?;
        let read = async {
            tokio::time::sleep(REFRESH).await;
            View::read(&session.client, Duration::ZERO).await
        };
        tokio::select! { biased;
            _ = &mut quit => return Ok(0),
            next = read => match next {
                Ok(next) => (view, footer) = (window.add(next), FOOTER.into()),
                Err(failure) => footer = output::escaped_line(&failure.to_string()),
            },
        }
    }
}
