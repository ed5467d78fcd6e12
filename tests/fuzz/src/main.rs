//! Runs the target named by `FUZZ_TARGET` under libFuzzer, after writing its seeds to the directory `corpus`.
#![no_main]

use forge_fuzz::{TARGETS, Target};
use std::sync::LazyLock;

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|target| target.name == name).unwrap_or_else(|| {
        // `check.sh` reads this list.
        TARGETS.iter().for_each(|target| println!("{}", target.name));
        eprintln!("unknown target `{name}`");
        std::process::exit(2)
    })
});

fn write_seeds() {
    for (name, bytes) in TARGET.corpus() {
        std::fs::write(format!("corpus/{name}"), bytes).expect("write a seed");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(), |bytes: &[u8]| {
    TARGET.run(bytes);
});
