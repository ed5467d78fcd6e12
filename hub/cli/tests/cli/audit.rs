//! What `forge audit` says about an export that another release wrote.

use super::Home;
use forge_event::archive::{Header, MAGIC, Reader, Trailer, encode_header, encode_trailer};
use forge_event::{CLUSTER_FORMAT, Digest, Version, codec};
use serde_json::Value;
use std::path::Path;

#[test]
fn export_of_another_format_names_the_release_to_use() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/log.forge");
    let log = std::fs::read(golden).expect("read the golden log");
    let mut batch = Reader::new(&log).expect("an archive").next().expect("a batch").expect("an intact batch").batch;
    batch.version = Version::with_format(CLUSTER_FORMAT + 1);
    let frame = codec::encode_batch(&batch);
    let header = Header { magic: MAGIC, cluster: Digest::of(&frame), before: batch.expected };
    let trailer = Trailer::between(&batch.expected, batch.expected.after(&frame, batch.len()));
    let home = Home::new();
    let file = home.path("newer.forge");
    std::fs::write(&file, [encode_header(&header), frame, encode_trailer(&trailer)].concat())
        .expect("write the export");

    let release = batch.version.release.to_string();
    let json = home.run(&["audit", "verify", &file, "-o", "json"]).with(10).stdout;
    let report: Value = serde_json::from_str(&json).expect("stdout is JSON");
    assert_eq!(report["ok"], false, "{report}");
    assert_eq!(report["ranges"][0]["release"], release, "{report}");
    let text = home.run(&["audit", "verify", &file, "--results", "-o", "table"]).with(10).stdout;
    assert!(text.contains("partly verified") && text.contains(&release), "{text}");
    home.run(&["audit", "serve", &file]).with(1).and_error(&format!("of release {release}"));
}
