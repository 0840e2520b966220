//! The heartbeats that the raft leader has received. They show which members of the cluster are silent, which have
//! returned, and which are dead for so long that their replicas must be rebuilt.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_proto::id::Member;
use broky_ring::level::Level;
use broky_ring::map::{ClusterMap, Liveness};
use tokio::time::Instant;

use crate::timing;

/// For each member, when the raft leader last heard it.
#[derive(Debug, Default)]
pub(crate) struct Heard(BTreeMap<Member, Life>);

#[derive(Clone, Copy, Debug)]
struct Life {
    /// The time from which the member's heartbeat timeout runs: usually its last heartbeat. The timeout also restarts
    /// when this process resumes after a pause, or becomes the raft leader.
    heard: Instant,
    /// The time of the member's last heartbeat to this process.
    beat: Option<Instant>,
    /// Since when the member has got a prompt answer to each of its heartbeats.
    prompt_since: Option<Instant>,
    /// When any node last received replicated data or acknowledgements from the member.
    data: Option<Instant>,
    /// How many heartbeats the member has sent since it was fenced, that is, declared dead.
    beats: u32,
    /// When the member last answered an echo. `None` until its first answer after a fence.
    answered: Option<Instant>,
    /// Set from this process's election until the member's first heartbeat or answer.
    is_unmet: bool,
    /// When this process saw that the member was fenced. `None` while the member counts as alive.
    fenced: Option<Instant>,
    /// The feature level of the member. `None` until a heartbeat reports it.
    level: Option<Level>,
}

/// The latest heartbeats of one member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Beats {
    /// The time from which the member's heartbeat timeout runs.
    pub(super) latest: Instant,
    /// Since when the member has got a prompt answer to each of its heartbeats.
    pub(super) prompt_since: Option<Instant>,
}

impl Beats {
    pub(super) fn were_prompt_throughout(self, from: Instant, until: Instant) -> bool {
        // Under a rule that rejects, a call fails before the next heartbeat.
        let have_continued = self.latest > from && self.latest + timing::HEARTBEAT * 2 > until;
        self.prompt_since.is_some_and(|since| since <= from) && have_continued
    }
}

/// How many heartbeats a fenced member must send before the leader declares it alive again.
const BEATS_TO_RETURN: u32 = 2;

impl Life {
    fn new(heard: Instant) -> Self {
        Self {
            heard,
            beat: None,
            prompt_since: None,
            data: None,
            beats: 0,
            answered: None,
            is_unmet: false,
            fenced: None,
            level: None,
        }
    }

    fn is_silent(&self, now: Instant) -> bool {
        let has_data = self.data.is_some_and(|at| now.duration_since(at) <= timing::SILENCE);
        let with_data = if self.is_unmet { timing::SILENCE_SINCE_ELECTION } else { timing::SILENCE_WITH_DATA };
        now.duration_since(self.heard) > if has_data { with_data } else { timing::SILENCE }
    }
}

impl Heard {
    pub(crate) fn note(&mut self, member: Member, now: Instant) {
        let life = self.0.entry(member).or_insert(Life::new(now));
        life.heard = now;
        life.beat = Some(now);
        life.is_unmet = false;
        life.beats = life.beats.saturating_add(1);
    }

    /// Records whether the member has got a prompt answer to its previous heartbeat.
    pub(crate) fn note_promptness(&mut self, member: Member, was_prompt: bool, now: Instant) {
        if let Some(life) = self.0.get_mut(&member) {
            life.prompt_since = was_prompt.then(|| life.prompt_since.unwrap_or(now));
        }
    }

    /// Records that a call of this process has reached the member.
    pub(crate) fn note_answer(&mut self, member: Member, now: Instant) {
        if let Some(life) = self.0.get_mut(&member) {
            life.answered = Some(now);
            life.is_unmet = false;
        }
    }

    /// Records that this process has become the raft leader.
    pub(crate) fn note_election(&mut self) {
        self.0.values_mut().for_each(|life| life.is_unmet = true);
    }

