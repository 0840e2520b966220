//! Groups the messages of a batch by target: the shard or node that stores them.

use broky_proto::id::Epoch;
use broky_proto::wire::Entry;

use super::router::Target;

/// The messages of a batch, grouped by the shard or node that stores them. Most batches have only one such target. The
/// variant `One` handles them without a copy: it borrows the batch's `entries`, and `seen` counts those added so far.
pub(crate) enum Groups<'a> {
    One { entries: &'a [Entry], seen: usize, to: Option<Target>, epochs: Vec<Epoch> },
    Many(Vec<(Option<Target>, Vec<Entry>, Vec<Epoch>)>),
}

impl<'a> Groups<'a> {
    pub(crate) fn new(entries: &'a [Entry]) -> Self {
        Self::One { entries, seen: 0, to: None, epochs: Vec::with_capacity(entries.len()) }
    }

    pub(crate) fn add(&mut self, entry: &Entry, target: Option<(Target, Epoch)>) {
        let (target, epoch) = target.unzip();
        if let Self::One { entries, seen, to, epochs } = self {
            if *seen == 0 || *to == target {
                *to = target;
                *seen += 1;
                epochs.extend(epoch);
                return;
            }
            #[expect(clippy::indexing_slicing, reason = "the caller adds each of `entries` once")]
            let first = entries[..*seen].to_vec();
            *self = Self::Many(vec![(*to, first, std::mem::take(epochs))]);
        }
        let Self::Many(groups) = self else { unreachable!("a second target makes the groups `Many`") };
        let at = groups.iter().position(|(known, ..)| *known == target).unwrap_or(groups.len());
        if at == groups.len() {
            groups.push((target, Vec::new(), Vec::new()));
        }
        if let Some((_, entries, epochs)) = groups.get_mut(at) {
            entries.push(*entry);
            epochs.extend(epoch);
        }
    }
}
