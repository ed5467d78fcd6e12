//! Installs and removes the systemd user services of hubs, agents and pools.

mod unit;

pub use unit::{Role, Unit};

use crate::local::installed::Program;
use crate::session::contexts::Contexts;
use crate::terminal::fail::{Failure, OTHER, UNAVAILABLE};
use crate::terminal::{output, systemd};
use anyhow::Context;
use forge_agent::machine::{host_label, host_name};
use forge_hub::node::data_dir::write_private;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// How long an installation waits for its service to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const MANAGER_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A user service of this host, which need not be installed.
pub struct Service {
    /// The systemd unit's name. It includes the host name, because several hosts may share a home directory.
    pub name: String,
    unit_file: PathBuf,
    /// The service's environment file. It may hold secrets, so it is stored next to the contexts, which no task can
    /// read.
    environment_file: PathBuf,
}

impl Service {
    pub fn hub(suffix: Option<&str>) -> Result<Service, Failure> {
        Service::new("hub", suffix)
    }

    pub fn agent(suffix: Option<&str>) -> Result<Service, Failure> {
        Service::new("agent", suffix)
    }

    pub fn pool(name: &str) -> Result<Service, Failure> {
        Service::new("pool", Some(name))
    }

    /// Works out a service's name and the paths of its files. It installs nothing.
    fn new(role: &str, suffix: Option<&str>) -> Result<Service, Failure> {
        let suffix = output::join(suffix, "", |suffix| format!("_{suffix}"));
        let name = format!("forge-{role}-{}{suffix}", host_label());
        let units = units_folder().ok_or_else(|| Failure::usage("this user has no home directory"))?;
        let configuration = std::path::absolute(Contexts::directory()?).context("finding the configuration")?;
        let environment_file = configuration.join(format!("{name}.env"));
        Ok(Service { unit_file: units.join(format!("{name}.service")), environment_file, name })
    }

    /// Returns the service's data directory, if it is installed.
    pub fn data(&self) -> Option<PathBuf> {
        unit::data_directory(&fs::read_to_string(&self.unit_file).ok()?)
    }

    pub fn log_command(&self) -> String {
        format!("journalctl --user-unit {}", self.name)
    }

    /// Installs or replaces the service, starts it, and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the service is not ready in time, or if it exits, in which case a new one is removed again.
    pub fn install(&self, unit: &Unit) -> Result<(), Failure> {
        wait_for_manager()?;
        let is_new = self.data().is_none();
        let program = Program::locate()?;
        let text = unit.text(program.path(), &host_name(), &Service::hub(None)?.name, &self.environment_file);
        write(&self.environment_file, &unit.environment())?;
        write(&self.unit_file, &text)?;
        // Enable the unit by its path rather than its name, so that systemd finds it even if its XDG_CONFIG_HOME
        // differs from this shell's.
        systemctl(&["enable", &self.unit_file.to_string_lossy()])?;
        systemctl(&["restart", &self.name])?;
        let outcome = self.wait_until_ready();
        if is_new && outcome.as_ref().is_err_and(|failure| !failure.is_retryable()) {
            self.remove()?;
        }
        outcome.map_err(|failure| failure.with_fix(format!("`{}` shows its log", self.log_command())))
    }

