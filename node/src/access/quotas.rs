//! Turns the keys `retained_max` and `share` of the access file into [`Quota`]s.

use std::sync::Arc;

use broky_delivery::{Quota, is_system_key};
use broky_host::permission::{Entry, Permission};
use broky_proto::units::parse_bytes;
use broky_shard::Budget;

use super::user::User;

/// The quotas of all users.
#[derive(Default, Debug)]
pub(super) struct Quotas(Vec<(Arc<Quota>, Scope)>);

/// The data that a quota counts.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Scope {
    keys: Permission,
    /// Only a share has this.
    groups: Option<Permission>,
}

impl Quotas {
    /// Adds the quotas of one table. `earlier` has those from before the reload.
    pub(super) fn add(
        &mut self,
        name: &str,
        user: &User,
        [retained_max, share]: [&Option<toml::Value>; 2],
        earlier: &Self,
    ) -> Result<(), String> {
        if let Some(value) = retained_max {
            let scope = Scope { keys: user.counted_keys(), groups: None };
            self.0.push(earlier.reuse_or_create(name, user, size("retained_max", value)?, scope));
        }
        if let Some(value) = share {
            let mut keys = user.counted_keys();
            // Every service may push to all inboxes, so system keys belong to no user.
            keys.0.retain(|entry| !matches!(entry, Entry::Exact(key) | Entry::Prefix(key) if is_system_key(key)));
            self.check_overlap(&keys, &user.groups)?;
            let scope = Scope { keys, groups: Some(user.groups.clone()) };
            self.0.push(earlier.reuse_or_create(name, user, size("share", value)?, scope));
        }
        Ok(())
    }

    pub(super) fn all(&self) -> Vec<Arc<Quota>> {
        self.0.iter().map(|(quota, _)| quota.clone()).collect()
    }

    /// Checks that a node with this memory can reserve all shares.
    pub(super) fn check_memory(&self, memory_bytes: usize) -> Result<(), String> {
        let shares = self.0.iter().filter(|(quota, _)| quota.is_share());
        let sum = shares.map(|(share, _)| share.bytes_max).fold(0, usize::saturating_add);
        let max = Budget::reserved_bytes_max(memory_bytes);
        if sum <= max {
            return Ok(());
        }
        Err(format!(
            "the shares add up to {sum} bytes, but this node can reserve {max} bytes, a quarter of its --memory; \
             lower the shares, or raise --memory"
        ))
    }

    fn check_overlap(&self, keys: &Permission, groups: &Permission) -> Result<(), String> {
        for (other, scope) in &self.0 {
            let Some(other_groups) = &scope.groups else { continue };
            for (kind, own, others) in [("keys", keys, &scope.keys), ("groups", groups, other_groups)] {
                if own.overlaps(others) {
                    return Err(format!(
                        "this share has {kind} in common with the share of {}; separate the permissions, or give \
                         only one of the two a share",
                        other.name
                    ));
                }
            }
        }
        Ok(())
    }

    /// Reuses an unchanged quota, so that the shards need not count its values again.
    fn reuse_or_create(&self, name: &str, user: &User, bytes_max: usize, scope: Scope) -> (Arc<Quota>, Scope) {
        let known =
            self.0.iter().find(|(it, counted)| (it.user, it.bytes_max, counted) == (user.id, bytes_max, &scope));
        known.cloned().unwrap_or_else(|| {
            let Scope { keys, groups } = scope.clone();
            let mut quota = Quota::new(user.id, name.to_owned(), bytes_max, move |key| keys.allows(key));
            if let Some(groups) = groups {
                quota = quota.into_share(move |group| groups.allows(group));
            }
            (Arc::new(quota), scope)
        })
    }
}

fn size(key: &str, value: &toml::Value) -> Result<usize, String> {
    let bytes = value.as_str().and_then(|size| parse_bytes(size.trim()).ok());
    bytes.ok_or_else(|| format!("{key} must be a size, such as \"10MiB\""))
}
