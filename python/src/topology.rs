//! [`Topology`], the cluster map, and [`TopologyWatch`], which yields each new map.

use std::sync::Arc;

use broky_client::{TopologyNode, VBucketId};
use pyo3::prelude::*;

use crate::client::Connection;
use crate::convert::{ToPython, data, record, timeout, to_python_as_is};
use crate::failure::Failure;
use crate::operation::Operation;
use crate::runtime::Guarded;
use crate::source::Source;

/// A snapshot of the cluster map: the nodes, and the leader of each vbucket.
#[pyclass(frozen, module = "broky")]
pub(crate) struct Topology(pub(crate) Arc<broky_client::Topology>);

/// A watch of the Rust client, and the client that it keeps open.
#[pyclass(frozen, module = "broky._native")]
pub(crate) struct TopologyWatch(Guarded<Arc<(Source<broky_client::TopologyWatch>, Arc<Connection>)>>);

to_python_as_is!(Topology);

#[pymethods]
impl Topology {
    /// The id of the cluster. A cluster that is founded anew has another id.
    #[getter]
    fn cluster_id(&self) -> String {
        self.0.cluster_id.to_string()
    }

    /// The version of the map. Higher is newer.
    #[getter]
    fn version(&self) -> u64 {
        self.0.map_version.0
    }

    /// The nodes of the cluster.
    #[getter]
    fn nodes(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.0.nodes.clone().to_python(py)
    }

    /// The number of vbuckets.
    #[getter]
    fn vbuckets(&self) -> u16 {
        self.0.vbuckets()
    }

    /// The limit for an encoded message, in bytes. `None` when the node reports none.
    #[getter]
    fn message_bytes_max(&self) -> Option<usize> {
        self.0.message_bytes_max()
    }

    /// The vbucket of messages with this partition key, or with this key and no partition key.
    fn vbucket_of(&self, partition: &Bound<'_, PyAny>) -> PyResult<u16> {
        Ok(self.0.vbucket_of(data("partition", partition)?.as_bytes(), b"").0)
    }

    /// The leader of a vbucket. `None` while it has none.
    fn leader(&self, py: Python<'_>, vbucket: u16) -> PyResult<Py<PyAny>> {
        self.0.leader(VBucketId(vbucket)).map(|(node, _)| node.clone()).to_python(py)
    }
}

impl TopologyWatch {
    pub(crate) fn start(connection: &Arc<Connection>) -> Result<Self, Failure> {
        let source = Source::new("client", connection.client.watch_topology()?);
        Ok(Self(Guarded::new(connection.runtime, Arc::new((source, Arc::clone(connection))))))
    }
}

#[pymethods]
impl TopologyWatch {
    fn receive(&self, limit: Option<&Bound<'_, PyAny>>) -> PyResult<Operation> {
        let (watch, limit) = (self.0.with(Arc::clone)?, timeout(limit)?);
        Ok(Operation::local(self.0.runtime, async move { watch.0.next(limit).await.map(Topology) }))
    }
}

impl ToPython for TopologyNode {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        record(py, "NodeInfo", (self.name, self.address, self.zone, self.incarnation.0))
    }
}
