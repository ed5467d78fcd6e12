//! What a node knows about other clusters among its declared names.

/// The declared addresses at which a node of another cluster answers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Split {
    pub addresses: Vec<String>,
    /// Whether those are at least half of the declared addresses. This node's cluster then cannot claim to be the one
    /// that was declared.
    pub is_outnumbered: bool,
}

impl Split {
    /// Describes the problem and its remedy to the operator, or returns `None` if there is no other cluster.
    pub fn warning(&self) -> Option<String> {
        if self.addresses.is_empty() {
            return None;
        }
        Some(format!(
            "The declared nodes are not one cluster, because another cluster answers at {}; choose the cluster to keep, \
             back up the others, and restart their nodes with empty data directories",
            self.addresses.join(" and ")
        ))
    }
}
