//! Selects a planted bug. This file belongs to no crate: `build.sh` adds it to a copy of `forge-event`, as `planted`.

extern crate std;

/// Returns whether the variable `PLANTED_BUG` names this bug.
pub fn is(name: &str) -> bool {
    static SELECTED: std::sync::OnceLock<std::string::String> = std::sync::OnceLock::new();
    SELECTED.get_or_init(|| std::env::var("PLANTED_BUG").unwrap_or_default()) == name
}
