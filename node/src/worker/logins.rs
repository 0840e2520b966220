//! The users of one connection. A proxy can send the calls of many users on it.
//!
//! The list has every user with an open call, so that the node can close the connection when an operator removes one.
//! Users of the access file stay in the list. The subjects of signed tokens are countless, so they leave it, and count
//! towards their limit of connections only during a call. So does each user behind a proxy, which keeps idle connections for all.

use std::sync::Arc;
use std::sync::Weak;

use broky_proto::error::Refusal;
use broky_proto::v1::ErrorCode;
use http::HeaderMap;

use crate::access::{Access, CountedConnection, Credential, User};

/// How many different users may make calls on one connection.
const USERS_MAX: usize = 4_096;
/// A proxy usually adds one of these headers.
pub(crate) const PROXY_HEADERS: [&str; 4] = ["forwarded", "via", "x-forwarded-for", "x-forwarded-proto"];
/// With this header, a proxy asks for frequent pings. Its short time-out for reads then ends only the calls of a frozen node.
pub(crate) const PINGS_HEADER: &str = "broky-pings";

#[derive(Default)]
pub(super) struct Logins {
    users: Vec<(Credential, Arc<User>)>,
    /// One guard for each user with a limit. It counts this connection towards that limit.
    counted: Vec<Weak<CountedConnection>>,
    /// The guards that last as long as the connection.
    lasting: Vec<Arc<CountedConnection>>,
}

impl Logins {
    pub(super) fn find(&self, credential: &Credential) -> Option<Arc<User>> {
        self.users.iter().find(|(known, user)| known == credential && !user.has_expired()).map(|(_, user)| user.clone())
    }

    pub(super) fn latest(&self) -> Option<&User> {
        self.users.last().map(|(_, user)| &**user)
    }

    pub(super) fn add(&mut self, credential: Credential, user: Arc<User>) -> Result<(), Refusal> {
        self.users.retain(|(_, user)| is_in_use(user));
        if self.users.len() >= USERS_MAX {
            let reason = format!("this connection has served {USERS_MAX} users: open another one");
            return Err(Refusal::new(ErrorCode::LimitExceeded, reason));
        }
        // Most connections have one user.
        self.users.reserve_exact(self.users.is_empty().into());
        self.users.push((credential, user));
        Ok(())
    }

    /// Counts the connection towards the limit of a user, at least until the result is dropped.
    pub(super) fn count(
        &mut self,
        access: &Access,
        user: &User,
        headers: &HeaderMap,
    ) -> Result<Option<Arc<CountedConnection>>, Refusal> {
        let Some(meter) = &user.meter else { return Ok(None) };
        if let Some(known) = self.counted.iter().filter_map(Weak::upgrade).find(|counted| counted.is_of(meter)) {
            return Ok(Some(known));
        }
        let counted = Arc::new(access.count_connection(user, meter)?);
        self.counted.retain(|counted| counted.strong_count() > 0);
        self.counted.push(Arc::downgrade(&counted));
        let has_proxy =
            headers.contains_key(PINGS_HEADER) || PROXY_HEADERS.iter().any(|name| headers.contains_key(*name));
        self.lasting.extend((user.grant.is_none() && !has_proxy).then(|| counted.clone()));
        Ok(Some(counted))
    }

    /// Counts the connection among the joins of a user instead, until the result is dropped.
    pub(super) fn count_join(
        &mut self,
        access: &Access,
        user: &User,
    ) -> Result<Option<Arc<CountedConnection>>, Refusal> {
        let Some(meter) = &user.meter else { return Ok(None) };
        let counted = access.count_connection(user, meter.joins())?;
        self.lasting.clear();
        Ok(Some(Arc::new(counted)))
    }

    /// Whether a user was removed, or has other permissions now.
    pub(super) fn has_changed(&mut self, access: &Access) -> bool {
        self.users.retain(|(_, user)| is_in_use(user));
        !self.users.iter().all(|(credential, user)| access.is_unchanged(credential, user))
    }
}

fn is_in_use(user: &Arc<User>) -> bool {
    user.grant.is_none() || Arc::strong_count(user) > 1
}
