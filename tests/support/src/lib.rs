//! What the tests of all crates share: the rules for slow and skipped tests, and a lossy network.

mod lossy_proxy;

pub use lossy_proxy::{Counts, LossyProxy};

use std::io::Write;
use std::path::PathBuf;

/// Returns whether `FORGE_FULL=1` asks for larger sizes and more cases.
///
/// A test that is slow at any size is `#[ignore]`d.
pub fn is_full() -> bool {
    std::env::var_os("FORGE_FULL").is_some_and(|value| value == "1")
}

/// Reports that the current test, or a part of it, cannot run on this machine.
///
/// # Panics
/// If `CI=true`, where a missing tool must not pass for a success.
#[track_caller]
pub fn skip(reason: &str) {
    assert!(std::env::var_os("CI").is_none_or(|value| value != "true"), "cannot skip a test with CI=true: {reason}");
    skip_on_this_host(reason);
}

/// Like [`skip`], but allowed in CI, for a requirement on the kernel or the hardware that nothing can install.
pub fn skip_on_this_host(reason: &str) {
    let line = format!("SKIPPED {}: {reason}\n", std::thread::current().name().unwrap_or_default());
    // The test harness would capture `eprintln!`, and show it only if the test failed.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Finds a program in `target/tools` or on the `PATH`, or [skips](skip) the test and returns `None`.
#[track_caller]
pub fn tool(name: &str) -> Option<PathBuf> {
    // Test binaries are in `target/PROFILE/deps`.
    let installed = std::env::current_exe().ok().and_then(|test| Some(test.ancestors().nth(3)?.join("tools")));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = installed.into_iter().chain(std::env::split_paths(&path));
    let found = folders.map(|folder| folder.join(name)).find(|program| program.is_file());
    if found.is_none() {
        skip(&format!("{name} is not installed; run tests/install-tools"));
    }
    found
}
