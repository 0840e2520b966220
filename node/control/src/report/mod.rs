//! Reports for operators: the status of the cluster, and the exchange of reports between nodes.

pub(crate) mod exchange;
pub(crate) mod risks;
pub(crate) mod status;
