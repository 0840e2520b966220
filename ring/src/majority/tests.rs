use super::*;

fn place(name: &str) -> Place {
    Place { name: name.to_owned(), address: format!("{name}:7401") }
}

fn survivor(id: u8, last: u8) -> Survivor<u8, u8> {
    Survivor { id, last, has_leader: false }
}

fn member(name: &str, survivor: Survivor<u8, u8>) -> Answer<u8, u8> {
    Answer { survivor: Some(survivor), ..restarted(name) }
}

fn restarted(name: &str) -> Answer<u8, u8> {
    Answer { place: place(name), is_at_place: true, survivor: None }
}

fn awaits(names: &[&str]) -> Verdict {
    Verdict::Await(names.iter().map(ToString::to_string).collect())
}

/// The verdict of `me`, whose map also has the nodes b, c and d. Each number in `voters` stands for the voters up to that id.
fn verdict(me: Survivor<u8, u8>, voters: &[u8], answers: &[Answer<u8, u8>]) -> Verdict {
    let voters: Vec<_> = voters.iter().map(|count| (1..=*count).collect()).collect();
    decide(me, &voters, &["b", "c", "d"].map(place).into(), answers)
}

#[test]
fn founder_waits_for_every_node_also_without_a_vote() {
    let verdict = |answers: &[_]| verdict(survivor(1, 9), &[3], answers);
    assert_eq!(verdict(&[]), awaits(&["b", "c", "d"]));
    assert_eq!(verdict(&["b", "c"].map(restarted)), awaits(&["d"]));
    assert_eq!(verdict(&["b", "stranger", "c", "d"].map(restarted)), Verdict::Found);
}

#[test]
fn only_the_address_of_a_node_proves_its_end() {
    let with = |answer| verdict(survivor(1, 9), &[3], &[restarted("b"), restarted("c"), answer]);
    let namesake = Place { name: "d".to_owned(), ..place("elsewhere") };
    assert_eq!(with(Answer { place: namesake, ..restarted("d") }), awaits(&["d"]));
    assert_eq!(with(Answer { is_at_place: false, ..restarted("d") }), awaits(&["d"]));
    let stranger = Place { name: "stranger".to_owned(), ..place("d") };
    assert_eq!(with(Answer { place: stranger, ..restarted("d") }), Verdict::Found);
}

#[test]
fn group_that_can_elect_a_leader_is_not_replaced() {
    let with = |answer| verdict(survivor(1, 9), &[3], &[restarted("b"), restarted("c"), answer]);
    assert_eq!(with(member("d", survivor(2, 0))), Verdict::Stay);
    assert_eq!(with(member("d", Survivor { has_leader: true, ..survivor(4, 0) })), Verdict::Stay);
}

#[test]
fn change_of_the_voters_needs_both_majorities() {
    assert_eq!(verdict(survivor(1, 9), &[3, 5], &[member("b", survivor(2, 0))]), awaits(&["c", "d"]));
}

#[test]
fn only_the_newest_log_founds() {
    let founds = |me, other| verdict(me, &[5], &[member("b", other), restarted("c"), restarted("d")]) == Verdict::Found;
    assert!(founds(survivor(2, 9), survivor(1, 8)) && !founds(survivor(1, 8), survivor(2, 9)));
    assert!(founds(survivor(1, 9), survivor(2, 9)) && !founds(survivor(2, 9), survivor(1, 9)));
}

#[test]
fn survivor_without_a_log_founds_when_no_other_has_one() {
    assert_eq!(verdict(survivor(7, 0), &[], &["b", "c", "d"].map(restarted)), Verdict::Found);
}
