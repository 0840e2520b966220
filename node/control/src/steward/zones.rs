//! Chooses voters so that no zone holds half of them. The loss of any one zone then leaves a majority.
//!
//! That needs three zones. Five voters are possible only with at most two in each zone. Otherwise three nodes vote, one
//! in each zone: for example, with five nodes in the zones a, a, a, b and c.

use std::collections::BTreeMap;

/// The voters among `candidates`, each of which has an id and a zone. Prefers earlier candidates. `None` with fewer than
/// three zones.
pub(super) fn spread<Id: Copy, Zone: Ord>(candidates: &[(Id, Zone)]) -> Option<Vec<Id>> {
    [5, 3].into_iter().find_map(|count| {
        let mut seen = BTreeMap::new();
        let allowed = candidates.iter().filter(|(_, zone)| {
            let in_zone = seen.entry(zone).or_insert(0);
            *in_zone += 1;
            *in_zone <= count / 2
        });
        Some(allowed.map(|(id, _)| *id).take(count).collect::<Vec<_>>()).filter(|voters| voters.len() == count)
    })
}
