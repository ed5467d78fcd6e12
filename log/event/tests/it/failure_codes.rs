//! The failure codes, and their list in the manual.

use forge_event::FailureCode;

const MARKER: &str = "<!-- generated -->\n";

#[test]
fn codes_are_stored_by_name() {
    for (code, _) in FailureCode::SECTIONS.iter().flat_map(|(_, codes)| *codes) {
        let stored = postcard::to_vec(code).expect("a code can be encoded");
        assert_eq!(postcard::from_bytes(&stored), Ok(code.name()));
        assert_eq!(postcard::from_bytes(&stored), Ok(*code));
    }
}

#[test]
fn manual_lists_every_failure_code() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../hub/docs/reference/failures.md");
    let page = std::fs::read_to_string(path).expect("the page exists");
    let (introduction, _) = page.split_once(MARKER).expect("the page has a generated part");
    let mut current = format!("{introduction}{MARKER}");
    for (heading, codes) in FailureCode::SECTIONS {
        current += &format!("## {heading}\n\n| Code | Meaning |\n|---|---|\n");
        current.extend(codes.iter().map(|(code, meaning)| format!("| `{code}` | {meaning} |\n")));
        current += "\n";
    }
    current += "<!-- end -->\n";
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        return std::fs::write(path, current).expect("the page is writable");
    }
    assert_eq!(page, current, "rerun with UPDATE_GOLDEN=1");
}
