//! No work disappears silently: undeclared files, checkpoints and what `--save` makes of them.

use super::run::{forge, start};
use super::*;

#[track_caller]
fn read(home: &Home, path: &str) -> String {
    std::fs::read_to_string(home.path(&format!("project/{path}"))).expect(path)
}

#[test]
fn large_shared_input_is_an_ordinary_file() {
    let contents = "x".repeat(17 << 20);
    let (home, _dev) = start(&[("large", &contents)]);
    let script = "gzip -1 -k large && if [ $FORGE_TASK = 0 ]; then ln -s large copy0; fi";
    forge(&home, "run --each n=1,2 --input large --optional-output copy{task} --save out", script).with(0);
    assert!(read(&home, "out/copy0") == contents, "a link to the input stands for its contents");
}
