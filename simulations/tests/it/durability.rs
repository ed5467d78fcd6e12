//! Files survive the replacement of nodes, the loss of disks and bit rot.

use forge_simulations::{Corpus, Options, run_seed};

#[test]
#[ignore = "simulates whole clusters"]
fn acknowledged_files_survive_every_failure_that_the_cluster_tolerates() {
    let mut corpus = Corpus::default();
    (1..=2).for_each(|seed| corpus.add(&run_seed(seed, Options { durability: true, ..Options::default() })));
    assert!(corpus.failures.is_empty(), "{corpus}");
}
