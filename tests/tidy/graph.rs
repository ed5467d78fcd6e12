//! Rules for the crate dependency graph.

use crate::purity::PURE;
use crate::tree::{TREE, root};
use crate::{Violation, assert_none};
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::Command;
use std::sync::LazyLock;

/// A package in the build graph.
pub struct Package {
    pub id: String,
    pub name: String,
    pub version: String,
    /// Path of the library's root module.
    pub library: Option<String>,
}

static METADATA: LazyLock<Value> = LazyLock::new(|| {
    let version = cargo(&["-vV"]);
    let version = String::from_utf8_lossy(&version);
    let host = version.lines().find_map(|line| line.strip_prefix("host: ")).expect("cargo prints its host");
    // Packages for other platforms may not have been downloaded.
    let metadata = ["metadata", "--offline", "--locked", "--format-version", "1", "--filter-platform", host];
    serde_json::from_slice(&cargo(&metadata)).expect("cargo writes JSON")
});

fn cargo(arguments: &[&str]) -> Vec<u8> {
    let output = Command::new(env!("CARGO")).current_dir(root()).args(arguments).output().expect("run cargo");
    assert!(output.status.success(), "cargo {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub fn packages() -> Vec<Package> {
    let packages = list(&METADATA["packages"]).iter().map(|p| {
        let is_library = |t: &&Value| list(&t["kind"]).iter().any(|k| matches!(text(k), "lib" | "rlib"));
        let library = list(&p["targets"]).iter().find(is_library).map(|t| text(&t["src_path"]).to_owned());
        Package {
            id: text(&p["id"]).into(),
            name: text(&p["name"]).into(),
            version: text(&p["version"]).into(),
            library,
        }
    });
    packages.collect()
}

/// Returns the transitive dependencies of `name`, including its dev-dependencies if `dev` is set.
fn dependencies(name: &str, dev: bool) -> BTreeSet<String> {
    let packages = packages();
    let id = |name: &str| packages.iter().find(|p| p.name == name).map(|p| p.id.clone());
    let start = id(name).unwrap_or_else(|| panic!("{name} is a package"));
    let mut seen = BTreeSet::new();
    let mut open = vec![start.clone()];
    while let Some(at) = open.pop() {
        let node = list(&METADATA["resolve"]["nodes"]).iter().find(|n| text(&n["id"]) == at);
        for dep in node.map_or(&[][..], |n| list(&n["deps"])) {
            let shipped = list(&dep["dep_kinds"]).iter().any(|k| text(&k["kind"]) != "dev");
            if (shipped || (dev && at == start)) && seen.insert(text(&dep["pkg"]).to_owned()) {
                open.push(text(&dep["pkg"]).to_owned());
            }
        }
    }
    packages.into_iter().filter(|p| seen.contains(&p.id)).map(|p| p.name).collect()
}

#[test]
fn crates_have_no_forbidden_dependencies() {
    // (crate, directory, forbidden dependencies, whether the rule also applies to its tests)
    let rules: [(&str, &str, &[&str], bool); 6] = [
        ("forge-hub", "hub/server", &["forge-kernels", "forge-agent", "forge-cli", "forge-simulations"], true),
        (
            "forge-log",
            "log",
            &[
                "forge-contract",
                "forge-projections",
                "forge-spec",
                "forge-tasks",
                "forge-adapters",
                "forge-protocol",
                "forge-hub",
            ],
            true,
        ),
        ("forge-network", "log/network", &["forge-log", "forge-protocol", "openraft", "redb"], true),
        ("forge-agent", "hub/agent", &["forge-hub", "forge-log", "forge-projections", "openraft", "redb"], false),
        (
            "forge-client",
            "hub/interfaces/client",
            &["forge-hub", "forge-agent", "forge-log", "forge-projections"],
            true,
        ),
        (
            "forge-api",
            "hub/interfaces/api",
            &["forge-hub", "forge-log", "forge-projections", "openraft", "tokio"],
            false,
        ),
    ];
    let mut violations = Vec::new();
    for (name, dir, forbidden, dev) in rules {
        let found = dependencies(name, dev);
        let manifest = format!("{dir}/Cargo.toml");
        let bad = forbidden.iter().filter(|other| found.contains(**other));
        violations.extend(bad.map(|other| Violation::of(&manifest, format!("{name} depends on {other}"))));
    }
    for (dir, name) in PURE {
        let pure: Vec<&str> = PURE.iter().map(|(_, name)| *name).collect();
        let manifest = format!("{dir}/Cargo.toml");
        let impure =
            dependencies(name, false).into_iter().filter(|n| n.starts_with("forge-") && !pure.contains(&n.as_str()));
        violations
            .extend(impure.map(|other| Violation::of(&manifest, format!("pure crate {name} depends on {other}"))));
    }
    assert_none(violations);
}

#[test]
fn openraft_is_only_used_by_the_log() {
    let mut violations = Vec::new();
    let outside = |path: &str| TREE.crate_of(path) != "log";
    for file in TREE.files.iter().filter(|f| f.path.ends_with("/Cargo.toml") && outside(&f.path)) {
        for (at, line) in file.text.lines().enumerate().filter(|(_, l)| l.trim_start().starts_with("openraft")) {
            violations.push(Violation::at(&file.path, at + 1, format!("only log/ may depend on `{}`", line.trim())));
        }
    }
    assert_none(violations);
}

#[test]
fn every_crate_uses_the_workspace_lints_and_licence() {
    let mut violations = Vec::new();
    for dir in &TREE.crates {
        let path = format!("{dir}/Cargo.toml");
        let Some(file) = TREE.file(&path) else { continue };
        let squeezed: String = file.text.split_whitespace().collect();
        for (wanted, what) in [
            ("[lints]workspace=true", "`[lints] workspace = true` is missing"),
            ("license.workspace=true", "`license.workspace = true` is missing"),
            ("publish.workspace=true", "`publish.workspace = true` is missing"),
        ] {
            // The workspace's lints forbid `unsafe`, which this one crate needs to call a driver.
            let has_own_lints = dir == "hub/agent/opencl" && wanted.starts_with("[lints]");
            if !squeezed.contains(wanted) && !has_own_lints {
                violations.push(Violation::of(&path, what));
            }
        }
    }
    let root = TREE.file("Cargo.toml").map_or("", |f| f.text.as_str());
    if !root.contains("license = \"MIT OR Apache-2.0\"") {
        violations.push(Violation::of("Cargo.toml", "the licence is not `MIT OR Apache-2.0`"));
    }
    for dir in &TREE.crates {
        if !root.contains(&format!("\"{dir}\"")) {
            violations
                .push(Violation::of("Cargo.toml", format!("{dir} is not listed explicitly in `workspace.members`")));
        }
    }
    assert_none(violations);
}

#[test]
fn every_dependency_comes_from_the_public_registry() {
    let lock = &TREE.file("Cargo.lock").expect("Cargo.lock is checked in").text;
    let wanted = "source = \"registry+https://github.com/rust-lang/crates.io-index\"";
    let violations = lock.lines().enumerate().filter(|(_, l)| l.starts_with("source = ") && *l != wanted);
    assert_none(violations.map(|(at, l)| Violation::at("Cargo.lock", at + 1, l)).collect());
}
