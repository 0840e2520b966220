//! The group resends a gap notice until a member confirms it.

use std::time::Duration;

use broky_group::{Gap, Join, MemberId, STORE_INTERVAL, Seek};
use broky_proto::id::{Lineage, Offset, VBucketId};

use crate::coordinator::{A, B, Coordinator, VB};

const GAP: Gap = Gap { from: Offset(0), to: Offset(10), messages: 10 };
const DEADLINE: Duration = Duration::from_secs(30);

/// A group that has sent the notice of [`GAP`] to member A, and has stored its records.
fn notified() -> Coordinator {
    let mut coordinator = Coordinator::with_two(&[]);
    coordinator.group.handle_gap(VB, GAP.from, GAP.to);
    assert_eq!(coordinator.flush().gaps, [(A, VB, GAP)]);
    coordinator
}

fn confirm(coordinator: &mut Coordinator, member: MemberId, gap: Gap) {
    coordinator.group.confirm_gap(coordinator.session(member), VB, gap.from..gap.to);
}

#[test]
fn notice_is_resent_when_its_member_leaves() {
    let mut coordinator = notified();
    coordinator.group.leave(A);
    assert_eq!(coordinator.flush().gaps, [(B, VB, GAP)]);
    assert_eq!(coordinator.group.stats().lost_messages, 10);
}

#[test]
fn notice_is_resent_when_its_member_joins_again() {
    let mut coordinator = notified();
    coordinator.join(A, 1, 1).unwrap();
    assert_eq!(coordinator.flush().gaps, [(B, VB, GAP)]);
}

#[test]
fn next_coordinator_resends_the_notice() {
    let mut coordinator = notified();
    coordinator.fail_over();
    coordinator.group.leave(A);
    coordinator.join(B, 1, 1).unwrap();
    assert_eq!(coordinator.flush().gaps, [(B, VB, GAP)]);
}

#[test]
fn notice_goes_to_the_next_member_at_each_deadline() {
    let mut coordinator = notified();
    for member in [B, A, B] {
        assert_eq!(coordinator.group.next_timeout(), Some(coordinator.now.plus(DEADLINE)));
        assert_eq!(coordinator.wait(DEADLINE).gaps, [(member, VB, GAP)]);
    }
}

#[test]
fn notice_waits_without_a_timer_while_the_group_has_no_members() {
    let mut coordinator = notified();
    coordinator.group.leave(A);
    coordinator.group.leave(B);
    coordinator.wait(DEADLINE);
    assert_eq!(coordinator.group.next_timeout(), None);
    coordinator.join(B, 1, 1).unwrap();
    assert_eq!(coordinator.flush().gaps, [(B, VB, GAP)]);
}

#[test]
fn notice_has_no_timer_while_a_seek_waits_for_the_members() {
    let mut coordinator = notified();
    coordinator.wait(DEADLINE.saturating_sub(Duration::from_secs(1)));
    coordinator.group.seek(Seek { positions: [(VB, (Lineage(1), GAP.to))].into(), keeps_from: None });
    coordinator.wait(Duration::from_secs(2));
    assert!(coordinator.group.next_timeout() > Some(coordinator.now));
    coordinator.group.leave(A);
    coordinator.join(B, 1, 1).unwrap();
    assert_eq!(coordinator.flush().gaps, [(B, VB, GAP)]);
}

#[test]
fn late_confirmation_removes_the_gap() {
    let mut coordinator = notified();
    coordinator.wait(DEADLINE);
    confirm(&mut coordinator, A, GAP);
    assert_eq!(coordinator.wait(DEADLINE).gaps, []);
    assert_eq!(coordinator.store.progress[&VB].gap, None);
}

#[test]
fn later_loss_is_stored_at_once_and_sent_after_the_confirmation() {
    let mut coordinator = notified();
    let later = Gap { from: Offset(10), to: Offset(15), messages: 5 };
    coordinator.group.handle_gap(VB, later.from, later.to);
    assert_eq!(coordinator.wait(STORE_INTERVAL).gaps, []);
    assert_eq!(coordinator.store.progress[&VB].gap, Some(Gap { from: GAP.from, to: later.to, messages: 15 }));
    confirm(&mut coordinator, A, GAP);
    assert_eq!(coordinator.wait(STORE_INTERVAL).gaps, [(A, VB, later)]);
    assert_eq!(coordinator.store.progress[&VB].gap, Some(later));
}

#[test]
fn wrong_confirmations_have_no_effect() {
    let mut coordinator = notified();
    confirm(&mut coordinator, A, Gap { from: Offset(1), ..GAP });
    confirm(&mut coordinator, A, Gap { to: Offset(9), ..GAP });
    confirm(&mut coordinator, MemberId(9), GAP);
    coordinator.group.confirm_gap(coordinator.session(A), VBucketId(u16::MAX), GAP.from..GAP.to);
    assert_eq!(coordinator.wait(DEADLINE).gaps, [(B, VB, GAP)]);
}

#[test]
fn member_that_does_not_confirm_gaps_is_notified_once() {
    let mut coordinator = Coordinator::new(&[]);
    let (name, options) = (String::new(), coordinator.group.options().clone().into());
    let join = Join { id: A, name, weight: 1, credit: 1, options, held: Vec::new(), confirms_gaps: false };
    coordinator.group.join(coordinator.now, join).unwrap();
    coordinator.group.handle_gap(VB, GAP.from, GAP.to);
    assert_eq!(coordinator.flush().gaps, [(A, VB, GAP)]);
    assert_eq!(coordinator.wait(DEADLINE).gaps, []);
    assert_eq!(coordinator.store.progress[&VB].gap, None);
}
