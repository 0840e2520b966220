//! Wrong calls of clients. Each is refused with its reason, or has no effect and is counted.

use std::time::Duration;

use broky_group::*;
use broky_proto::id::{Epoch, Offset, Token, VBucketId};
use broky_proto::time::Timestamp;

use crate::coordinator::{A, B, Coordinator, VB, options};

/// Members A and B hold the messages 0 and 1.
fn two_messages() -> Coordinator {
    let mut coordinator = Coordinator::with_two(&[]);
    assert_eq!([coordinator.receiver(0), coordinator.receiver(0)], [A, B]);
    coordinator
}

/// Asserts that no message is settled. Returns the numbers of ignored settlements: late ones, duplicates, those of
/// another member's messages, and those of unknown messages.
fn stray(coordinator: &Coordinator) -> [u64; 4] {
    let stats = coordinator.group.stats();
    assert_eq!((stats.acks, stats.messages_held), (0, 2));
    [stats.late_acks, stats.duplicate_acks, stats.foreign_acks, stats.unknown_acks]
}

#[test]
fn unknown_options_and_values_are_refused() {
    assert_eq!(Options::parse([("speed", "high")]), Err(OptionError::Unknown("speed".to_owned())));
    let refused = [
        ("mode", "random"),
        ("start", "yesterday"),
        ("ack_deadline_ms", "9"),
        ("ack_deadline_ms", "86400001"),
        ("ack_deadline_ms", "-1"),
        ("max_attempts", "4294967296"),
        ("time_limit_ms", "9"),
        ("time_limit_ms", "2592000001"),
        ("backlog_max", "65535"),
        ("backlog_max", "1MiB"),
        ("when_full", "block"),
        ("dead_letter_key", &"k".repeat(4_097)),
    ];
    for (option, value) in refused {
        assert!(matches!(Options::parse([(option, value)]), Err(OptionError::Value { .. })), "{option}={value}");
    }

    assert!(Options::parse([("ack_deadline_ms", "10")]).is_ok());
}

#[test]
fn second_member_with_other_options_is_refused_with_the_option() {
    let mut coordinator = Coordinator::with_two(&[("ack_deadline_ms", "500")]);
    let other = options(&[("ack_deadline_ms", "600")]);
    let join = Join {
        id: MemberId(3),
        name: String::new(),
        weight: 1,
        credit: 1,
        options: other.into(),
        held: Vec::new(),
        confirms_gaps: true,
    };
    let error = coordinator.group.join(coordinator.now, join).unwrap_err();
    assert_eq!(
        error.to_string(),
        "group option `ack_deadline_ms` is `500` in this group, not `600`; omit it, or update the group"
    );
    assert_eq!(coordinator.group.members().count(), 2);
}

#[test]
fn second_member_with_other_patterns_is_refused_with_both() {
    let reading = |pattern: &'static str| options(&[]).reading(vec![pattern.into()], Vec::new());
    let mut group = Group::new(Clock::default(), Epoch(1), reading("orders.*"));
    let join = |options: Options| Join {
        id: MemberId(3),
        name: String::new(),
        weight: 1,
        credit: 1,
        options: options.into(),
        held: Vec::new(),
        confirms_gaps: true,
    };
    let error = group.join(Timestamp(1), join(reading("bills.*"))).unwrap_err();
    assert!(error.to_string().starts_with("group option `patterns` is `orders.*` in this group, not `bills.*`"));
    assert_eq!(group.join(Timestamp(1), join(reading("orders.*"))), Ok(()));
}

#[test]
fn second_member_of_an_exclusive_group_is_refused_with_the_name_of_the_first() {
    let mut coordinator = Coordinator::new(&[("mode", "exclusive")]);
    coordinator.join(A, 1, 1).unwrap();
    assert_eq!(coordinator.join(B, 1, 1).unwrap_err().to_string(), "in use by `member-1`");
    assert_eq!(coordinator.join(A, 1, 1), Ok(()), "the member itself can connect again");
}

#[test]
fn weight_out_of_range_is_refused() {
    let mut coordinator = Coordinator::new(&[]);
    assert_eq!(coordinator.join(A, 0, 1), Err(JoinError::Weight(0)));
    assert_eq!(coordinator.join(A, WEIGHT_MAX + 1, 1), Err(JoinError::Weight(WEIGHT_MAX + 1)));
}

#[test]
fn full_group_refuses_new_members_only() {
    let mut coordinator = Coordinator::new(&[]);
    (0..MEMBERS_MAX as u64).for_each(|id| coordinator.join(MemberId(id), 1, 1).unwrap());
    assert_eq!(coordinator.join(MemberId(u64::MAX), 1, 1), Err(JoinError::Full));
    assert_eq!(coordinator.join(A, 1, 1), Ok(()));
}

