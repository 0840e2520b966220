//! Tests of the proxy over real sockets. Plain sockets replace the nodes.

mod faults;
mod links;
mod stand;
