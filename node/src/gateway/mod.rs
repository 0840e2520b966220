//! Gateways: the client protocols.

pub(crate) mod grpc;
pub(crate) mod sniff;
