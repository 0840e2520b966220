use super::*;

/// The voters 1, 2, 3 and so on, of the nodes a, b, c and so on.
fn voters(count: usize) -> [BTreeMap<u8, String>; 1] {
    [(1..).zip("abcde".chars().map(String::from)).take(count).collect()]
}

fn survivor(id: u8, last: u8) -> Survivor<u8, u8> {
    Survivor { id, last, has_leader: false, knew_every_decision: false }
}

fn member(name: &str, survivor: Survivor<u8, u8>) -> Answer<u8, u8> {
    Answer { name: name.to_owned(), standing: Standing::Member(survivor) }
}

fn restarted(name: &str) -> Answer<u8, u8> {
    Answer { name: name.to_owned(), standing: Standing::Outside }
}

fn awaits(names: &[&str]) -> Verdict {
    Verdict::Await(names.iter().map(ToString::to_string).collect())
}

#[test]
fn founder_waits_for_every_voter() {
    let decide = |answers: &[_]| decide("a", survivor(1, 9), &voters(3), answers);
    assert_eq!(decide(&[]), awaits(&["b", "c"]));
    assert_eq!(decide(&[restarted("b")]), awaits(&["c"]));
    let all = [restarted("b"), restarted("stranger"), restarted("c")];
    assert_eq!(decide(&all), Verdict::Found { others: vec![0, 2], is_in_doubt: true });
}

#[test]
fn any_newer_process_of_its_node_proves_a_voter_dead() {
    // The learners 7 and 8 are the new processes of the nodes a and b.
    let decide = |answers: &[_]| decide("a", survivor(7, 9), &voters(3), answers);
    assert_eq!(decide(&[member("b", survivor(8, 9))]), awaits(&["c"]));
    let all = [member("b", survivor(8, 9)), restarted("c")];
    assert_eq!(decide(&all), Verdict::Found { others: vec![0, 1], is_in_doubt: true });
}

#[test]
fn group_that_can_elect_a_leader_is_not_replaced() {
    let answers = [member("b", survivor(2, 0)), restarted("c")];
    assert_eq!(decide("a", survivor(1, 9), &voters(3), &answers), Verdict::Stay);
    let led = member("d", Survivor { has_leader: true, ..survivor(4, 0) });
    assert_eq!(decide("a", survivor(1, 9), &voters(3), &[restarted("b"), restarted("c"), led]), Verdict::Stay);
}

#[test]
fn change_of_the_voters_needs_both_majorities() {
    let [old] = voters(3);
    let [new] = voters(5);
    let answers = [member("b", survivor(2, 0))];
    assert_eq!(decide("a", survivor(1, 9), &[old, new], &answers), awaits(&["c", "d", "e"]));
}

#[test]
fn only_the_newest_log_founds() {
    let founds = |me: Survivor<u8, u8>, other| {
        let answers = [member("other", other), restarted("c"), restarted("d"), restarted("e")];
        decide("me", me, &voters(5), &answers) != Verdict::Stay
    };
    assert!(founds(survivor(2, 9), survivor(1, 8)) && !founds(survivor(1, 8), survivor(2, 9)));
    assert!(founds(survivor(1, 9), survivor(2, 9)) && !founds(survivor(2, 9), survivor(1, 9)));
}

#[test]
fn one_survivor_that_knew_every_decision_removes_the_doubt() {
    let sure = member("b", Survivor { knew_every_decision: true, ..survivor(2, 8) });
    let answers = [sure, restarted("c"), restarted("d"), restarted("e")];
    let verdict = decide("a", survivor(1, 9), &voters(5), &answers);
    assert_eq!(verdict, Verdict::Found { others: vec![0, 1, 2, 3], is_in_doubt: false });
}

#[test]
fn member_leaves_a_group_that_was_replaced() {
    let answers = [Answer { name: "b".to_owned(), standing: Standing::Elsewhere }];
    assert_eq!(decide("a", survivor(1, 9), &voters(3), &answers), Verdict::Leave);
}

#[test]
fn second_refounding_skips_the_indices_of_the_first_without_any_entry() {
    let (seed, first) = ClusterState::new().refounded(false, MapVersion(0));
    let (_, second) = seed.refounded(false, MapVersion(0));
    assert_eq!(second.0, first.0 + REFOUNDING_GAP);
}