    pub(crate) fn beats(&self, member: Member) -> Option<Beats> {
        self.0.get(&member).map(|life| Beats { latest: life.heard, prompt_since: life.prompt_since })
    }

    /// Records that bytes of a member have arrived at some node.
    pub(crate) fn note_data(&mut self, member: Member, at: Instant) {
        self.0.entry(member).and_modify(|life| life.data = life.data.max(Some(at)));
    }

    pub(crate) fn note_level(&mut self, member: Member, level: Level) {
        self.0.entry(member).and_modify(|life| life.level = Some(level));
    }

    /// The lowest level among the current processes of all nodes except `me`, dead ones included. `own` when there is no other
    /// node, and `None` while one has not reported its level.
    pub(crate) fn common_level(&self, map: &ClusterMap, me: Member, own: Level) -> Option<Level> {
        let members = map.nodes().map(|(node, it)| Member { node, incarnation: it.incarnation });
        members
            .filter(|member| *member != me)
            .try_fold(own, |lowest, member| Some(lowest.min(self.0.get(&member)?.level?)))
    }

    /// Backdates the start of a member's heartbeat timeout to `since`, so that it expires sooner. If the member has
    /// sent a heartbeat after `since`, the timeout runs from that heartbeat.
    pub(crate) fn move_back(&mut self, member: Member, since: Instant) {
        if let Some(life) = self.0.get_mut(&member) {
            let since = life.beat.map_or(since, |beat| beat.max(since));
            life.heard = life.heard.min(since);
        }
    }

    /// Treats every member as heard at `now`. Call this after this process was paused, or has become the raft leader.
    pub(crate) fn restart_all(&mut self, now: Instant) {
        for life in self.0.values_mut() {
            life.heard = now;
            life.prompt_since = None;
        }
    }

    /// Updates the tracked members from the cluster map: adds new members, removes former ones, and records which are
    /// fenced.
    pub(crate) fn follow(&mut self, map: &ClusterMap, now: Instant) {
        self.0.retain(|member, _| map.is_current(*member));
        for (id, node) in map.nodes() {
            let member = Member { node: id, incarnation: node.incarnation };
            let life = self.0.entry(member).or_insert(Life::new(now));
            match node.liveness {
                Liveness::Alive => life.fenced = None,
                Liveness::Fenced | Liveness::Evicted if life.fenced.is_none() => {
                    life.fenced = Some(now);
                    life.beats = 0;
                    life.answered = None;
                }
                Liveness::Fenced | Liveness::Evicted | Liveness::Left => {}
            }
        }
    }

    /// Members that are alive according to the map, but have been silent for too long.
    pub(crate) fn silent(&self, map: &ClusterMap, me: Member, now: Instant) -> Vec<Member> {
        self.living_others(map, me).filter(|(_, life)| life.is_silent(now)).map(|(member, _)| member).collect()
    }

    /// `me`, and the members that have called it or have answered its echo within `time`. Their data does not count.
    pub(crate) fn met_within(&self, me: Member, time: Duration, now: Instant) -> BTreeSet<Member> {
        let has_met = |life: &Life| now.duration_since(life.heard.max(life.answered.unwrap_or(life.heard))) <= time;
        self.0.iter().filter(|(member, life)| **member == me || has_met(life)).map(|(member, _)| *member).collect()
    }

    /// The living members that have lately neither called this process nor answered it.
    pub(crate) fn unmet(&self, map: &ClusterMap, me: Member, now: Instant) -> BTreeSet<Member> {
        let met = self.met_within(me, timing::SILENCE, now);
        self.living_others(map, me).map(|(member, _)| member).filter(|member| !met.contains(member)).collect()
    }

    fn living_others(&self, map: &ClusterMap, me: Member) -> impl Iterator<Item = (Member, &Life)> {
        self.0
            .iter()
            .map(|(member, life)| (*member, life))
            .filter(move |(member, _)| *member != me && map.is_alive(*member))
    }

    /// Whether the member is fenced, and has just sent a heartbeat.
    pub(crate) fn is_returning(&self, member: Member, now: Instant) -> bool {
        let is_recent = |beat| now.duration_since(beat) < timing::SILENCE;
        self.0.get(&member).is_some_and(|life| life.fenced.is_some() && life.beat.is_some_and(is_recent))
    }

