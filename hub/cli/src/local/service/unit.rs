//! The text of a user service's unit and environment file.
//!
//! Source: `systemd.syntax(7)`, `systemd.service(5)` and `systemd.exec(5)`.

use crate::terminal::output::join;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Starts the line that records the data directory. systemd ignores settings that start with `X-`.
const DATA_SETTING: &str = "X-ForgeData=";
/// How long systemd waits for an agent beyond its drain timeout.
const STOP_MARGIN: Duration = Duration::from_secs(30);

/// What a service runs.
pub enum Role {
    Hub,
    Agent { drain_timeout: Duration },
    Pool,
}

/// A user service.
pub struct Unit {
    pub role: Role,
    /// The absolute path of the data directory.
    pub data: PathBuf,
    /// The arguments of the service's command, other than `--data`.
    pub options: Vec<String>,
    pub variables: BTreeMap<String, String>,
}

impl Unit {
    /// Returns the unit file. `hub` is the name of the hub's service on this `host`, whether or not it is installed.
    pub(super) fn text(&self, program: &Path, host: &str, hub: &str, environment_file: &Path) -> String {
        let (role, after_line, settings) = match self.role {
            // Do not restart after a conflict with another node (7) or a storage failure (74): both need an operator.
            Role::Hub => ("hub", String::new(), "ExecReload=kill -HUP $MAINPID\nRestartPreventExitStatus=7 74".into()),
            Role::Agent { drain_timeout } => ("agent", format!("After={hub}.service\n"), agent_settings(drain_timeout)),
            // `KillMode=process` stops only the pool itself, so the SSH sessions of its busy machines survive a
            // restart. Exit code 6 is an authorization failure, which a restart would not fix.
            Role::Pool => {
                ("pool", format!("After={hub}.service\n"), "RestartPreventExitStatus=6\nKillMode=process".into())
            }
        };
        let verb = if matches!(self.role, Role::Hub) { "start --no-create" } else { "run" };
        let data = self.data.display();
        let program = quote(&program.to_string_lossy());
        let mut options = self.options.clone();
        if !matches!(self.role, Role::Pool) {
            options.insert(0, format!("--data={data}"));
        }
        // systemd expands `$` and `%` unless they are doubled.
        let options = join(&options, " ", |word| quote(word).replace('$', "$$"));
        let environment_file = environment_file.to_string_lossy().replace('%', "%%");
        format!(
            "# Written by `forge {role} install`. Run that again to change it.
[Unit]
Description=Forge Hub {role}
# Other machines may share this home directory.
ConditionHost={host}
# Keep trying, in case a disk is mounted late.
StartLimitIntervalSec=0
{after_line}{DATA_SETTING}{data}

[Service]
ExecStart={program} {role} {verb} {options}
EnvironmentFile={environment_file}
NotifyAccess=main
Restart=on-failure
RestartSec=10
LimitNOFILE=65536
{settings}

[Install]
WantedBy=default.target
"
        )
    }

    /// Returns the environment file.
    pub(super) fn environment(&self) -> String {
        let escape = |value: &str| value.replace('\\', "\\\\").replace('"', "\\\"");
        join(&self.variables, "", |(name, value)| format!("{name}=\"{}\"\n", escape(value)))
    }
}

/// Returns the `[Service]` settings that only an agent needs. The agent's packaged unit file has comments that explain
/// them.
fn agent_settings(drain_timeout: Duration) -> String {
    let stop_s = drain_timeout.saturating_add(STOP_MARGIN).as_secs();
    format!(
        "RestartPreventExitStatus=6
KillMode=mixed
TimeoutStopSec={stop_s}
OOMPolicy=continue
Delegate=cpu memory pids
TasksMax=infinity
Slice=background.slice
CPUWeight=20"
    )
}

/// Returns the data directory that a unit file records, if it is one of ours.
pub(super) fn data_directory(text: &str) -> Option<PathBuf> {
    text.lines().find_map(|line| line.strip_prefix(DATA_SETTING)).map(PathBuf::from)
}

/// Quotes a word of a command line.
fn quote(word: &str) -> String {
    let escaped = word.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n").replace('\r', "\\r");
    format!("\"{}\"", escaped.replace('%', "%%"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_expands_nothing_in_options_and_variables() {
        let awkward = r#"a "b" \ $c %h"#;
        let variables = [("A".to_owned(), awkward.to_owned())].into();
        let unit = Unit { role: Role::Hub, data: "/my data".into(), options: vec![awkward.into()], variables };
        let text = unit.text(Path::new("/bin/forge"), "lab1", "forge-hub-lab1", Path::new("/env"));
        assert!(
            text.contains(r#"="/bin/forge" hub start --no-create "--data=/my data" "a \"b\" \\ $$c %%h""#),
            "{text}"
        );
        assert_eq!(data_directory(&text).as_ref(), Some(&unit.data));
        assert_eq!(unit.environment().trim_end(), r#"A="a \"b\" \\ $c %h""#);
    }

    #[test]
    fn agent_has_the_settings_of_the_packaged_unit() {
        let packaged = include_str!("../../../../packaging/systemd/forge-agent.service");
        let is_shared = |line: &&str| !line.starts_with("Restart") && !line.starts_with("Slice=");
        for line in agent_settings(Duration::from_secs(300)).lines().filter(is_shared) {
            assert!(packaged.lines().any(|other| other == line), "{line}");
        }
    }
}
