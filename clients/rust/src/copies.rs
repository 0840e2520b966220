//! Reads the copies of one node, for `broky backup`.

use std::sync::Arc;

use broky_proto::v1::{CopiesRequest, CopiesResponse};

use crate::client::Client;
use crate::stream::ask;
use crate::subscription::SubscribeError;
use crate::transport::Method;

impl Client {
    /// Reads a page of the copies of the node at `address`. When that node fails, another one may answer, so check
    /// `node_incarnation` in the response.
    ///
    /// # Errors
    /// See [`SubscribeError`].
    #[doc(hidden)]
    pub async fn copies(&self, address: &str, request: &CopiesRequest) -> Result<CopiesResponse, SubscribeError> {
        let address = Arc::<str>::from(address);
        Ok(ask(&self.shared, Method::Copies, request, move || Some(address.clone())).await?)
    }
}
