//! Reduces Rust source to its code, so that rules do not match inside comments, literals or test modules.

use proc_macro2::{Delimiter, Group, Span, TokenStream, TokenTree};

/// Splits source text into tokens.
pub fn tokens(text: &str) -> TokenStream {
    text.parse().expect("valid Rust tokens")
}

/// Returns `text` with comments and literals replaced by spaces. Line numbers and byte offsets are preserved.
pub fn code(text: &str, keep_tests: bool) -> String {
    let mut code: Vec<u8> = text.bytes().map(|byte| if byte == b'\n' { byte } else { b' ' }).collect();
    visit(tokens(text), keep_tests, &mut |span| {
        let range = span.byte_range();
        code[range.clone()].copy_from_slice(&text.as_bytes()[range]);
    });
    String::from_utf8(code).expect("tokens end on character boundaries")
}

/// Calls `keep` with the span of each identifier, punctuation mark and delimiter.
fn visit(stream: TokenStream, keep_tests: bool, keep: &mut impl FnMut(Span)) {
    let mut tokens = stream.into_iter();
    while let Some(token) = tokens.next() {
        match token {
            TokenTree::Group(group) if group.delimiter() == Delimiter::Bracket && is_doc(group.stream()) => {}
            TokenTree::Group(group) if !keep_tests && is_cfg_test(&group) => {
                tokens.find(|token| match token {
                    TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
                    TokenTree::Punct(punct) => punct.as_char() == ';',
                    _ => false,
                });
            }
            TokenTree::Group(group) => {
                keep(group.span_open());
                visit(group.stream(), keep_tests, keep);
                keep(group.span_close());
            }
            TokenTree::Ident(ident) => keep(ident.span()),
            // A doc comment is lexed as an attribute whose punctuation spans the whole comment.
            TokenTree::Punct(punct) if punct.span().byte_range().len() == 1 => keep(punct.span()),
            TokenTree::Punct(_) | TokenTree::Literal(_) => {}
        }
    }
}

fn is_cfg_test(group: &Group) -> bool {
    group.delimiter() == Delimiter::Bracket && group.stream().to_string().replace(' ', "") == "cfg(test)"
}

fn is_doc(attribute: TokenStream) -> bool {
    matches!(attribute.into_iter().next(), Some(TokenTree::Ident(name)) if name == "doc")
}

/// Finds whole-word occurrences of `word`, as pairs of line number and byte offset.
pub fn words<'c>(code: &'c str, word: &'c str) -> impl Iterator<Item = (usize, usize)> + 'c {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    code.match_indices(word).filter_map(move |(at, _)| {
        let before = &code[..at];
        let after = &code[at + word.len()..];
        let is_substring = (word.starts_with(is_word) && before.ends_with(is_word))
            || (word.ends_with(is_word) && after.starts_with(is_word));
        (!is_substring).then(|| (before.matches('\n').count() + 1, at))
    })
}

#[test]
fn comments_and_literals_are_removed() {
    let text = "//! ä\n/// b\nlet a: &'static str = r#\"c \" ö\"#; /* d */ e('f'); // g\n";
    let code = code(text, true);
    assert_eq!(code.split_whitespace().collect::<String>(), "leta:&'staticstr=;e();");
    assert_eq!((code.len(), words(&code, "e").next()), (text.len(), Some((3, text.find("e(").expect("e")))));
}

#[test]
fn test_items_are_removed() {
    let code = code("fn a() {}\n#[cfg(test)]\nmod tests { fn b() {} }\n#[cfg(test)]\nuse c;\nfn d() {}", false);
    assert_eq!(["a", "b", "c", "d"].map(|name| words(&code, name).count()), [1, 0, 0, 1], "{code}");
}

#[test]
fn substrings_of_longer_words_do_not_match() {
    let lines: Vec<usize> = words("no_std std::a\nxstd::b\nstd::c", "std::").map(|(line, _)| line).collect();
    assert_eq!(lines, [1, 3]);
}
