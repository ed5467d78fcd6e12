//! Runs `ffmpeg` and `ffprobe` in a scratch directory, with limits on time, memory and file size.

use crate::disk;
use forge_event::Digest;
use forge_kernels::host::{Host, Stop};
use rustix::process::{Pid, Signal, kill_process_group};
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const COPY_BYTES: usize = 1 << 20;
const INPUT_BYTES_MAX: u64 = 64 << 30;
/// Maximum size of a file written by a subprocess.
pub const OUTPUT_BYTES_MAX: u64 = 2 << 30;
/// Address space limit for a subprocess.
const MEMORY_BYTES_MAX: u64 = 16 << 30;
const TIME_MAX: Duration = Duration::from_secs(2 * 3600);
/// How often to check whether the subprocess has exited or the shard has been cancelled.
const POLL_INTERVAL: Duration = Duration::from_millis(4);
/// Maximum length of the log excerpt in an error message.
const EXCERPT_BYTES_MAX: usize = 1200;
const LINES_MAX: usize = 40;
const LOG_BYTES_MAX: u64 = 1 << 20;

/// `strerror` messages for `ENOSPC` and `EDQUOT`.
const DISK_FULL_MESSAGES: [&str; 2] = ["No space left on device", "Disk quota exceeded"];

/// Arguments that precede every `-i`: local files only, no playlists, one thread.
pub const INPUT_GUARDS: &str = "-protocol_whitelist file,pipe \
    -format_whitelist mov,matroska,mpegts,mpeg,avi,flv,ogg,nut,mxf,ivf,yuv4mpegpipe -threads 1";
/// Arguments that start every `ffmpeg` command.
pub const QUIET_FLAGS: &str = "-nostdin -hide_banner -y -v error";

/// File name of the source in the scratch directory.
pub const INPUT: &str = "in";

/// A temporary directory that is removed on drop.
pub struct ScratchDir(TempDir);

impl ScratchDir {
    /// # Errors
    /// Fails with `agent-disk-full` or `scratch-unwritable`.
    pub fn new() -> Result<ScratchDir, Stop> {
        tempfile::Builder::new().prefix("forge-ffmpeg-").tempdir().map(ScratchDir).map_err(|e| unwritable(&e))
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Copies a blob to [`INPUT`].
    ///
    /// # Errors
    /// Fails if the blob cannot be read, or with `input-too-large` or `scratch-unwritable`.
    pub fn copy_input(&self, digest: &Digest, host: &mut dyn Host) -> Result<(), Stop> {
        let bytes = host.blobs().bytes(digest)?;
        if bytes > INPUT_BYTES_MAX {
            return Err(Stop::failed(
                "input-too-large",
                format!("input size of {bytes} bytes exceeds the limit of {INPUT_BYTES_MAX}"),
            ));
        }
        let mut file = File::create(self.path(INPUT)).map_err(|e| unwritable(&e))?;
        let mut buffer = vec![0; COPY_BYTES];
        let mut at = 0;
        while at < bytes {
            let part = &mut buffer[..(bytes - at).min(COPY_BYTES as u64) as usize];
            host.read(digest, at, part)?;
            file.write_all(part).map_err(|e| unwritable(&e))?;
            at += part.len() as u64;
            host.progress(0)?;
        }
        Ok(())
    }

    /// Reads a file.
    ///
    /// # Errors
    /// Fails with `scratch-unreadable` or `output-too-large`.
    pub fn read(&self, name: &str) -> Result<Vec<u8>, Stop> {
        let unreadable = |e: io::Error| Stop::failed("scratch-unreadable", format!("{name}: {e}"));
        let path = self.path(name);
        let bytes = fs::metadata(&path).map_err(unreadable)?.len();
        if bytes > OUTPUT_BYTES_MAX {
            return Err(too_large());
        }
        fs::read(&path).map_err(unreadable)
    }

    /// Opens a file for buffered reading.
    ///
    /// # Errors
    /// Fails with `scratch-unreadable`.
    pub fn open(&self, name: &str) -> Result<BufReader<File>, Stop> {
        let file = File::open(self.path(name));
        file.map(BufReader::new).map_err(|e| Stop::failed("scratch-unreadable", format!("{name}: {e}")))
    }

    /// Reads a small text file.
    ///
    /// # Errors
    /// See [`ScratchDir::read`].
    pub fn text(&self, name: &str) -> Result<String, Stop> {
        Ok(String::from_utf8_lossy(&self.read(name)?).into_owned())
    }

    /// # Errors
    /// Fails with `scratch-unwritable`.
    pub fn rename(&self, from: &str, to: &str) -> Result<(), Stop> {
        fs::rename(self.path(from), self.path(to)).map_err(|e| unwritable(&e))
    }

    /// # Errors
    /// Fails with `scratch-unwritable`.
    pub fn write(&self, name: &str, bytes: &[u8]) -> Result<(), Stop> {
        fs::write(self.path(name), bytes).map_err(|e| unwritable(&e))
    }
}

fn unwritable(error: &io::Error) -> Stop {
    disk::fault("scratch-unwritable", "the scratch directory", error).into()
}

fn too_large() -> Stop {
    Stop::failed("output-too-large", format!("an output file exceeds {OUTPUT_BYTES_MAX} bytes"))
}

/// A log excerpt from a failed subprocess.
pub struct ToolError(pub String);

impl ToolError {
    /// Converts the error into a shard failure with the given code.
    pub fn into_stop(self, code: &'static str) -> Stop {
        Stop::failed(code, self.0)
    }
}

/// A child process that is killed on drop.
struct ChildGuard(Child);

impl ChildGuard {
    fn pid(&self) -> Option<Pid> {
        i32::try_from(self.0.id()).ok().and_then(Pid::from_raw)
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            // The child has not been reaped, so its PID, which is also its process group ID, is still valid.
            if let Some(pid) = self.pid() {
                let _ = kill_process_group(pid, Signal::KILL);
            }
            let _ = self.0.wait();
        }
    }
}

