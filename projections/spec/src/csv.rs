//! The cells of every CSV file that Forge Hub writes.

use alloc::format;
use alloc::string::String;

/// Returns whether a spreadsheet would execute a cell. A sign or `@` can also start a formula, but one that acts needs
/// a function call, the `|` of a program, or the `!` of another sheet. So `-O2` is only text.
fn is_executable(text: &str) -> bool {
    let text = text.trim_start();
    text.starts_with('=') && text != "=" || text.starts_with(['+', '-', '@']) && text.contains(['(', '|', '!'])
}

/// Quotes a cell where necessary, and puts an apostrophe before one that a spreadsheet would execute.
pub fn cell(text: &str) -> String {
    let guard = if is_executable(text) { "'" } else { "" };
    if text.contains([',', '"', '\n', '\r']) || !guard.is_empty() {
        format!("\"{guard}{}\"", text.replace('"', "\"\""))
    } else {
        text.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_quoted_and_never_formulas() {
        assert_eq!(cell("call, strike 100"), "\"call, strike 100\"");
        for formula in ["=1+1", "\t=A1", " =A1", "@SUM(A1)", "-2+3+cmd|x!A0", "+HYPERLINK(A1)", "+Other!A1"] {
            assert_eq!(cell(formula), format!("\"'{formula}\""));
        }
    }

    #[test]
    fn values_that_only_start_like_a_formula_stay_as_written() {
        for text in ["-12.5", "-O2", "+", "-", "=", "--std=c++17", "@anna", "-Infinity", "-10.4506 ± 0.0013", "f(x)"] {
            assert_eq!(cell(text), text);
        }
    }
}
