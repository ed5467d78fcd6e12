//! Warns about the `#SBATCH` lines of a Slurm script, which are only comments to the shell that runs it.

use super::inputs::{Inputs, Source, relative};
use crate::commands::redirects::in_place_of_sbatch_flag;
use crate::terminal::output::join;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// How much of the start of a file is searched. Slurm reads only the directives before the first command.
const HEADER_BYTES_MAX: u64 = 16 << 10;

/// Returns a warning about the first input that `command` names and that has `#SBATCH` lines.
pub fn warning(command: &[String], inputs: &Inputs) -> Option<String> {
    command.iter().find_map(|word| {
        let input = inputs.files.get(&relative(word)?)?;
        let Source::File(path) = &input.source else { return None };
        // Skip a file that cannot be read. The upload will report the error.
        let header = read_header(path).ok()?;
        let flags = flags_of(&header);
        if flags.is_empty() {
            return None;
        }
        let list = join(flags, ", ", with_counterpart);
        Some(format!("the #SBATCH lines in `{word}` are ignored: {list}"))
    })
}

fn read_header(path: &Path) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(HEADER_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the flags in the `#SBATCH` lines of a script, without their values.
fn flags_of(script: &str) -> Vec<&str> {
    let mut flags = Vec::new();
    for directive in script.lines().filter_map(|line| line.strip_prefix("#SBATCH")) {
        for word in directive.split_whitespace().take_while(|word| !word.starts_with('#')) {
            if word.starts_with("--") {
                flags.extend(word.split('=').next());
            } else if word.starts_with('-') {
                // A short flag may have its value attached, as in `-c4`.
                flags.extend(word.get(..2));
            }
        }
    }
    flags
}

fn with_counterpart(flag: &str) -> String {
    let counterparts = in_place_of_sbatch_flag(flag);
    if counterparts.is_empty() {
        return flag.to_owned();
    }
    format!("{flag} (use {})", counterparts.join(" or "))
}

#[cfg(test)]
mod tests {
    use super::warning;
    use crate::commands::run::inputs::{Inputs, Role};

    fn warning_for(script: &str, command: &str) -> Option<String> {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("job.sh");
        std::fs::write(&path, script).expect("a file");
        let mut inputs = Inputs::default();
        inputs.add(path.to_str().expect("UTF-8"), "job.sh", Role::SHARED).expect("an input");
        let words: Vec<String> = command.split(' ').map(String::from).collect();
        warning(&words, &inputs)
    }

    #[test]
    fn warning_names_each_directive_and_its_counterpart() {
        let script = "#!/bin/bash\n#SBATCH --mem=8G -c4 # not -n\n#SBATCH -o out.txt\n#SBATCH --qos long\nls -l\n";
        for command in ["bash job.sh", "./job.sh"] {
            let text = warning_for(script, command).expect(command);
            assert!(text.ends_with(": --mem (use --memory), -c (use --cpus), -o (use --stdout), --qos"), "{text}");
        }
    }

    #[test]
    fn disabled_directives_and_unused_scripts_cause_no_warning() {
        assert_eq!(warning_for("##SBATCH --mem=8G\n", "bash job.sh"), None);
        assert_eq!(warning_for("#SBATCH --mem=8G\n", "make"), None);
    }
}