    /// Polls systemd until the service reports that it is ready. Fails if it stops running or takes too long.
    fn wait_until_ready(&self) -> Result<(), Failure> {
        let name = &self.name;
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let shown = systemctl(&["show", "--property=SubState,StatusText", name])?;
            let property = |prefix: &str| shown.lines().find_map(|line| line.strip_prefix(prefix));
            let status = property("StatusText=").filter(|status| !status.is_empty());
            let reason = output::join(status, "", |status| format!(": {status}"));
            if property("SubState=") != Some("running") {
                return Err(Failure::new(OTHER, "service_failed", format!("{name} failed to start{reason}")));
            }
            if status == Some(systemd::READY) {
                return Ok(());
            }
            if Instant::now() > deadline {
                let detail = format!("{name} is installed and keeps trying, but is not ready yet{reason}");
                return Err(Failure::new(UNAVAILABLE, "service_not_ready", detail));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Stops the service and removes it. Its data directory stays.
    pub fn remove(&self) -> Result<(), Failure> {
        systemctl(&["stop", &self.name])?;
        // Clear the unit's failed state, or systemd would keep listing it. The error is ignored, because this command
        // fails for a unit that has no such state.
        let _ = systemctl(&["reset-failed", &self.name]);
        systemctl(&["disable", "--no-reload", &self.name])?;
        delete(&self.environment_file)?;
        delete(&self.unit_file)?;
        systemctl(&["daemon-reload"]).map(drop)
    }
}

/// Returns the unit files of this user's services on all hosts, each with its data directory.
pub fn installed() -> Vec<(PathBuf, PathBuf)> {
    let files = units_folder().into_iter().flat_map(fs::read_dir).flatten().flatten();
    files
        .filter_map(|file| Some((file.path(), unit::data_directory(&fs::read_to_string(file.path()).ok()?)?)))
        .collect()
}

/// Has systemd run this user's services from boot to shutdown, rather than only during a login.
///
/// # Errors
/// Fails without systemd, or if only an administrator may allow that.
pub fn enable_linger() -> Result<(), Failure> {
    if !Path::new("/run/systemd/system").exists() {
        return Err(Failure::new(OTHER, "no_systemd", "cannot install a service: this machine does not run systemd")
            .with_fix(
                "run `forge hub start`, `forge agent run` or `forge pool run` under another service manager, or in \
                 tmux",
            ));
    }
    let uid = rustix::process::getuid().as_raw().to_string();
    let linger = run(Command::new("loginctl").args(["show-user", "--property=Linger", &uid]));
    if linger.is_ok_and(|shown| shown.trim() == "Linger=yes") {
        return Ok(());
    }
    run(Command::new("loginctl").args(["--no-ask-password", "enable-linger", &uid])).map_err(|error| {
        let user = std::env::var("USER").unwrap_or(uid);
        Failure::new(
            OTHER,
            "no_linger",
            format!("cannot enable systemd lingering, so the service would stop when you log out: {error:#}"),
        )
        .with_fix(format!("have an administrator run `sudo loginctl enable-linger {user}`, and try again"))
    })?;
    Ok(())
}

/// Waits for this user's instance of systemd. Without a login session, it starts only when lingering is turned on.
fn wait_for_manager() -> Result<(), Failure> {
    let deadline = Instant::now() + MANAGER_TIMEOUT;
    while let Err(failure) = systemctl(&["show", "--property=Version"]) {
        if Instant::now() > deadline {
            return Err(failure.with_fix("`systemctl status user@$(id -u)` shows why your user services do not run"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Writes a file that only this user can read, and creates its folder if necessary.
pub fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let context = || format!("writing {}", path.display());
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder).with_context(context)?;
    }
    Ok(write_private(path, text.as_bytes()).with_context(context)?)
}

/// Deletes a file if it exists.
pub fn delete(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        deleted => Ok(deleted.with_context(|| format!("deleting {}", path.display()))?),
    }
}

fn units_folder() -> Option<PathBuf> {
    Some(crate::session::xdg_folder("XDG_CONFIG_HOME", ".config")?.join("systemd/user"))
}

fn systemctl(arguments: &[&str]) -> Result<String, Failure> {
    // Set `XDG_RUNTIME_DIR` explicitly, because after `su` or `sudo` it is missing or belongs to another user.
    let runtime = format!("/run/user/{}", rustix::process::getuid().as_raw());
    Ok(run(Command::new("systemctl").env("XDG_RUNTIME_DIR", runtime).arg("--user").args(arguments))?)
}

/// Runs a program, and returns its stdout.
fn run(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    // The libraries of a conda environment or a module can break the system's programs.
    let done = command.env_remove("LD_LIBRARY_PATH").output().with_context(|| format!("running {program}"))?;
    anyhow::ensure!(done.status.success(), "{program}: {}", String::from_utf8_lossy(&done.stderr).trim());
    Ok(String::from_utf8_lossy(&done.stdout).into())
}
