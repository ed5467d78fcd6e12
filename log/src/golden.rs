//! Compares encodings with the files in `tests/golden/`, which `UPDATE_GOLDEN=1` regenerates.

use forge_event::digest::hex;

/// Checks that a golden file has exactly these named encodings.
pub fn assert_golden(file: &str, encodings: &[(&str, Vec<u8>)]) {
    let lines = Vec::from_iter(encodings.iter().map(|(name, bytes)| format!("{name} {}\n", hex(bytes))));
    let current = lines.concat();
    let path = format!("{}/tests/golden/{file}", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, &current).expect("write the golden file");
    }
    let golden = std::fs::read_to_string(&path).expect("read the golden file");
    assert_eq!(current, golden, "{file} changed, but nodes of other releases depend on these bytes");
}
