//! Output for daemons, which must keep running whether or not anybody reads it.
//!
//! After [`detach`], stdout and stderr are each written by a thread of their own, through a bounded buffer. Lines that
//! do not fit or cannot be written are dropped and counted.

use super::systemd;
use forge_hub::telemetry::metrics::LOG_LINES_DROPPED;
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Maximum size of the lines waiting for one stream.
const BUFFER_BYTES_MAX: usize = 1 << 20;
/// How long an exiting process waits for each stream's reader.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static STDOUT: OnceLock<Arc<Buffer>> = OnceLock::new();
static STDERR: OnceLock<Arc<Buffer>> = OnceLock::new();

#[derive(Default)]
struct Buffer {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// Total size of the queued lines, including the one that is being written.
    bytes: usize,
    /// Lines dropped since the last report.
    dropped: u64,
}

impl Buffer {
    /// Starts the thread that writes to `sink`. It calls `report` with the number of dropped lines once it has caught
    /// up again.
    fn start(mut sink: impl Write + Send + 'static, report: impl Fn(u64) + Send + 'static) -> io::Result<Arc<Buffer>> {
        let buffer = Arc::new(Buffer::default());
        let shared = buffer.clone();
        let write = move || {
            loop {
                shared.write_next(&mut sink, &report);
            }
        };
        std::thread::Builder::new().name("forge-output".into()).spawn(write)?;
        Ok(buffer)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a line, or drops it if the buffer is full.
    fn push(&self, line: &[u8]) {
        let mut state = self.state();
        if state.bytes + line.len() > BUFFER_BYTES_MAX {
            return state.drop_line();
        }
        state.bytes += line.len();
        state.lines.push_back(line.to_vec());
        self.changed.notify_all();
    }

    /// Waits for a line and writes it. Once the queue is empty, it reports how many lines were dropped.
    fn write_next(&self, sink: &mut impl Write, report: &impl Fn(u64)) {
        let waited = self.changed.wait_while(self.state(), |state| state.lines.is_empty());
        let line = waited.unwrap_or_else(PoisonError::into_inner).lines.pop_front().unwrap_or_default();
        let written = sink.write_all(&line).and_then(|()| sink.flush());
        let mut state = self.state();
        if written.is_err() {
            state.drop_line();
        } else if state.dropped > 0 && state.lines.is_empty() {
            let dropped = std::mem::take(&mut state.dropped);
            // `report` logs a line, possibly to this buffer, so the lock is released meanwhile. It runs before `bytes`
            // is reduced, so that `flush` cannot see an empty buffer and return before the report is written.
            drop(state);
            report(dropped);
            state = self.state();
        }
        state.bytes -= line.len();
        self.changed.notify_all();
    }

    fn flush(&self, timeout: Duration) {
        drop(self.changed.wait_timeout_while(self.state(), timeout, |state| state.bytes > 0));
    }
}

impl State {
    fn drop_line(&mut self) {
        self.dropped += 1;
        LOG_LINES_DROPPED.inc();
    }
}

/// A guard that flushes the buffered stdout and stderr when it is dropped.
pub struct Detached;

impl Drop for Detached {
    fn drop(&mut self) {
        flush();
    }
}

/// Makes all further writes to stdout and stderr non-blocking, including panic messages, by handing them to background
/// threads. If such a thread cannot be started, its stream remains blocking.
pub fn detach() -> Detached {
    let report =
        |lines: u64| tracing::warn!(lines, "dropped output because its reader did not keep up with stdout or stderr");
    if let Ok(buffer) = Buffer::start(io::stdout(), report) {
        STDOUT.get_or_init(|| buffer);
    }
    if let Ok(buffer) = Buffer::start(io::stderr(), report) {
        STDERR.get_or_init(|| buffer);
    }
    std::panic::set_hook(Box::new(|panic| {
        let trace = std::backtrace::Backtrace::capture();
        let is_captured = trace.status() == std::backtrace::BacktraceStatus::Captured;
        let trace = if is_captured { trace.to_string() } else { String::new() };
        let thread = std::thread::current();
        log(Level::ERROR, format!("thread '{}' {panic}\n{trace}", thread.name().unwrap_or("unnamed")).as_bytes());
    }));
    Detached
}

/// Waits a short while for buffered output to be written.
pub fn flush() {
    for buffer in [&STDOUT, &STDERR].into_iter().filter_map(OnceLock::get) {
        buffer.flush(FLUSH_TIMEOUT);
    }
}

/// Writes to stdout.
///
/// # Errors
/// Fails if the write does. After [`detach`], the content is only queued, so this never fails.
pub fn stdout(content: &[u8]) -> io::Result<()> {
    if let Some(buffer) = STDOUT.get() {
        buffer.push(content);
        return Ok(());
    }
    let mut stdout = io::stdout().lock();
    stdout.write_all(content).and_then(|()| stdout.flush())
}

/// Writes whole lines to stderr. A closed stderr is not an error.
pub fn stderr(lines: &[u8]) {
    match STDERR.get() {
        Some(buffer) => buffer.push(lines),
        None => drop(io::stderr().write_all(lines)),
    }
}

/// Writes whole lines to stderr, with their level if journald reads them.
pub fn log(level: Level, lines: &[u8]) {
    if systemd::logs_to_journal() {
        stderr(&systemd::with_priority(level, lines));
    } else {
        stderr(lines);
    }
}

/// The destination of log lines, each of which arrives in a single write.
pub struct LogWriter(pub Level);

impl MakeWriter<'_> for LogWriter {
    type Writer = LogWriter;

    fn make_writer(&self) -> LogWriter {
        LogWriter(self.0)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> LogWriter {
        LogWriter(*event.level())
    }
}

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        log(self.0, line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::sync::mpsc::sync_channel;

    #[test]
    fn every_line_is_written_or_reported_as_dropped() {
        const LINE_BYTES: usize = 1024;
        const LINES: usize = 2 * BUFFER_BYTES_MAX / LINE_BYTES;
        let (mut reader, writer) = io::pipe().expect("create a pipe");
        let (report, reports) = sync_channel(1);
        let buffer = Buffer::start(writer, move |lines| report.send(lines).expect("the test waits")).expect("start");
        // Nobody reads yet, so this would block without the buffer.
        for _ in 0..LINES {
            buffer.push(&[b'x'; LINE_BYTES]);
        }
        let dropped = buffer.state().dropped;
        assert!((1..=LINES as u64 / 2).contains(&dropped), "{dropped} of {LINES} lines were dropped");
        reader.read_exact(&mut vec![0; (LINES - dropped as usize) * LINE_BYTES]).expect("read the other lines");
        assert_eq!(reports.recv(), Ok(dropped));
        buffer.flush(Duration::from_secs(60));
        assert_eq!(buffer.state().bytes, 0);
    }
}
