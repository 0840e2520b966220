//! The reads that see every acknowledged write. They go to the leaders, and the crate `shard` explains them.

use broky_proto::error::Refusal;
use broky_proto::v1::{ErrorCode, ValueRequest};
use broky_proto::{exact_pattern, read};
use bytes::Bytes;

use super::Session;

impl Session {
    /// Reads the retained value of one key. Returns an encoded `ValueResponse`.
    pub(crate) async fn value(&self, ValueRequest { key_partition, key }: ValueRequest) -> Result<Bytes, Refusal> {
        let request = read::value(key_partition, key.clone())?;
        self.worker.clients.access.check_patterns(&self.user, &[exact_pattern(&key)])?;
        self.check_token()?;
        self.worker.clients.service.check_reach(&self.worker.peers, &request.1).map_err(|_| self.refuse_read())?;
        let answer = self.worker.read(request).await.map_err(|refusal| self.dismiss(refusal))?;
        Ok(answer.into_value()?.unwrap_or_default())
    }

    pub(super) fn refuse_read(&self) -> Refusal {
        let reason = "no leader answers the read, because this node is cut off; `stale` allows an old answer";
        self.dismiss(Refusal::new(ErrorCode::NotReady, reason))
    }
}
