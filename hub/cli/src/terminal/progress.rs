//! Progress on stderr.

use super::output::{self, Format};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::io::IsTerminal;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between progress lines when stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before the first progress line, so that short jobs print none.
const FIRST_LINE: Duration = Duration::from_secs(1);

/// Progress output: a bar on a terminal, periodic lines otherwise, and nothing with `-o json`.
#[derive(Clone)]
pub struct Progress {
    bar: Option<ProgressBar>,
    prints_lines: bool,
    next_line_at: Instant,
}

impl Progress {
    /// Creates a progress display: a bar on a terminal, occasional lines elsewhere, and nothing with JSON output.
    pub fn new(format: Format) -> Progress {
        let is_terminal = std::io::stderr().is_terminal() && std::env::var("TERM").is_ok_and(|t| t != "dumb");
        let bar = if is_terminal && !format.is_json() {
            let bar = ProgressBar::with_draw_target(Some(100), ProgressDrawTarget::stderr());
            let style = ProgressStyle::with_template(" {bar:16} {pos}%  {wide_msg}");
            bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("█▌·"));
            Some(bar)
        } else {
            None
        };
        Progress { bar, prints_lines: !is_terminal && !format.is_json(), next_line_at: Instant::now() + FIRST_LINE }
    }

    pub fn has_bar(&self) -> bool {
        self.bar.is_some()
    }

    /// Updates the bar, or prints a line prefixed with `label` if one is due.
    pub fn show_line(&mut self, percent: u64, label: &str, line: &str) {
        if let Some(bar) = &self.bar {
            bar.set_position(percent);
            bar.set_message(output::escaped_line(line));
        } else if self.prints_lines && Instant::now() >= self.next_line_at {
            self.next_line_at = Instant::now() + LINE_INTERVAL;
            output::err(&format!("{label}: {percent}%, {line}"));
        }
    }

    pub fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
