//! The sandbox mode that an agent's owner chooses, and the isolation level that it results in on this machine.

use super::{Isolation, Sandbox, SandboxPolicy, container};
use crate::machine::Finding;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs};

/// How commands and Python functions are confined. Built-in kinds and installers always get the strongest sandbox.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SandboxMode {
    /// Use the strongest isolation that works on this machine. If that cannot restrict tasks' access to files, the
    /// agent accepts no tasks.
    #[default]
    Required,
    /// Use the strongest isolation that works on this machine, and accept tasks even if it cannot restrict their access
    /// to files.
    Auto,
    /// Like `Required`, for an agent in a container of its own. If namespaces are unavailable, tasks may use the
    /// container's `/tmp` and `/dev/shm` ([`Isolation::Container`]), which [`Isolation::Landlock`] would deny.
    Container,
    /// Run tasks without a sandbox, with all the rights of the agent's user ([`Isolation::Host`]).
    Off,
}

impl SandboxMode {
    const ALL: [SandboxMode; 4] = [SandboxMode::Required, SandboxMode::Auto, SandboxMode::Container, SandboxMode::Off];

    /// Returns whether tasks may run even if their access to files cannot be confined.
    pub fn allows_unconfined(self) -> bool {
        matches!(self, SandboxMode::Auto | SandboxMode::Off)
    }

    /// Returns the sandbox for tasks, given the `strongest` that works.
    pub fn select(self, strongest: &Sandbox) -> Sandbox {
        strongest.at(match (self, strongest.isolation()) {
            (SandboxMode::Off, _) => Isolation::Host,
            (SandboxMode::Container, Isolation::Landlock) => Isolation::Container,
            (_, isolation) => isolation,
        })
    }

    /// Checks that this mode is safe to use in this process, with this policy and these volumes.
    ///
    /// # Errors
    /// A message that names the fix.
    pub fn check(self, policy: &SandboxPolicy, volumes: &[PathBuf]) -> Result<(), String> {
        match self {
            SandboxMode::Container => {
                container::check(policy, volumes).map_err(|why| format!("cannot use `--sandbox container`: {why}"))
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for SandboxMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SandboxMode::Required => "required",
            SandboxMode::Auto => "auto",
            SandboxMode::Container => "container",
            SandboxMode::Off => "off",
        })
    }
}

impl FromStr for SandboxMode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<SandboxMode, Self::Err> {
        let mode = SandboxMode::ALL.into_iter().find(|mode| mode.to_string() == text);
        mode.ok_or("expected `required`, `auto`, `container` or `off`")
    }
}

/// Reports how tasks are confined on this machine.
pub fn findings(mode: SandboxMode) -> Vec<Finding> {
    let probed = super::probed(&crate::machine::temp_dir());
    let reason = probed.map_or(super::NO_PROGRAM, |probed| &probed.obstacles);
    let Some(strongest) = probed.and_then(|probed| probed.strongest.as_ref()) else {
        let summary = format!(
            "no isolation level works on this machine, so commands, ffmpeg and NetCDF files are not accepted: {reason}"
        );
        return vec![Finding::error(summary, "start the agent as an ordinary user, with a writable TMPDIR")];
    };
    let isolation = mode.select(strongest).isolation();
    let level = isolation.name();
    let unconfined = format!("{level}: commands run unconfined, and can access everything that their user can");
    vec![match isolation {
        Isolation::Full | Isolation::Namespaces => Finding::ok(level),
        Isolation::Container => Finding::ok(format!("{level}: tasks share this container's /tmp and /dev/shm")),
        Isolation::Landlock => Finding::warning(
            format!("{level}: tasks cannot use /tmp, multiprocessing or chmod ({reason})"),
            namespace_remedy(isolation),
        ),
        Isolation::Host => {
            Finding::warning(unconfined, "use `--sandbox off` only if you trust all users of the project")
        }
        _ if mode.allows_unconfined() => {
            Finding::warning(format!("{unconfined} ({reason})"), namespace_remedy(isolation))
        }
        _ => Finding::error(
            format!("{level}: commands are not accepted, because this machine cannot confine them ({reason})"),
            format!("pass `--sandbox auto` to run them unconfined, or {}", namespace_remedy(isolation)),
        ),
    }]
}

/// Returns advice on how to get a proper sandbox on this machine, where the agent cannot create Linux namespaces.
fn namespace_remedy(isolation: Isolation) -> String {
    let setting = |path| fs::read_to_string(path).unwrap_or_default();
    let is_restricted_by_apparmor = setting("/proc/sys/kernel/apparmor_restrict_unprivileged_userns").trim() == "1"
        || setting("/proc/self/attr/apparmor/current").contains("(enforce)");
    if !cfg!(target_os = "linux") {
        "run the agent on Linux".into()
    } else if container::is_inside() && isolation.has_landlock() {
        "pass `--sandbox container` if this container exists only for the agent, which then deletes new files in /tmp"
            .into()
    } else if container::is_inside() {
        "run the container on Linux 5.13 or later, with Landlock enabled".into()
    } else if is_restricted_by_apparmor && let Ok(program) = std::env::current_exe() {
        format!("have AppArmor allow namespaces, and restart the agent: {}", apparmor_command(&program))
    } else if setting("/proc/sys/kernel/unprivileged_userns_clone").trim() == "0" {
        "allow user namespaces, and restart the agent: sudo sysctl kernel.unprivileged_userns_clone=1".into()
    } else if setting("/proc/sys/user/max_user_namespaces").trim() == "0" {
        "allow user namespaces, and restart the agent: sudo sysctl user.max_user_namespaces=15000".into()
    } else {
        "start the agent where `unshare --map-root-user --pid --fork --mount-proc true` works".into()
    }
}

/// Returns the shell command that installs an AppArmor profile for `program`, like the one in the Debian package.
fn apparmor_command(program: &Path) -> String {
    let path = program.to_string_lossy();
    // The profile's name includes a hash of the path, so that several installations do not overwrite each other's
    // profiles.
    let name = format!("forge-{:.8}", blake3::hash(path.as_bytes()).to_hex().as_str());
    let path = path.replace('\'', r"'\''");
    format!(
        "echo 'abi <abi/4.0>, profile {name} \"{path}\" flags=(unconfined) {{ userns, }}' \
         | sudo tee /etc/apparmor.d/{name} | sudo apparmor_parser --replace"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_level_is_used_only_on_request_and_only_without_namespaces() {
        for mode in SandboxMode::ALL {
            for strongest in Isolation::ALL {
                let is_used = mode.select(&Sandbox::new("forge", strongest)).isolation() == Isolation::Container;
                assert_eq!(
                    is_used,
                    mode == SandboxMode::Container && strongest == Isolation::Landlock,
                    "{mode} {strongest:?}"
                );
            }
        }
    }
}
