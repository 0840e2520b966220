//! Reports for operators: the status of the cluster, the audit, and the exchange of reports between nodes.

pub(crate) mod audit;
pub(crate) mod disk;
pub(crate) mod exchange;
pub(crate) mod risks;
pub(crate) mod status;
