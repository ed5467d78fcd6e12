//! The nodes of a declared cluster found a new one only while none of them has data.

use super::{Invariant, Observation, ensure};

pub struct NoSecondCluster;

impl Invariant for NoSecondCluster {
    fn name(&self) -> &'static str {
        "no_second_cluster"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Founding { host, hosts_with_data } = observation else { return Ok(()) };
        ensure(hosts_with_data.is_empty(), || {
            format!("host {host} founded a cluster, although the hosts {hosts_with_data:?} have data")
        })
    }
}
