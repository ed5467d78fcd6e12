//! Repository-wide lint rules, run as tests. A failing test prints each violation as `file:line: message`.

mod conventions;
mod cycles;
mod graph;
mod layers;
mod planted;
mod prose;
mod purity;
mod shell;
mod source;
mod tree;
mod wording;

#[derive(Debug, PartialEq, Eq)]
pub struct Violation {
    pub path: String,
    /// The line number, starting at 1, or 0 for the whole file.
    pub line: usize,
    pub what: String,
}

impl Violation {
    pub fn at(path: &str, line: usize, what: impl Into<String>) -> Violation {
        Violation { path: path.to_owned(), line, what: what.into() }
    }

    pub fn of(path: &str, what: impl Into<String>) -> Violation {
        Violation::at(path, 0, what)
    }
}

/// Fails the test if there are any violations, listing all of them.
pub fn assert_none(violations: Vec<Violation>) {
    let lines: Vec<String> = violations
        .iter()
        .map(|v| match v.line {
            0 => format!("{}: {}", v.path, v.what),
            line => format!("{}:{line}: {}", v.path, v.what),
        })
        .collect();
    assert!(lines.is_empty(), "{} violations\n{}", lines.len(), lines.join("\n"));
}
