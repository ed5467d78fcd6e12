//! Commands that delete or overwrite something.

use super::*;

#[test]
fn replacing_a_context_is_reported() {
    let home = Home::new();
    let add = |url| home.run(&["context", "set", "prod", "--url", url]).with(0);
    assert_eq!(add("http://old:7400").stderr, "");
    assert_eq!(add("http://old:7400").stderr, "");
    add("http://new:7400").and_error("replaced context prod (http://old:7400");
}

#[test]
fn deleting_inputs_includes_the_files_in_a_manifest() {
    let home = Home::new();
    let mut dev = home.start_dev(0);
    dev.line();
    let put = |name: &str, contents: &[u8]| {
        std::fs::write(home.path(name), contents).expect("a file");
        home.run(&["blob", "put", &home.path(name)]).with(0).stdout.trim().to_owned()
    };
    let header = format!("{:117}\n", "{'descr': '<f8', 'fortran_order': False, 'shape': (6, 5), }");
    let matrix = [&b"\x93NUMPY\x01\x00\x76\x00"[..], header.as_bytes(), &[0; 240]].concat();
    let listed = put("listed", &matrix);
    let other = put("other", b"unrelated");
    let manifest = put("manifest", format!("{listed} sst.npy\n").as_bytes());
    let spec = format!("manifest={manifest}");
    home.run(&["submit", "--detach", "climate_pca", &spec, "layout=npy", "weights=none", "modes=1"]).with(0);
    home.run(&["cancel", "last"]).with(0);
    home.run(&["job", "delete", "last", "--inputs"]).with(0);
    for (digest, code) in [(listed, 5), (manifest, 5), (other, 0)] {
        home.run(&["blob", "list", &digest]).with(code);
    }
}
