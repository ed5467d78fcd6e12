//! Builds a virtual environment with uv.
//!
//! A build has network access and the agent owner's credentials for a package index, so it must not execute any
//! package's code. Only wheels are installed, and once the environment contains any, the build never starts that
//! environment's own interpreter.

use super::discovery::Python;
use super::settings::Settings;
use crate::attempt::AgentHost;
use crate::executors::environments::manifest::{self, Depth};
use crate::executors::environments::{Build, Builder, CPUS, DOWNLOADS, Installed, failed, tree_bytes, unwritable};
use crate::runner::{Access, readable, tree};
use forge_event::ProjectId;
use forge_kernels::host::Stop;
use forge_tasks::command::software::{Wheel, is_wheel_name};
use forge_tasks::python::{EXCLUDED_MARKER, is_requirement};
use rustix::fs::{CWD, renameat};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

const PREFIX: &str = "venv";
/// The file in a build's home directory that lists the packages which must not be installed.
const OVERRIDES: &str = "overrides.txt";

/// Locks the folder with uv's download caches against the other builds of this process.
fn lock_downloads() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Builds an environment that has `packages` and their dependencies.
pub fn build(
    builder: &Builder,
    uv: &Path,
    project: ProjectId,
    python: &Python,
    packages: &[String],
    wheels: &[Wheel],
    host: &mut dyn AgentHost,
) -> Result<Installed, Stop> {
    // The hub has checked this too, but a path or a URL would make uv run a package's code.
    if let Some(invalid) = packages.iter().find(|package| !is_requirement(package)) {
        return Err(failed(&format!("{invalid:?} is not a requirement such as `numpy==2.1.0`")));
    }
    if let Some(Wheel { name, .. }) = wheels.iter().find(|wheel| !is_wheel_name(&wheel.name)) {
        return Err(failed(&format!(
            "{name:?} is not the name of a wheel (a Python package file that ends in `.whl`)"
        )));
    }
    tracing::info!(version = %python.version, packages = packages.len(), "building a Python environment");
    let downloads = builder.data.join(DOWNLOADS);
    let lock = lock_downloads();
    // Clearing a large cache leaves at least half of the disk limit for this build.
    if tree_bytes(&downloads) > builder.bytes_max / 2 {
        tree::remove(CWD, &downloads).map_err(unwritable)?;
    }
    std::fs::create_dir_all(&downloads).map_err(unwritable)?;
    let mut build = start(builder, uv, python, wheels, host)?;
    let downloads = builder.downloads(project);
    // Delete the project's download cache if any of its files is missing or has changed. uv does not verify its cache,
    // and would install a damaged package.
    if manifest::verify(&downloads, Depth::Stamps).is_err() {
        tree::remove(CWD, &downloads).map_err(unwritable)?;
    }
    // Move the download cache into the build's sandbox. An error is ignored, because uv then just downloads the
    // packages again.
    let _ = renameat(CWD, &downloads, build.workspace.work(), DOWNLOADS);
    drop(lock);
    let outcome = install(&mut build, &uv.to_string_lossy(), python, packages, wheels, host);
    let lock = lock_downloads();
    let _ = build.move_out(DOWNLOADS, &downloads);
    drop(lock);
    let installed = outcome.and_then(|()| {
        let installed = builder.create().map_err(unwritable)?;
        build.move_out(PREFIX, installed.prefix()).map_err(unwritable)?;
        build.finish(installed)
    });
    // Record the cache's manifest only now. The environment's files are hard links into the cache, so `finish` may have
    // changed the modes of cached files.
    let _ = manifest::write(&downloads, Depth::Stamps);
    installed
}

