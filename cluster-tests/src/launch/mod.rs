//! The launcher of nodes, for all Rust tests and the chaos harness.
//!
//! A [`NodeSpec`] describes a node: its ports, its cluster and its flags. These modules run such a description:
//!
//! - [`node`] runs one `broky serve` for a test, and [`cluster`] runs several.
//! - [`embedded`] runs nodes inside the process of a test.
//! - [`supervisor`] runs the processes or containers of the chaos harness, and returns errors where the others panic.
//!
//! Each process is a [`Child`], and each fixed port comes from [`free_address`].
//! The cluster of `broky demo` and `broky chaos` belongs to the product, and is in `cli/src/local`.

mod child;
pub mod cluster;
pub mod embedded;
pub mod node;
mod spec;
pub mod supervisor;

pub use self::child::Child;
pub use self::spec::{NodeSpec, VBUCKETS, free_address};
