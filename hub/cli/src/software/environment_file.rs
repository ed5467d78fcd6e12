//! Reads the parts of a conda environment file that micromamba's solver ignores, such as `pip:` and `variables`. Every
//! key either takes effect or produces a warning.

use anyhow::{Context as _, bail, ensure};
use forge_tasks::command::software::{CondaList, is_task_variable};
use serde::Deserialize;
use serde_norway::Value;
use std::collections::BTreeMap;

/// How conda-lock adds a pip requirement to an explicit list.
const LOCKED_PIP_PREFIX: &str = "# pip ";

#[derive(PartialEq, Debug, Default)]
pub struct EnvironmentFile {
    pub name: Option<String>,
    /// The URLs of an explicit list, which needs no solver.
    pub explicit: Option<Vec<String>>,
    /// Lines in the format of `requirements.txt`.
    pub pip: Vec<String>,
    pub variables: BTreeMap<String, String>,
    /// One message for each setting that has no effect, with the reason.
    pub warnings: Vec<String>,
}

impl EnvironmentFile {
    /// Parses YAML, an explicit list or a plain list of specs. Like micromamba, it recognises YAML by the extension of
    /// `path`.
    pub fn parse(path: &str, text: &str) -> anyhow::Result<EnvironmentFile> {
        let text = text.trim_start_matches('\u{feff}');
        if text.lines().any(|line| line.trim() == "@EXPLICIT") {
            EnvironmentFile::parse_explicit(text)
        } else if path.ends_with(".yml") || path.ends_with(".yaml") {
            EnvironmentFile::parse_yaml(text)
        } else {
            // A plain list has only specs, which micromamba reads from the file itself.
            Ok(EnvironmentFile::default())
        }
    }

    /// Parses an `@EXPLICIT` list of package URLs, with the pip requirements that conda-lock adds as comments.
    fn parse_explicit(text: &str) -> anyhow::Result<EnvironmentFile> {
        let CondaList { packages, wheels, variables } = CondaList::parse(text).context("invalid variables")?;
        ensure!(
            wheels.is_empty(),
            "the file names wheels, but not where they come from; pass the environment file, or the output of `forge \
             software resolve`"
        );
        let pip = text.lines().filter_map(|line| line.strip_prefix(LOCKED_PIP_PREFIX));
        let pip = pip.filter(|line| line.contains(" @ ") || line.contains("==")).map(String::from).collect();
        Ok(EnvironmentFile { explicit: Some(packages), pip, variables, ..EnvironmentFile::default() })
    }

    /// Reads the name, the `pip:` section and the variables of an `environment.yml`, and notes the keys that have no
    /// effect.
    fn parse_yaml(text: &str) -> anyhow::Result<EnvironmentFile> {
        let document: Value = serde_norway::from_str(text).context("invalid YAML")?;
        let keys = document.as_mapping().context("expected a YAML mapping")?;
        let dependencies = document["dependencies"].as_sequence().context("expected a list of `dependencies`")?;
        let mut file = EnvironmentFile::default();
        for (key, value) in keys.iter().filter(|(_, value)| !value.is_null()) {
            match scalar(key).unwrap_or_default().as_str() {
                // micromamba reads the channels from the file itself.
                "channels" => {}
                "dependencies" => file.add_sections(dependencies)?,
                "name" => file.name = Some(scalar(value).context("`name` must be a string")?),
                "variables" => file.add_variables(text)?,
                "prefix" => {
                    file.ignore("prefix", "each agent chooses its own prefix, which tasks find in CONDA_PREFIX")
                }
                "platforms" => file.ignore("platforms", "packages are chosen for the agents' platform"),
                key => file.ignore(key, "expected `name`, `channels`, `dependencies` or `variables`"),
            }
        }
        Ok(file)
    }

    /// Collects the `pip:` section among the dependencies, and rejects sections that cannot be installed.
    fn add_sections(&mut self, dependencies: &[Value]) -> anyhow::Result<()> {
        for (key, value) in dependencies.iter().filter_map(Value::as_mapping).flatten() {
            match scalar(key).unwrap_or_default().as_str() {
                "pip" if value.is_null() => {}
                "pip" => {
                    let lines: Option<Vec<String>> =
                        value.as_sequence().and_then(|lines| lines.iter().map(scalar).collect());
                    self.pip.extend(lines.context("`pip` must be a list of strings")?);
                }
                // A platform selector such as `sel(linux): gcc` needs no handling here, because micromamba evaluates
                // it.
                key if key.starts_with("sel(") && value.as_str().is_some() => {}
                key => bail!("`dependencies` has a section `{key}`, which cannot be installed; expected `pip`"),
            }
        }
        Ok(())
    }

    /// Adds the `variables` section of the YAML document `text`. It is parsed a second time, into strings, so that a
    /// value such as `1.10` does not become the number 1.1.
    fn add_variables(&mut self, text: &str) -> anyhow::Result<()> {
        #[derive(Deserialize)]
        struct Document {
            variables: BTreeMap<String, String>,
        }
        for (name, value) in serde_norway::from_str::<Document>(text)?.variables {
            let is_valid = !name.is_empty() && !name.contains(['=', '\0']) && !value.contains('\0');
            ensure!(is_valid, "`variables.{name}` is not a valid environment variable");
            if is_task_variable(&name) || matches!(name.as_str(), "PATH" | "CONDA_PREFIX") {
                self.ignore(&format!("variables.{name}"), "the agent sets it");
            } else {
                self.variables.insert(name, value);
            }
        }
        Ok(())
    }

    fn ignore(&mut self, key: &str, why: &str) {
        self.warnings.push(format!("`{key}` has no effect: {why}"));
    }
}

/// Returns a YAML string, number or Boolean as text, and `None` for any other value.
fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(flag) => Some(flag.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_honoured_or_reported() {
        let text = "{name: fit, prefix: env, chanels: [a], channels: [b], variables: {A: 1.10, B: 2, HOME: c},
            dependencies: [jq, sel(win): d, pip: [six, -r more.txt]]}";
        let file = EnvironmentFile::parse("e.yml", text).expect("a valid file");
        assert_eq!(file.name.as_deref(), Some("fit"));
        assert_eq!(file.pip, ["six", "-r more.txt"]);
        assert_eq!(serde_json::json!(file.variables), serde_json::json!({"A": "1.10", "B": "2"}));
        let reported = Vec::from_iter(file.warnings.iter().filter_map(|warning| warning.split('`').nth(1)));
        assert_eq!(reported, ["prefix", "chanels", "variables.HOME"]);
    }

    #[test]
    fn what_cannot_be_installed_is_rejected() {
        for (text, expected) in [
            ("dependencies: [npm: [a]]", "`npm`"),
            ("dependencies: [pip: six]", "`pip` must be a list"),
            ("dependencies: []\nvariables: {A: [1]}", "variables.A"),
            ("package: []", "`dependencies`"),
            ("@EXPLICIT\n# forge-wheel: a.whl", "forge software resolve"),
        ] {
            let error = EnvironmentFile::parse("e.yml", text).expect_err(text).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn explicit_list_keeps_its_variables_and_pip_requirements() {
        let variables = BTreeMap::from([("A".to_string(), "two\nlines ".to_string())]);
        let list = CondaList { packages: vec!["a.conda".into()], wheels: Vec::new(), variables };
        let text = format!("{list}# pip is pinned below\n# pip six @ six.whl\n");
        let file = EnvironmentFile::parse("e.lock", &text).expect("a valid list");
        assert_eq!((file.explicit, file.variables), (Some(list.packages), list.variables));
        assert_eq!(file.pip, ["six @ six.whl"]);
    }
}
