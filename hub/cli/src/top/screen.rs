//! Full-screen terminal handling for `forge top`.

use crossterm::cursor::{Hide, MoveTo, Show};
use crossterm::terminal::{
    self, Clear, ClearType, DisableLineWrap, EnableLineWrap, EnterAlternateScreen, LeaveAlternateScreen,
};
use crossterm::{execute, queue};
use std::io::{self, Read, Write, stdin, stdout};
use tokio::sync::oneshot;

const CTRL_C: u8 = 3;
const ESCAPE: u8 = 27;

/// A guard that restores the terminal when dropped.
pub struct Screen;

impl Screen {
    pub fn open() -> io::Result<Screen> {
        terminal::enable_raw_mode()?;
        let screen = Screen;
        execute!(stdout(), EnterAlternateScreen, Hide, DisableLineWrap)?;
        Ok(screen)
    }

    /// Renders a frame, with `footer` on the last line. `draw` receives the available height.
    pub fn show(&self, draw: impl FnOnce(usize) -> Vec<String>, footer: &str) -> io::Result<()> {
        let height = usize::from(terminal::size()?.1);
        let mut lines = draw(height.saturating_sub(1));
        lines.resize(height.saturating_sub(1), String::new());
        lines.push(footer.into());
        let mut out = stdout().lock();
        for (row, line) in lines.iter().enumerate() {
            queue!(out, MoveTo(0, row as u16), Clear(ClearType::CurrentLine))?;
            out.write_all(line.as_bytes())?;
        }
        out.flush()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = execute!(stdout(), EnableLineWrap, Show, LeaveAlternateScreen);
        let _ = terminal::disable_raw_mode();
    }
}

/// Resolves when the user presses `q`, Escape or Ctrl-C. Keys are read on a detached thread.
pub fn quit() -> oneshot::Receiver<()> {
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        let mut keys = [0; 16];
        // Match whole reads, because arrow keys also start with Escape.
        while let Ok(count @ 1..) = stdin().read(&mut keys) {
            if matches!(keys[..count], [b'q' | CTRL_C | ESCAPE]) {
                break;
            }
        }
        let _ = sender.send(());
    });
    receiver
}
