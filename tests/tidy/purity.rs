//! Pure crates are `no_std`: they have no access to clocks, files, sockets, threads or randomly seeded maps.

use crate::graph::{self, Package};
use crate::source::words;
use crate::tree::{TREE, root};
use crate::{Violation, assert_none};
use std::process::Command;

/// The directory and name of each pure crate.
pub const PURE: [(&str, &str); 8] = [
    ("log/event", "forge-event"),
    ("projections/contract", "forge-contract"),
    ("projections", "forge-projections"),
    ("projections/spec", "forge-spec"),
    ("projections/tasks", "forge-tasks"),
    ("projections/adapters", "forge-adapters"),
    ("hub/interfaces/protocol", "forge-protocol"),
    ("hub/agent/kernels", "forge-kernels"),
];

#[test]
fn pure_crates_do_not_use_std() {
    let mut violations = Vec::new();
    for (dir, _) in PURE {
        let lib = format!("{dir}/src/lib.rs");
        let source = TREE.sources.iter().find(|s| s.path == lib);
        if !source.is_some_and(|s| s.code.contains("#![no_std]")) {
            violations.push(Violation::of(&lib, "a pure crate must declare `#![no_std]`"));
        }
        let own = format!("{dir}/src/");
        for source in TREE.of_crate(dir).filter(|s| s.path.starts_with(&own)) {
            for (line, _) in words(&source.shipped, "extern crate std") {
                violations.push(Violation::at(&source.path, line, "`std` in a pure crate: pass a value instead"));
            }
        }
    }
    assert_none(violations);
}

#[test]
fn dependencies_of_pure_crates_do_not_link_std() {
    let mut violations = Vec::new();
    let packages = graph::packages();
    for (dir, name) in PURE {
        let manifest = format!("{dir}/Cargo.toml");
        for (package, version, features) in dependencies(name) {
            let with_std = features.split(',').find(|f| matches!(*f, "std" | "use-std"));
            if let Some(feature) = with_std {
                violations
                    .push(Violation::of(&manifest, format!("{package} {version} has its `{feature}` feature enabled")));
            }
            let found = packages.iter().find(|p| p.name == package && p.version == version);
            if !found.is_some_and(is_no_std) {
                violations.push(Violation::of(&manifest, format!("{package} {version} is not a `no_std` crate")));
            }
        }
    }
    assert_none(violations);
}

fn is_no_std(package: &Package) -> bool {
    let Some(root) = &package.library else { return false };
    std::fs::read_to_string(root).is_ok_and(|text| text.contains("no_std"))
}

/// Returns the name, version and features of everything a crate links when built on its own.
fn dependencies(name: &str) -> Vec<(String, String, String)> {
    let output = Command::new(env!("CARGO"))
        .current_dir(root())
        .args(["tree", "--offline", "--locked", "-p", name, "-e", "normal,no-proc-macro"])
        // `pulp` needs the standard library to detect the CPU, which affects speed but never results.
        .args((name == "forge-kernels").then_some("--prune=pulp"))
        .args(["--prefix", "none", "--no-dedupe", "-f", "{p} |{f}"])
        .output()
        .expect("run cargo");
    assert!(output.status.success(), "cargo tree -p {name}: {}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).expect("cargo writes UTF-8");
    let mut found: Vec<(String, String, String)> = text
        .lines()
        .filter(|line| !line.is_empty())
        .map(|line| {
            let (package, features) = line.split_once('|').expect("the output format contains `|`");
            let mut words = package.split(' ');
            let name = words.next().expect("a package has a name");
            let version = words.next().expect("a package has a version").trim_start_matches('v');
            (name.to_owned(), version.to_owned(), features.to_owned())
        })
        .collect();
    found.sort();
    found.dedup();
    assert!(found.len() > 3, "cargo tree -p {name} listed too few dependencies");
    found
}
