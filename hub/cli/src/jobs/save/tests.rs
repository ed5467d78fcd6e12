//! Tests of saving outputs.

use super::*;

#[test]
fn outputs_never_replace_each_other() {
    let directory = tempfile::tempdir().expect("a directory");
    let folder = Folder::create(directory.path()).expect("a folder");
    let save = |tally: &mut Tally, contents: &str, may_replace| {
        let mut staged = folder.stage("a").expect("a file");
        staged.file.write_all(contents.as_bytes()).expect("a write");
        let is_saved = tally.commit(staged, OnConflict::replace_if(may_replace)).is_ok();
        (is_saved, std::fs::read_to_string(directory.path().join("a")).expect("a file"))
    };
    let mut tally = Tally::default();
    assert_eq!(save(&mut tally, "one", true), (true, "one".into()));
    assert_eq!(save(&mut tally, "two", true), (false, "one".into()));
    assert_eq!(save(&mut Tally::default(), "one", false), (true, "one".into()));
    assert_eq!(save(&mut Tally::default(), "two", false), (false, "one".into()));
    assert_eq!(save(&mut Tally::default(), "two", true), (true, "two".into()));
}
