//! The replication links of this process, as evidence that other processes live.
//!
//! A saturated link drops packets, and then TCP stalls single connections for seconds. That can hit the heartbeats, while
//! other connections to the same process still carry data.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use broky_net::http2::Traffic;
use broky_proto::id::Member;
use tokio::time::Instant;

use crate::sync::lock;

/// The open replication links of all workers. Clones share them.
#[derive(Clone, Default, Debug)]
pub struct DataLinks(Arc<Mutex<Vec<Weak<DataLink>>>>);

/// One link. It counts until it is dropped.
#[derive(Debug)]
pub struct DataLink {
    member: Member,
    traffic: Traffic,
}

impl DataLinks {
    /// Adds a direct link to `member`.
    pub fn add(&self, member: Member, traffic: Traffic) -> Arc<DataLink> {
        let link = Arc::new(DataLink { member, traffic });
        let mut links = lock(&self.0);
        links.retain(|link| link.strong_count() > 0);
        links.push(Arc::downgrade(&link));
        link
    }

    /// When the latest byte of each linked process has arrived.
    pub fn heard(&self) -> BTreeMap<Member, Instant> {
        let mut heard = BTreeMap::new();
        for link in lock(&self.0).iter().filter_map(Weak::upgrade) {
            let at = link.traffic.heard_at();
            heard.entry(link.member).and_modify(|latest| *latest = at.max(*latest)).or_insert(at);
        }
        heard
    }

    /// The processes from which a byte has arrived within `time`.
    pub(crate) fn heard_within(&self, time: Duration) -> impl Iterator<Item = Member> + use<> {
        self.heard().into_iter().filter(move |(_, at)| at.elapsed() < time).map(|(member, _)| member)
    }
}