    /// The fenced raft leader `me`, and the members that have called it and have answered it since its fence.
    pub(crate) fn met_since_fence(&self, me: Member) -> BTreeSet<Member> {
        let fenced = self.0.get(&me).and_then(|life| life.fenced);
        let has_met = |life: &Life| life.beat > fenced && life.answered > fenced;
        self.0.iter().filter(|(member, life)| **member == me || has_met(life)).map(|(member, _)| *member).collect()
    }

    /// Members that were fenced (declared dead), but answer and send heartbeats again.
    pub(crate) fn returned(&self, now: Instant) -> Vec<Member> {
        let is_back = |life: &Life| {
            life.fenced.is_some()
                && life.answered.is_some()
                && life.beats >= BEATS_TO_RETURN
                && now.duration_since(life.heard) < timing::HEARTBEAT * 2
        };
        self.0.iter().filter(|(_, life)| is_back(life)).map(|(member, _)| *member).collect()
    }

    /// When to check the members' heartbeats next: as soon as a member could have been silent for [`timing::SILENCE`].
    /// The wait is between `timing::WATCH` and [`timing::HEARTBEAT`]. While a member is fenced, the shortest wait
    /// applies, to notice its return quickly.
    pub(crate) fn next_look(&self, me: Member, now: Instant) -> Instant {
        let soon = now + timing::WATCH;
        if self.0.values().any(|life| life.fenced.is_some()) {
            return soon;
        }
        let others = self.0.iter().filter(|(member, _)| **member != me);
        let silent = others.map(|(_, life)| life.heard + timing::SILENCE).min().unwrap_or(soon);
        silent.clamp(soon, now + timing::HEARTBEAT)
    }

