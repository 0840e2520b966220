//! `broky._native`: the Rust client as a Python module. The package in `package/broky` wraps it twice, for blocking code
//! and for asyncio.
//!
//! One background thread does all I/O ([`runtime`]). It never takes the GIL and holds no Python object. A call that
//! must wait returns an [`operation::Operation`], which a Python thread or task then waits for. Calls that need not
//! wait, such as a pipelined push or taking a delivered message, run directly on the Python thread.
//!
//! **Invariant:** this crate holds no rule of the protocol. Retries, positions and settlements are in `broky-client`.

#![deny(missing_docs)]

mod bell;
mod client;
mod convert;
mod exit;
mod failure;
mod group;
mod job;
mod lease;
mod listing;
mod lock;
mod logs;
mod message;
mod operation;
mod options;
mod producer;
mod queue;
mod runtime;
mod sockets;
mod source;
mod subscription;
mod tokens;
mod topology;

/// The native part of the package broky. Not a public interface.
#[pyo3::pymodule(gil_used = true)]
mod _native {
    #[pymodule_export]
    use crate::bell::Bell;
    #[pymodule_export]
    use crate::client::{Client, connect, finish};
    #[pymodule_export]
    use crate::exit::{close_gate, forget_threads};
    #[pymodule_export]
    use crate::group::Member;
    #[pymodule_export]
    use crate::job::Job;
    #[pymodule_export]
    use crate::lock::Lock;
    #[pymodule_export]
    use crate::logs::{LogReader, start};
    #[pymodule_export]
    use crate::message::{Message, Outgoing};
    #[pymodule_export]
    use crate::operation::{Operation, Wakeups};
    #[pymodule_export]
    use crate::producer::{Producer, Ticket};
    #[pymodule_export]
    use crate::queue::{Queue, Resend};
    #[pymodule_export]
    use crate::runtime::{claim, provoke_panic};
    #[pymodule_export]
    use crate::sockets::inherited_sockets;
    #[pymodule_export]
    use crate::subscription::{Subscription, token_covers};
    #[pymodule_export]
    use crate::tokens::TokenRequests;
    #[pymodule_export]
    use crate::topology::{Topology, TopologyWatch};

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