#[test]
fn group_names_are_checked() {
    assert_eq!(GroupName::new(""), Err(NameError::Length(0)));
    assert!(GroupName::new(&"n".repeat(GROUP_NAME_BYTES_MAX)).is_ok());
    assert_eq!(GroupName::new(&"n".repeat(GROUP_NAME_BYTES_MAX + 1)), Err(NameError::Length(129)));
    for (name, character) in [("a/b", '/'), ("a*", '*'), ("a b", ' '), ("ü", 'ü'), ("a\0", '\0')] {
        assert_eq!(GroupName::new(name), Err(NameError::Character(character)));
    }
}

#[test]
fn ack_of_a_message_that_was_never_delivered_has_no_effect() {
    let mut coordinator = two_messages();
    for offset in [2, u64::MAX] {
        coordinator.ack(A, offset);
        coordinator.group.ack_to(coordinator.now, coordinator.session(A), VB, Offset(offset));
    }
    coordinator.group.ack(coordinator.now, coordinator.session(A), VBucketId(u16::MAX), Offset(0));
    assert_eq!(stray(&coordinator), [0, 0, 0, 5]);
}

#[test]
fn ack_of_a_waiting_message_has_no_effect() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.join(A, 1, 0).unwrap();
    (0..2).for_each(|_| drop(coordinator.push(0)));
    coordinator.ack(A, 0);
    assert_eq!(stray(&coordinator), [0, 0, 0, 1]);
}

#[test]
fn ack_of_a_message_of_another_member_has_no_effect() {
    let mut coordinator = two_messages();
    coordinator.ack(A, 1);
    coordinator.ack(MemberId(77), 1);
    assert_eq!(stray(&coordinator), [0, 0, 2, 0]);
}

#[test]
fn ack_from_the_time_of_an_earlier_coordinator_has_no_effect() {
    let mut coordinator = two_messages();
    let old = Session { member: A, epoch: Epoch(0) };
    coordinator.group.ack(coordinator.now, old, VB, Offset(0));
    coordinator.group.ack_to(coordinator.now, old, VB, Offset(0));
    coordinator.group.extend(coordinator.now, old, VB, Offset(0));
    assert_eq!(stray(&coordinator), [3, 0, 0, 0]);
}

#[test]
fn nack_after_the_deadline_has_no_effect() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.join(A, 1, 2).unwrap();
    (0..2).for_each(|_| drop(coordinator.push(0)));
    coordinator.wait(Duration::from_secs(30));
    coordinator.nack(A, 1, Nack::DeadLetter);
    assert_eq!(stray(&coordinator), [1, 0, 0, 0]);
    assert_eq!(coordinator.group.stats().messages_dead, 0);
}

#[test]
fn second_ack_has_no_effect() {
    let mut coordinator = two_messages();
    (0..2).for_each(|_| coordinator.ack(A, 0));
    coordinator.group.ack_to(coordinator.now, coordinator.session(A), VB, Offset(0));
    let stats = coordinator.group.stats();
    assert_eq!((stats.acks, stats.duplicate_acks, stats.messages_held), (1, 2, 1));
}

#[test]
fn delay_of_any_length_is_accepted() {
    let mut coordinator = two_messages();
    coordinator.nack(A, 0, Nack::After(Duration::MAX));
    assert_eq!(coordinator.wait(Duration::from_secs(1_000_000)).assignments.len(), 1, "only message 1");
}

#[test]
fn report_of_impossible_messages_has_no_lasting_effect() {
    let mut coordinator = Coordinator::with_two(&[]);
    coordinator.flush();
    coordinator.fail_over();
    let held = |offset| Held { vbucket: VB, offset: Offset(offset), token: Token(0), attempt: u32::MAX };
    coordinator.join_with(A, 1, 10, vec![held(u64::MAX), held(u64::MAX), held(1 << 60)]).unwrap();
    coordinator.join(B, 1, 10).unwrap();
    coordinator.group.leave(A);
    assert_eq!((coordinator.group.stats().messages_held, coordinator.group.stats().lost_messages), (0, 0));
    assert_eq!(coordinator.receiver(0), B);
}

#[test]
fn member_that_never_settles_does_not_stop_the_others() {
    let mut coordinator = Coordinator::with_two(&[("ack_deadline_ms", "10")]);
    let mut settled = 0;
    for _ in 0..1_000 {
        let mut assigned = coordinator.push(0).assignments;
        assigned.extend(coordinator.wait(Duration::from_millis(1)).assignments);
        for message in assigned.into_iter().filter(|message| message.member == B) {
            coordinator.ack(B, message.offset.0);
            settled += 1;
        }
    }
    assert_eq!(settled, 1_000);
    assert!(coordinator.group.members().find(|member| member.id == A).unwrap().is_silent);
}

#[test]
fn member_that_never_reads_holds_no_more_than_its_credit() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.join(A, 1, 5).unwrap();
    let received: usize = (0..1_000).map(|_| coordinator.push(0).assignments.len()).sum();
    assert_eq!((received, coordinator.group.stats().messages_held), (5, 1_000));
}
