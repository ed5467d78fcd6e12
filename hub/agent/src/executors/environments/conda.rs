//! Installs conda packages with micromamba, and then wheels with the environment's own pip.
//!
//! The packages' link and activation scripts run too, so a build has only the rights of the job's tasks, plus write
//! access to its prefix. Packages record the prefix's path, so they are installed at their final location.

use super::build::{Builder, CPUS, failed, unwritable};
use super::installed::Installed;
use crate::attempt::AgentHost;
use crate::runner::{Access, Mount, readable, tree};
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use forge_tasks::command::check_path;
use forge_tasks::command::software::{CONFIG_BYTES_MAX, CondaList, Software};
use std::collections::BTreeSet;
use std::io::{self, Read};

const ACTIVATE: &str = include_str!("activate.sh");
const VARIABLES_BYTES_MAX: u64 = 1 << 20;

/// Builds a job's conda environment.
///
/// # Errors
/// If the agent has no micromamba, or a package cannot be downloaded or installed.
pub fn install(
    builder: &Builder,
    conda: &Software,
    has_network: bool,
    host: &mut dyn AgentHost,
) -> Result<Installed, Stop> {
    tracing::info!(packages = conda.name, "building a conda environment");
    let micromamba = super::micromamba().ok_or_else(|| {
        Stop::failed(
            FailureCode::MicromambaNotFound,
            "this agent does not have micromamba, which it needs to install conda packages",
        )
    })?;
    let list = host.blobs().whole(&conda.config, CONFIG_BYTES_MAX)?;
    let list = CondaList::parse(&String::from_utf8_lossy(&list))
        .map_err(|error| failed(&format!("the list of conda packages has invalid variables: {error}")))?;
    let packages: Option<Vec<_>> = list.packages.iter().map(|url| package(url)).collect();
    let wheels: Option<Vec<_>> = list.wheels.iter().map(|name| wheel(name)).collect();
    let (packages, wheels) = match (packages, wheels) {
        (Some(packages), Some(wheels)) if packages.len() + wheels.len() == conda.archives.len() => (packages, wheels),
        _ => {
            return Err(failed(
                "the list of conda packages does not name each archive that was uploaded with the job, or has an \
                 invalid entry",
            ));
        }
    };

    let mut installed = builder.create().map_err(unwritable)?;
    let prefix = installed.prefix().to_string_lossy().into_owned();
    let readable = [readable::for_commands(builder.policy()), vec![micromamba.clone()]].concat();
    let access = Access {
        readable,
        job_software: Some(installed.prefix().into()),
        has_network,
        mounts: vec![Mount { is_writable: true, ..Mount::read_only(prefix.clone()) }],
        ..Access::default()
    };
    let paths = packages.iter().map(|(path, _)| path.clone()).chain(wheels);
    let mut build = builder.start(access, paths.zip(conda.archives.iter().copied()), host)?;

    let [work, home, _] = build.workspace.directories();
    let lines: String = packages.iter().map(|(path, checksum)| format!("file://{work}/{path}{checksum}\n")).collect();
    build.workspace.add_setting("list.txt", &format!("@EXPLICIT\n{lines}")).map_err(unwritable)?;
    build.variables.push(("MAMBA_EXTRACT_THREADS".into(), CPUS.to_string()));
    build.variables.push(("MAMBA_SKIP_RUN_LINK_SCRIPTS".into(), "true".into()));
    let create = [&*micromamba.to_string_lossy(), "create", "--no-rc", "--no-pyc", "--offline", "--yes", "--quiet"];
    let path_options =
        ["--root-prefix", &format!("{work}/cache"), "--prefix", &prefix, "--file", &format!("{home}/list.txt")];
    build.step("micromamba create", build.program(&[&create[..], &path_options].concat()), host)?;
    // The next step must run under the same runner, the helper process that holds the sandbox. Starting a new one is
    // unsafe, because it would create its mount points in folders that a package may have changed.
    if !build.workspace.has_runner() {
        return Err(failed(
            "micromamba left processes or shared memory behind, so the build cannot safely continue in its sandbox",
        ));
    }
    builder.make_executable(&installed)?;

    // As with `conda activate`, the packages' scripts see these variables, and may change them.
    build.variables.extend(list.variables.clone());
    installed.variables = list.variables;
    let mut activate = vec!["bash", "-c", ACTIVATE, "bash", &prefix];
    activate.extend(packages.iter().map(|(path, _)| path.as_str()));
    build.step("activate", build.program(&activate), host)?;

    // The script has listed its variables before and after the activation. Tasks get those that have changed.
    let read = |name| -> io::Result<BTreeSet<(String, String)>> {
        let text = io::read_to_string(tree::open_file(build.workspace.work(), name)?.take(VARIABLES_BYTES_MAX))?;
        Ok(text
            .split('\0')
            .filter_map(|variable| variable.split_once('='))
            .map(|(name, value)| (name.into(), value.into()))
            .collect())
    };
    match (read("before"), read("after")) {
        (Ok(before), Ok(after)) if !after.is_subset(&before) => installed.variables.extend(&after - &before),
        _ => return Err(failed("the environment's activation scripts did not finish")),
    }
    build.finish(installed)
}

/// Given the URL of a conda package, returns the package's path in the build's working directory, and the URL's
/// fragment (`#…`), which holds its checksum. Returns `None` if the URL does not yield a valid path.
fn package(url: &str) -> Option<(String, String)> {
    let (url, checksum) = url.split_at(url.find('#').unwrap_or(url.len()));
    let mut names = url.rsplit('/');
    let file = names.next()?.replace("%21", "!").replace("%2B", "+");
    let platform = names.next()?;
    let path = format!("packages/{platform}/{file}");
    check_path(&path).ok().map(|()| (path, checksum.into()))
}

/// Returns the path of a wheel in the build's working directory.
fn wheel(name: &str) -> Option<String> {
    let path = format!("wheels/{name}");
    let is_valid = name.ends_with(".whl") && !name.contains('/') && check_path(&path).is_ok();
    is_valid.then_some(path)
}