/// Runs `ffmpeg` or `ffprobe` with whitespace-separated arguments, reporting `cells_done` as progress.
///
/// Standard output goes to the scratch file `stdout`, which avoids having to drain a pipe.
///
/// # Errors
/// Returns [`Stop`] if the shard is cancelled, a limit is exceeded or the disk is full, and the inner [`ToolError`] if
/// the subprocess fails.
pub fn run(
    tool: &str,
    args: &str,
    scratch: &ScratchDir,
    cells_done: u64,
    host: &mut dyn Host,
) -> Result<Result<(), ToolError>, Stop> {
    run_limited(tool, args, OUTPUT_BYTES_MAX, scratch, cells_done, host)
}

/// Runs `ffmpeg` with a file size limit large enough for a copy of the input.
///
/// # Errors
/// See [`run`].
pub fn run_copy(args: &str, scratch: &ScratchDir, host: &mut dyn Host) -> Result<Result<(), ToolError>, Stop> {
    run_limited("ffmpeg", args, 2 * INPUT_BYTES_MAX, scratch, 0, host)
}

fn run_limited(
    tool: &str,
    args: &str,
    file_bytes_max: u64,
    scratch: &ScratchDir,
    cells_done: u64,
    host: &mut dyn Host,
) -> Result<Result<(), ToolError>, Stop> {
    let create = |name: &str| File::create(scratch.path(name)).map_err(|e| unwritable(&e));
    let (stdout, log) = (create("stdout")?, create("log")?);
    let mut command = Command::new(tool);
    command
        .args(args.split_whitespace())
        .current_dir(&scratch.0)
        .stdin(Stdio::null())
        .stdout(stdout)
        .stderr(log)
        .process_group(0);
    command.env_clear().env("LC_ALL", "C").env("AV_LOG_FORCE_NOCOLOR", "1").env("SVT_LOG", "1");
    if let Some(path) = std::env::var_os("PATH") {
        command.env("PATH", path);
    }
    let child = command.spawn().map_err(|e| Stop::failed("ffmpeg-missing", format!("failed to start {tool}: {e}")))?;
    let mut child = ChildGuard(child);
    limit(&child, file_bytes_max);
    let start = Instant::now();
    loop {
        if let Some(status) = child.0.try_wait().map_err(|e| Stop::failed("tool-lost", e.to_string()))? {
            let result = if status.success() { Ok(()) } else { Err(tool_error(tool, scratch, status)?) };
            // On a full disk, ffmpeg may succeed with a truncated file or fail without a message.
            let reports_full_disk =
                |ToolError(log): &ToolError| DISK_FULL_MESSAGES.iter().any(|message| log.contains(message));
            if disk::is_full(scratch.0.path()) || result.as_ref().is_err_and(reports_full_disk) {
                return Err(disk::full_fault(&format!("{tool} could not write its output")).into());
            }
            return Ok(result);
        }
        host.progress(cells_done)?;
        if start.elapsed() > TIME_MAX {
            return Err(Stop::failed("time-limit", format!("{tool} timed out after {} s", TIME_MAX.as_secs())));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(target_os = "linux")]
fn limit(child: &ChildGuard, file_bytes_max: u64) {
    use rustix::process::{Resource, Rlimit, prlimit};
    let limits = [(Resource::Fsize, file_bytes_max), (Resource::As, MEMORY_BYTES_MAX), (Resource::Core, 0)];
    let Some(pid) = child.pid() else { return };
    for (resource, bytes) in limits {
        // This only fails if the child has already exited.
        let _ = prlimit(Some(pid), resource, Rlimit { current: Some(bytes), maximum: Some(bytes) });
    }
}

#[cfg(not(target_os = "linux"))]
fn limit(_: &ChildGuard, _: u64) {}

fn tool_error(tool: &str, scratch: &ScratchDir, status: std::process::ExitStatus) -> Result<ToolError, Stop> {
    use std::os::unix::process::ExitStatusExt;
    if status.signal() == Some(Signal::XFSZ.as_raw()) {
        return Err(too_large());
    }
    let excerpt = summarize_log(&scratch.path("log")).unwrap_or_default();
    // Do not leak local paths.
    let excerpt = excerpt.replace(&*scratch.0.path().to_string_lossy(), "");
    Ok(ToolError(if excerpt.is_empty() { format!("{tool} failed with {status}") } else { excerpt }))
}

/// Returns a deduplicated log excerpt that keeps the end and the beginning, where the root cause usually is.
pub fn summarize_log(path: &Path) -> io::Result<String> {
    let mut text = Vec::new();
    File::open(path)?.take(LOG_BYTES_MAX).read_to_end(&mut text)?;
    let mut lines: Vec<String> = Vec::new();
    for line in String::from_utf8_lossy(&text).lines().map(without_address) {
        if !line.is_empty() && !line.starts_with("Last message repeated") && !lines.contains(&line) {
            lines.push(line);
        }
        if lines.len() > LINES_MAX {
            lines.remove(LINES_MAX / 2);
        }
    }
    while lines.len() > 2 && lines.iter().map(String::len).sum::<usize>() > EXCERPT_BYTES_MAX {
        lines.remove(lines.len() / 2);
    }
    Ok(lines.join("; "))
}

/// Turns `[h264 @ 0x5581] no frame!` into `[h264] no frame!`, because the address varies between runs.
fn without_address(line: &str) -> String {
    let line: String = line.trim().chars().take(EXCERPT_BYTES_MAX / 4).collect();
    match line.split_once(" @ 0x") {
        Some((name, rest)) => {
            let rest = rest.trim_start_matches(|c: char| c.is_ascii_hexdigit());
            format!("{name}{rest}")
        }
        None => line,
    }
}

/// Formats microseconds as seconds for a command line.
pub fn seconds_arg(us: i64) -> String {
    let (sign, us) = (if us < 0 { "-" } else { "" }, us.unsigned_abs());
    format!("{sign}{}.{:06}", us / 1_000_000, us % 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_projections::adapter::{Blobs, NoBlobs};
    use std::cell::Cell;

    /// Cancels at the third progress report.
    struct CancellingHost(Cell<u32>);

    impl Host for CancellingHost {
        fn progress(&mut self, _: u64) -> Result<(), Stop> {
            self.0.set(self.0.get() + 1);
            if self.0.get() < 3 { Ok(()) } else { Err(Stop::Cancelled) }
        }

        fn blobs(&self) -> &dyn Blobs {
            &NoBlobs
        }
    }

    #[test]
    fn a_cancelled_tool_is_killed_and_its_directory_removed() {
        let scratch = ScratchDir::new().expect("a directory");
        let dir = scratch.path("");
        let mut host = CancellingHost(Cell::default());
        // Any long-running command will do.
        let ended = run("sleep", "1000000", &scratch, 0, &mut host);
        assert!(matches!(ended, Err(Stop::Cancelled)));
        assert!(dir.is_dir());
        drop(scratch);
        assert!(!dir.exists());
    }

    #[test]
    fn log_excerpts_have_no_repeated_lines() {
        let scratch = ScratchDir::new().expect("a directory");
        let flood = "[h264 @ 0x55d0c0] no frame!\n    Last message repeated 7 times\n".repeat(2000);
        let log = format!("[libopus @ 0x7f00] Invalid channel layout 5.1(side)\n{flood}Conversion failed!\n");
        scratch.write("log", log.as_bytes()).expect("a file");
        let expected = "[libopus] Invalid channel layout 5.1(side); [h264] no frame!; Conversion failed!";
        assert_eq!(summarize_log(&scratch.path("log")).expect("a readable log"), expected);
    }

    #[test]
    fn a_failed_tool_and_a_missing_tool_have_different_codes() {
        let scratch = ScratchDir::new().expect("a directory");
        let mut host = forge_kernels::host::Bare;
        let excerpt = run("ls", "no-such-file", &scratch, 0, &mut host).expect("it starts");
        assert!(excerpt.expect_err("it fails").0.contains("no-such-file"));
        let missing = run("no-such-tool", "", &scratch, 0, &mut host);
        assert!(matches!(missing, Err(Stop::Failed { code: "ffmpeg-missing", .. })));
    }
}
