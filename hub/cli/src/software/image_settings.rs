//! Finds the settings of an image that Docker would apply to a command, and that a task does not get.
//!
//! Source: `config.md` of the OCI Image Format Specification, and Docker's additions to it.

use forge_tasks::command::software::is_task_variable;
use serde_json::Value;

/// Keys of an image's configuration that are ignored without a warning, because `docker run IMAGE COMMAND` ignores them
/// too. The command replaces `Cmd`, and the other keys describe the image or how it was built.
const INERT: &str = "ArgsEscaped AttachStderr AttachStdin AttachStdout Cmd Domainname Hostname Image Labels OnBuild \
    OpenStdin Shell StdinOnce Tty";

/// Returns a warning for each key of an image's `config` that is not honoured.
pub fn warnings(config: &Value) -> Vec<String> {
    let Some(settings) = config.as_object() else { return Vec::new() };
    let mut warnings = Vec::new();
    for (key, value) in settings {
        if is_set(value)
            && let Some(reason) = why_ignored(key, value)
        {
            warnings.push(format!("the image's `{key}` {value} has no effect: {reason}"));
        }
    }
    let variables = config["Env"].as_array().into_iter().flatten();
    let names = variables.filter_map(|variable| variable.as_str()?.split('=').next());
    for name in names.filter(|name| is_task_variable(name)) {
        warnings.push(format!("the image's variable `{name}` has no effect: the agent sets it"));
    }
    warnings
}

/// Returns why a task does not get an image's setting, or `None` if there is nothing to warn about.
fn why_ignored(key: &str, value: &Value) -> Option<&'static str> {
    match key {
        "Env" => None,
        "WorkingDir" if value == "/" => None,
        "StopSignal" if value == "SIGTERM" => None,
        "Entrypoint" => Some("if the entrypoint is needed, put it at the start of the command"),
        "WorkingDir" => Some("a task starts in its own folder, so name the image's files by absolute paths"),
        "User" => Some("a task runs as an unprivileged user"),
        "Volumes" => Some("a task can write only its own folder, HOME, /tmp and the job's volumes"),
        "ExposedPorts" => Some("no ports are published"),
        "StopSignal" | "StopTimeout" => {
            Some("a task is always stopped with SIGTERM, and has the job's grace period to exit")
        }
        "Healthcheck" => Some("health checks are not run, and a task is judged by its exit code"),
        _ if INERT.split(' ').any(|inert| inert == key) => None,
        _ => Some("it is not supported"),
    }
}

/// Returns whether an image's setting has a value. Docker writes a zero value for many keys that an image does not set.
fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_u64() != Some(0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => items.iter().any(is_set),
        Value::Object(entries) => !entries.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_setting_that_a_task_lacks_is_reported() {
        let config = json!({"Cmd": ["sh"], "Entrypoint": ["init"], "Env": ["A=1", "HOME=/app"], "ExposedPorts": {"80": {}},
            "Healthcheck": {"Test": ["true"]}, "Labels": {"a": "b"}, "Novel": 1, "StopSignal": "SIGQUIT", "User": "app",
            "Volumes": {"/data": {}}, "WorkingDir": "/app"});
        let warnings = warnings(&config);
        let keys = Vec::from_iter(warnings.iter().filter_map(|warning| warning.split('`').nth(1)));
        assert_eq!(keys.join(" "), "Entrypoint ExposedPorts Healthcheck Novel StopSignal User Volumes WorkingDir HOME");
    }

    #[test]
    fn defaults_are_not_reported() {
        let config = json!({"Entrypoint": [""], "User": "", "Volumes": null, "WorkingDir": "/", "Memory": 0});
        assert_eq!(warnings(&config), [""; 0]);
    }
}