/// Starts a build's sandbox, with the network and the owner's settings for uv.
fn start<'b>(
    builder: &'b Builder,
    uv: &Path,
    python: &Python,
    wheels: &[Wheel],
    host: &mut dyn AgentHost,
) -> Result<Build<'b>, Stop> {
    let settings = Settings::read();
    let mut readable = readable::for_commands(builder.policy());
    readable.extend_from_slice(&python.readable);
    readable.push(uv.into());
    readable.extend(settings.paths());
    let files = BTreeMap::from_iter(wheels.iter().map(|wheel| (path_of(wheel), wheel.blob)));
    let mut build = builder.start(Access { readable, has_network: true, ..Access::default() }, files, host)?;
    for (path, text) in &settings.files {
        build.workspace.add_setting(path, text).map_err(unwritable)?;
    }
    let [_, home, _] = build.workspace.directories();
    build.variables.extend(settings.variables);
    build.variables.push(("XDG_CONFIG_DIRS".into(), format!("{home}/{}", Settings::SYSTEM)));
    build.variables.push(("UV_CONCURRENT_INSTALLS".into(), CPUS.to_string()));
    if let Ok(path) = std::env::var("LD_LIBRARY_PATH") {
        build.variables.push(("LD_LIBRARY_PATH".into(), path));
    }
    Ok(build)
}

/// Returns the path of a client's wheel in the build's working directory. uv caches wheels by their paths, so the path
/// contains the wheel's digest to keep different wheels of the same name apart.
fn path_of(wheel: &Wheel) -> String {
    format!("wheels/{}/{}", wheel.blob.hex(), wheel.name)
}

/// If the client has uploaded a wheel for the requirement `package`, returns that wheel's path, followed by the
/// requirement's environment marker if it has one. Otherwise returns the requirement unchanged.
fn with_wheel(package: &str, wheels: &[Wheel]) -> String {
    let (requirement, marker) = package.split_at(package.find(" ;").unwrap_or(package.len()));
    match wheels.iter().find(|wheel| wheel.requirement == requirement) {
        Some(wheel) => format!("./{}{marker}", path_of(wheel)),
        None => package.to_owned(),
    }
}

/// Creates a virtual environment in the build's sandbox, installs `packages` and compiles their bytecode.
fn install(
    build: &mut Build<'_>,
    uv: &str,
    python: &Python,
    packages: &[String],
    wheels: &[Wheel],
    host: &mut dyn AgentHost,
) -> Result<(), Stop> {
    let uv = [uv, "--quiet", "--color=never", "--no-python-downloads", "--cache-dir", DOWNLOADS];
    let create = ["venv", "--no-project", "--relocatable", "--python", &python.executable, PREFIX];
    build.step("uv venv", build.program(&[&uv[..], &create].concat()), host)?;
    if packages.is_empty() {
        return Ok(());
    }
    // To compile bytecode, uv would start the environment's interpreter, which runs the wheels' `.pth` files.
    // Symbolic links would lead to uv's cache, which tasks cannot read. uv copies if it cannot link.
    let mut install = vec!["pip", "install", "--no-build", "--no-compile-bytecode", "--link-mode=hardlink"];
    if !wheels.is_empty() {
        // A wheel that is not from an index could depend on any path or URL.
        install.push("--no-deps");
    }
    let packages = Vec::from_iter(packages.iter().map(|package| with_wheel(package, wheels)));
    let packages = Vec::from_iter(packages.iter().map(String::as_str));
    let excluded = Vec::from_iter(packages.iter().copied().filter(|package| package.ends_with(EXCLUDED_MARKER)));
    let [_, home, _] = build.workspace.directories();
    let overrides = format!("{home}/{OVERRIDES}");
    if !excluded.is_empty() {
        build.workspace.add_setting(OVERRIDES, &excluded.join("\n")).map_err(unwritable)?;
        install.extend(["--override", overrides.as_str()]);
    }
    install.extend(["--python", PREFIX, "--"]);
    build.step("uv pip install", build.program(&[&uv[..], &install, &packages].concat()), host)?;
    // Workers cannot write to an environment, so each would compile its modules again. Test suites are about half of
    // the scientific packages. A module without bytecode still works, so this step may fail.
    let compile = [&python.executable, "-I", "-S", "-m", "compileall", "-qq", "-x", "/site-packages/.*/tests/", PREFIX];
    build.run(build.program(&compile), host).map(drop)
}
