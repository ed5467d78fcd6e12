//! Full-screen terminal handling for `forge top`.

use super::draw::CURSOR;
use super::selection::Key;
use crossterm::cursor::{Hide, MoveTo, Show};
use crossterm::style::{Attribute, SetAttribute};
use crossterm::terminal::{
    self, Clear, ClearType, DisableLineWrap, EnableLineWrap, EnterAlternateScreen, LeaveAlternateScreen,
};
use crossterm::{execute, queue};
use std::io::{self, Read, Write, stdin, stdout};
use tokio::sync::mpsc;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// Maximum number of keys that have been pressed but not handled.
const KEYS_MAX: usize = 64;

/// A guard that restores the terminal when dropped.
pub struct Screen;

impl Screen {
    pub fn open() -> io::Result<Screen> {
        terminal::enable_raw_mode()?;
        let screen = Screen;
        execute!(stdout(), EnterAlternateScreen, Hide, DisableLineWrap)?;
        Ok(screen)
    }

    /// Renders a frame, with `footer` on the last line. `draw` receives the available width and height.
    pub fn show(&self, draw: impl FnOnce(u16, usize) -> Vec<String>, footer: &str) -> io::Result<()> {
        let (width, height) = terminal::size()?;
        let height = usize::from(height);
        let mut lines = draw(width, height.saturating_sub(1));
        lines.resize(height.saturating_sub(1), String::new());
        lines.push(footer.into());
        // One write, so that the frame does not flicker.
        let mut frame = Vec::new();
        for (row, line) in lines.iter().enumerate() {
            let style = if line.starts_with(CURSOR) { Attribute::Reverse } else { Attribute::Reset };
            queue!(frame, MoveTo(0, row as u16), Clear(ClearType::CurrentLine), SetAttribute(style))?;
            frame.extend(clipped(line, width.into()).bytes());
            queue!(frame, SetAttribute(Attribute::Reset))?;
        }
        let mut out = stdout().lock();
        out.write_all(&frame)?;
        out.flush()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = execute!(stdout(), EnableLineWrap, Show, LeaveAlternateScreen);
        let _ = terminal::disable_raw_mode();
    }
}

/// Ends a line that is wider than `width` columns with an ellipsis.
fn clipped(line: &str, width: usize) -> String {
    if line.width() <= width {
        return line.into();
    }
    let mut used_columns = 0;
    let fits = |c: &char| {
        used_columns += c.width().unwrap_or(0);
        // The comparison is strict to leave one column for the ellipsis.
        used_columns < width
    };
    line.chars().take_while(fits).chain(['…']).collect()
}

/// Returns the keys that the user presses, until stdin ends. They are read on a detached thread.
pub fn keys() -> mpsc::Receiver<Key> {
    let (sender, receiver) = mpsc::channel(KEYS_MAX);
    std::thread::spawn(move || {
        let mut bytes = [0; 1024];
        while let Ok(count @ 1..) = stdin().read(&mut bytes) {
            // Send each key, and stop once the receiver is gone.
            if Key::all_in(&bytes[..count]).into_iter().any(|key| sender.blocking_send(key).is_err()) {
                break;
            }
        }
    });
    receiver
}
