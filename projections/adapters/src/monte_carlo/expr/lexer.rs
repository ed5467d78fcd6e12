//! Splits an expression into tokens.

use super::ExprFault;
use alloc::format;
use alloc::string::String;
use forge_event::FailureCode;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Token<'a> {
    Number(f64),
    Name(&'a str),
    Symbol(&'static str),
    End,
}

/// The operators and punctuation of the expression language. Longer operators come first, so that `<=` is not parsed as
/// `<`.
const SYMBOLS: [&str; 16] = ["<=", ">=", "==", "!=", "&&", "||", "+", "-", "*", "/", "^", "(", ")", ",", "<", ">"];

/// Operators from other languages, each with the equivalent that an error message suggests instead.
const FOREIGN: [(&str, &str); 8] =
    [("**", "^"), ("=", "=="), ("&", "&&"), ("|", "||"), ("!", "!="), ("?", "if(c, a, b)"), ("[", "("), ("]", ")")];

#[derive(Debug)]
pub(super) struct Lexer<'a> {
    text: &'a str,
    /// Byte offset into `text`.
    at: usize,
}

impl<'a> Lexer<'a> {
    pub fn new(text: &'a str) -> Self {
        Lexer { text, at: 0 }
    }

    /// Returns the next token and its byte offset.
    ///
    /// # Errors
    /// If the text at the current position is not a valid token.
    pub fn next(&mut self) -> Result<(Token<'a>, usize), ExprFault> {
        let rest = self.text[self.at..].trim_start_matches([' ', '\t', '\r', '\n']);
        let start = self.text.len() - rest.len();
        self.at = start;
        let Some(first) = rest.chars().next() else { return Ok((Token::End, start)) };
        if first.is_ascii_digit() || first == '.' {
            return self.number(rest, start);
        }
        if first.is_ascii_alphabetic() || first == '_' {
            let length = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
            self.at = start + length;
            return Ok((Token::Name(&rest[..length]), start));
        }
        // `**` must not be read as two multiplications, so it is left to be rejected below.
        let known = if rest.starts_with("**") { None } else { SYMBOLS.iter().find(|s| rest.starts_with(**s)) };
        if let Some(symbol) = known {
            self.at = start + symbol.len();
            return Ok((Token::Symbol(symbol), start));
        }
        let foreign = FOREIGN.iter().find(|(foreign_symbol, _)| rest.starts_with(foreign_symbol));
        let (shown, fix) = match foreign {
            Some((foreign_symbol, replacement)) => (String::from(*foreign_symbol), format!("use `{replacement}`")),
            None => (first.escape_debug().collect(), String::new()),
        };
        Err(self.fault(start, format!("unexpected `{shown}`"), &fix))
    }

    /// Reads the number at the start of `rest`, which is the text from byte offset `start` on.
    fn number(&mut self, rest: &'a str, start: usize) -> Result<(Token<'a>, usize), ExprFault> {
        let count_digits = |from: usize| rest[from..].bytes().take_while(u8::is_ascii_digit).count();
        let mut length = count_digits(0);
        if rest[length..].starts_with('.') {
            length += 1 + count_digits(length + 1);
        }
        if rest[length..].starts_with(['e', 'E']) {
            let sign_length = usize::from(rest[length + 1..].starts_with(['+', '-']));
            match count_digits(length + 1 + sign_length) {
                0 => return Err(self.fault(start, "exponent has no digits".into(), "add digits, as in 1e-3")),
                count => length += 1 + sign_length + count,
            }
        }
        if rest[length..].starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_' || c == '.') {
            let detail = format!("unexpected `{}` after a number", rest[length..].chars().next().unwrap_or(' '));
            return Err(self.fault(start + length, detail, "insert an operator"));
        }
        let number = rest[..length].parse::<f64>();
        let Ok(number) = number else { return Err(self.fault(start, "expected a digit next to `.`".into(), "")) };
        if number.is_infinite() {
            return Err(self.fault(start, "number is too large for a double".into(), ""));
        }
        self.at = start + length;
        Ok((Token::Number(number), start))
    }

    /// Returns a `bad_expression` error at byte offset `at`.
    pub fn fault(&self, at: usize, detail: String, fix: &str) -> ExprFault {
        self.fault_of(FailureCode::BadExpression, at, detail, fix)
    }

    /// Returns an error with the given code at byte offset `at`.
    pub fn fault_of(&self, code: FailureCode, at: usize, detail: String, fix: &str) -> ExprFault {
        let position = self.text[..at].chars().count() + 1;
        ExprFault { position, code, detail, fix: fix.into() }
    }
}
