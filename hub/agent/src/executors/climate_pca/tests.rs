//! Tests with the files that `tests/oracles/netcdf.py` made: the same field, saved in many ways.

use super::run;
use forge_adapters::climate_pca::ClimatePca;
use forge_conformance::{MemoryBlobs, MemoryHost, TestJob};
use forge_kernels::host::Stop;
use forge_projections::adapter::{Adapter, JobProgress, PlanHints};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;

/// All files by name.
fn files() -> BTreeMap<String, Vec<u8>> {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/oracles/data/netcdf");
    let files = fs::read_dir(folder).expect("the folder is there").map(|file| {
        let file = file.expect("a file");
        (file.file_name().into_string().expect("ASCII"), fs::read(file.path()).expect("the file can be read"))
    });
    files.collect()
}

fn spec(blobs: &MemoryBlobs, members: &[&[u8]], var: &str) -> Value {
    let members: Vec<String> = members.iter().map(|bytes| blobs.keep(bytes).to_string()).collect();
    json!({"members": members, "layout": "netcdf", "var": var, "lat": "from_file", "weights": "sqrt_cos_lat", "modes": 3,
        "mask": "fill", "outputs": ["eofs", "pcs", "reconstruction"]})
}

#[test]
fn the_result_does_not_depend_on_the_file_format() {
    let (files, blobs) = (files(), MemoryBlobs::default());
    let document = |name: &str, groupings: Vec<Option<u64>>| {
        let var = if name == "group.nc" { "model/run/t" } else { "t" };
        let spec = spec(&blobs, &[&files[name]], var);
        let bench = TestJob { adapter: &ClimatePca, spec, groupings, blobs: &blobs, run: &run };
        String::from_utf8(bench.check()).expect("a document is text")
    };
    let classic = document("classic.nc", vec![None]);
    assert!(classic.contains(r#""n":12,"p":35,"#), "{classic}");
    assert!(files.len() > 10);
    for name in files.keys() {
        assert_eq!(document(name, vec![None]), classic, "{name}");
    }
    assert_eq!(document("packed.nc", vec![Some(1), Some(11), Some(1000)]), classic);
}

#[test]
fn members_may_have_different_formats() {
    let (files, blobs) = (files(), MemoryBlobs::default());
    let document = |names: [&str; 3]| {
        let spec = spec(&blobs, &names.map(|name| files[name].as_slice()), "t");
        TestJob { adapter: &ClimatePca, spec, groupings: vec![None], blobs: &blobs, run: &run }.check()
    };
    let mixed = document(["packed.nc", "classic.nc", "packed.nc"]);
    assert_eq!(mixed, document(["classic.nc", "latest.nc", "classic_packed.nc"]));
}

/// Failure code and explanation of an agent; `None` if it converts the file.
fn fault(blobs: &MemoryBlobs, bytes: &[u8], var: &str) -> Option<(&'static str, String)> {
    let spec = ClimatePca.check_spec(&spec(blobs, &[bytes], var), None).expect("a good spec").spec;
    ClimatePca.check_inputs(&spec, blobs).expect("agents look at such files");
    let hints = PlanHints { shard_cells: None, slots: 1 };
    let plan = ClimatePca.plan(&JobProgress::new(&spec), hints, blobs).expect("agents look at such files");
    match run(&ClimatePca.payload(&spec, &plan.body, 0), &mut MemoryHost::new(blobs)) {
        Ok(_) => None,
        Err(Stop::Failed { code, detail }) => Some((code, detail)),
        Err(other) => panic!("{other:?}"),
    }
}

#[test]
fn an_unknown_variable_gets_a_suggestion() {
    let (files, blobs) = (files(), MemoryBlobs::default());
    let told = |name: &str, var: &str| fault(&blobs, &files[name], var).expect("there is no such variable");
    let (code, detail) = told("packed.nc", "tt");
    assert_eq!((code, &*detail), ("unknown-variable", "the file has no variable `tt`; did you mean `t`?"));
    assert!(told("group.nc", "t").1.ends_with("did you mean `model/run/t`?"));
    assert!(told("packed.nc", "precipitation").1.contains("the variables are: "));
    assert_eq!(told("packed.nc", "season").0, "not-numeric");
}

#[test]
fn damaged_files_never_crash_the_agent() {
    let (files, blobs) = (files(), MemoryBlobs::default());
    for name in ["packed.nc", "latest.nc"] {
        let whole = &files[name];
        for cut in (8..whole.len()).step_by(whole.len() / 40) {
            let (code, _) = fault(&blobs, &whole[..cut], "t").expect("a file that is cut cannot be read");
            assert!(ClimatePca.is_permanent(code), "{code}");
        }
        for at in (8..whole.len()).step_by(whole.len() / 150) {
            let mut damaged = whole.clone();
            damaged[at] ^= 0xff;
            if let Some((code, detail)) = fault(&blobs, &damaged, "t") {
                assert!(ClimatePca.is_permanent(code), "{code}: {detail}");
            }
        }
    }
}
