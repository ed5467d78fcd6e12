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
/// If `CI=true` or `FORGE_NO_SKIPS=1`, where a missing tool must not pass for a success.
#[track_caller]
pub fn skip(reason: &str) {
    let is_set = |name, value| std::env::var_os(name).is_some_and(|actual| actual == value);
    assert!(!is_set("CI", "true") && !is_set("FORGE_NO_SKIPS", "1"), "this run may not skip a test: {reason}");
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
    let installed = find_above_test(&format!("tools/{name}"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&path).map(|folder| folder.join(name));
    let found = installed.into_iter().chain(on_path).find(|program| program.is_file());
    if found.is_none() {
        skip(&format!("{name} is not installed; run tests/install-tools"));
    }
    found
}

/// Returns the path of a program that Cargo has built along with the tests, such as `forge-runner`.
///
/// Integration tests have `CARGO_BIN_EXE_<name>` for this. Unit tests and libraries do not.
///
/// # Panics
/// If the program has not been built.
#[track_caller]
pub fn built_program(name: &str) -> PathBuf {
    find_above_test(name).unwrap_or_else(|| panic!("{name} has not been built; run `cargo test --workspace`"))
}

/// Looks for a file in each folder above the test binary, starting with the nearest. How deep in `target` that binary
/// lies depends on the version of Cargo.
fn find_above_test(relative_path: &str) -> Option<PathBuf> {
    let test = std::env::current_exe().ok()?;
    test.ancestors().skip(1).map(|folder| folder.join(relative_path)).find(|path| path.is_file())
}