    /// Members that have been fenced (declared dead) for longer than `after`. The cluster then rebuilds their replicas
    /// on other nodes.
    pub(crate) fn lost(&self, map: &ClusterMap, after: Duration, now: Instant) -> Vec<Member> {
        let is_fenced = |member: &Member| map.node(member.node).is_some_and(|node| node.liveness == Liveness::Fenced);
        let is_lost = |life: &Life| life.fenced.is_some_and(|since| now.duration_since(since) > after);
        self.0.iter().filter(|(member, life)| is_fenced(member) && is_lost(life)).map(|(member, _)| *member).collect()
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::{Incarnation, NodeId};
    use broky_ring::member::Copies;

    use super::*;
    use crate::tests::cluster::Cluster;

    fn member(node: u32) -> Member {
        Member { node: NodeId(node), incarnation: Incarnation(1) }
    }

    #[tokio::test]
    async fn fenced_member_returns_after_an_answer_and_two_recent_heartbeats() {
        let (mut heard, start) = (Heard::default(), Instant::now());
        heard.note(member(1), start);
        heard.0.get_mut(&member(1)).unwrap().fenced = Some(start);
        heard.0.get_mut(&member(1)).unwrap().beats = 0;
        heard.note_answer(member(1), start);
        assert!(heard.returned(start).is_empty());
        heard.note(member(1), start + timing::HEARTBEAT);
        assert!(heard.returned(start + timing::HEARTBEAT).is_empty());
        heard.note(member(1), start + timing::HEARTBEAT * 2);
        heard.0.get_mut(&member(1)).unwrap().answered = None;
        assert!(heard.returned(start + timing::HEARTBEAT * 2).is_empty());
        heard.note_answer(member(1), start);
        assert_eq!(heard.returned(start + timing::HEARTBEAT * 2), [member(1)]);
        assert!(heard.returned(start + timing::HEARTBEAT * 5).is_empty());
    }

    #[tokio::test]
    async fn fenced_leader_counts_only_later_calls_in_both_directions() {
        let mut heard = Heard::default();
        let before = Instant::now();
        let after = before + timing::SILENCE;
        for (node, beat, answer) in [(1, before, before), (2, after, before), (3, before, after), (4, after, after)] {
            heard.note(member(node), beat);
            heard.note_answer(member(node), answer);
        }
        heard.0.get_mut(&member(1)).unwrap().fenced = Some(before + timing::HEARTBEAT);
        assert_eq!(heard.met_since_fence(member(1)), [member(1), member(4)].into());
    }

    #[tokio::test]
    async fn lost_leader_is_silent_since_its_last_answer_and_not_since_the_election() {
        let cluster = Cluster::new(Copies::DEFAULT, &["me", "old"]);
        let (map, me, old) = (cluster.map(), cluster.member("me"), cluster.member("old"));
        let (mut heard, elected) = (Heard::default(), Instant::now() + timing::SILENCE * 2);
        heard.follow(map, elected);
        heard.restart_all(elected);
        assert!(heard.silent(map, me, elected).is_empty());
        heard.move_back(old, elected - timing::SILENCE * 2);
        assert_eq!(heard.silent(map, me, elected), [old]);
    }

    #[tokio::test]
    async fn next_check_is_at_the_first_timeout_or_soon_while_a_member_is_fenced() {
        let (mut heard, start) = (Heard::default(), Instant::now());
        let late = start + timing::HEARTBEAT;
        heard.note(member(1), start);
        heard.note(member(2), late);
        // Member 3 is this process itself. It sends itself no heartbeats, so its silence must not count.
        heard.note(member(3), start - timing::SILENCE);
        assert_eq!(heard.next_look(member(3), late), late + timing::HEARTBEAT);
        let nearly = start + timing::SILENCE - timing::WATCH * 2;
        assert_eq!(heard.next_look(member(3), nearly), start + timing::SILENCE);
        assert_eq!(heard.next_look(member(3), start + timing::SILENCE), start + timing::SILENCE + timing::WATCH);
        heard.0.get_mut(&member(2)).unwrap().fenced = Some(late);
        assert_eq!(heard.next_look(member(3), late), late + timing::WATCH);
    }

    #[tokio::test]
    async fn data_replaces_heartbeats_for_a_limited_time() {
        let cluster = Cluster::new(Copies::DEFAULT, &["me", "busy"]);
        let begun = Instant::now();
        let is_silent = |(data, now)| {
            let mut heard = Heard::default();
            heard.follow(cluster.map(), begun);
            heard.note_data(cluster.member("busy"), begun + Duration::from_secs(data));
            !heard.silent(cluster.map(), cluster.member("me"), begun + Duration::from_secs(now)).is_empty()
        };
        assert_eq!([(5, 5), (3, 5), (25, 25)].map(is_silent), [false, true, true]);
    }

    #[tokio::test]
    async fn data_counts_for_less_time_until_a_new_leader_has_met_the_member() {
        let cluster = Cluster::new(Copies::DEFAULT, &["me", "hidden"]);
        let hidden = cluster.member("hidden");
        let elected = Instant::now();
        let now = elected + timing::SILENCE_SINCE_ELECTION + timing::SILENCE;
        let mut heard = Heard::default();
        heard.follow(cluster.map(), elected);
        heard.note_election();
        heard.note_data(hidden, now);
        assert_eq!(heard.silent(cluster.map(), cluster.member("me"), now), [hidden]);
        heard.note_answer(hidden, now);
        assert!(heard.silent(cluster.map(), cluster.member("me"), now).is_empty());
    }

    #[tokio::test]
    async fn lost_leader_that_was_heard_since_is_not_silent() {
        let cluster = Cluster::new(Copies::DEFAULT, &["me", "old"]);
        let (map, me, old) = (cluster.map(), cluster.member("me"), cluster.member("old"));
        let (mut heard, elected) = (Heard::default(), Instant::now() + timing::SILENCE * 2);
        heard.follow(map, elected);
        heard.note(old, elected);
        heard.move_back(old, elected - timing::SILENCE * 2);
        assert!(heard.silent(map, me, elected + timing::SILENCE).is_empty());
        assert_eq!(heard.silent(map, me, elected + timing::SILENCE * 2), [old]);
    }
}
