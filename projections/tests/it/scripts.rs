//! Runs the scripts in `scripts/` and compares the hub's decisions with their golden transcripts.
//!
//! See `scripts/README.md` for how to write one.

use crate::script::Runner;
use std::path::{Path, PathBuf};

/// Runs a script and returns its text with freshly generated transcripts.
fn run(text: &str) -> String {
    let mut runner = Runner::new();
    let mut blocks = Vec::new();
    for block in text.split("\n\n") {
        let input = block.split("\n----").next().unwrap_or_default().trim_end();
        let mut actual = vec![input.to_string()];
        let commands: Vec<&str> = input.lines().filter(|l| !l.trim().is_empty() && !l.starts_with('#')).collect();
        if !commands.is_empty() {
            commands.into_iter().for_each(|line| runner.run(line));
            actual.push("----".into());
            actual.extend(runner.take_transcript());
        }
        blocks.push(actual.join("\n"));
    }
    runner.verify_log();
    blocks.join("\n\n") + "\n"
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path())
}

#[test]
fn every_script_matches_its_transcript() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts");
    let subjects = entries(&directory).filter(|path| path.is_dir());
    let mut paths: Vec<PathBuf> = subjects.flat_map(|subject| entries(&subject)).collect();
    let strays: Vec<PathBuf> =
        entries(&directory).filter(|path| path.extension().is_some_and(|e| e == "txt")).collect();
    assert!(strays.is_empty(), "move each of these scripts into the folder of its subject: {strays:?}");
    paths.sort();
    assert!(paths.len() >= 15, "only {} scripts in {}", paths.len(), directory.display());
    let mut mismatches = Vec::new();
    for path in paths {
        let text = std::fs::read_to_string(&path).unwrap();
        let Ok(actual) = std::panic::catch_unwind(|| run(&text)) else {
            mismatches.push(format!("{} panicked", path.display()));
            continue;
        };
        if std::env::var_os("UPDATE_SCRIPTS").is_some() {
            std::fs::write(&path, &actual).unwrap();
        } else if actual != text {
            let at = actual.lines().zip(text.lines()).position(|(a, b)| a != b).unwrap_or(0);
            let line = |t: &str| t.lines().nth(at).unwrap_or("").to_string();
            mismatches.push(format!(
                "{}:{}\n  expected: {}\n  actual:   {}",
                path.display(),
                at + 1,
                line(&text),
                line(&actual)
            ));
        }
    }
    assert!(
        mismatches.is_empty(),
        "transcripts differ; rerun with UPDATE_SCRIPTS=1 to accept the changes:\n{}",
        mismatches.join("\n")
    );
}
