//! A lasting cut, as the clients of each node meet it. A client stays at its node until that node sends it away.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::network::Cut;
use crate::process::Process;
use crate::rules::{Outcome, Rule, require};
use crate::world::World;

/// A node that cannot serve sends its clients away within this time, and takes them again as soon after the cut.
const WAIT_MAX: Duration = Duration::from_millis(4_700);
/// A process that kept stalling counts as slow for up to this time. Two limits are then longer by three stalls each.
const SLOW_FOR: Duration = Duration::from_secs(10);
const SLOW_EXTRA: Duration = Duration::from_secs(3);
/// The voters have settled after this time without an accident.
const CALM: Duration = Duration::from_secs(3);

/// Cuts a calm cluster in two. Exactly the clients of the nodes that cannot serve must leave.
pub(crate) fn cut_for_long(world: &mut World, few: &[usize], most: &[usize], cut: Cut) -> Outcome {
    if world.until(CALM, |world| !world.is_whole())? || [few, most].concat().len() != world.production().len() {
        return Ok(());
    }
    let sides = [few, most].into_iter().filter(|side| !can_serve(world, side));
    let stranded: BTreeSet<usize> = sides.flatten().copied().collect();
    world.reach(format!("a lasting cut strands {} of {} nodes", stranded.len(), world.production().len()));
    let has_slow_peer = world.stalled_at.is_some_and(|at| world.now() < at + SLOW_FOR);
    let limit = if has_slow_peer { WAIT_MAX + SLOW_EXTRA } else { WAIT_MAX };
    world.cut(few, most, cut);
    world.until(limit, |world| !dismissing(world).is_subset(&stranded))?;
    let found = dismissing(world);
    require(found == stranded, Rule::MovesClients, || {
        format!("the seats {stranded:?} cannot serve, but {found:?} send their clients away")
    })?;
    world.heal();
    let has_ended = world.until(WAIT_MAX, |world| dismissing(world).is_empty())?;
    require(has_ended, Rule::MovesClients, || format!("the seats {:?} refuse clients after the cut", dismissing(world)))
}

/// The seats whose processes send their clients away.
pub(crate) fn dismissing(world: &World) -> BTreeSet<usize> {
    world.production().into_iter().filter(|at| world.process(*at).is_some_and(Process::is_cut_off)).collect()
}

/// Whether a side of a whole cluster has most of the voters, or all in-sync copies.
fn can_serve(world: &World, side: &[usize]) -> bool {
    let Some(first) = side.first().and_then(|at| world.process(*at)) else { return true };
    let voters = first.status().raft.voters;
    let votes = side.iter().filter(|at| voters.contains(&world.seats[**at].config.name)).count();
    let members: Vec<_> = side.iter().filter_map(|at| world.process(*at)?.me()).collect();
    2 * votes > voters.len() || first.map().vbuckets().flat_map(|(_, it)| &it.isr).all(|it| members.contains(it))
}
