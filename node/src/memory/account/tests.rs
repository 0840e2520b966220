use super::*;

const MIB: usize = 1 << 20;

fn account() -> Arc<Account> {
    Account::new(0, 80 * MIB, Arc::default())
}

fn fill(account: &Arc<Account>, purpose: Purpose) -> Vec<Charge> {
    std::iter::from_fn(|| account.take(purpose, MIB).ok()).collect()
}

#[tokio::test(start_paused = true)]
async fn lasting_pressure_admits_one_connection_at_a_time() {
    let account = account();
    for _ in 0..2 {
        let pressures = [Pressure::Critical, Pressure::High, Pressure::High, Pressure::None];
        let passed = pressures.map(|pressure| account.passes_pressure(Purpose::Connection, pressure));
        assert_eq!(passed, [false, true, false, true]);
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn larger_node_admits_more_connections_under_pressure() {
    let accounts = [account(), Account::new(0, 640 * MIB, Arc::default())];
    let mut passed = [0, 0];
    for _ in 0..1_000 {
        for (account, count) in accounts.iter().zip(&mut passed) {
            *count += usize::from(account.passes_pressure(Purpose::Connection, Pressure::High));
        }
        tokio::time::advance(std::time::Duration::from_millis(1)).await;
    }
    assert_eq!(passed, [10, 100]);
}

#[test]
fn each_purpose_leaves_room_for_the_lighter_ones() {
    let account = account();
    let charges = [Purpose::Answer, Purpose::Connection, Purpose::Reader].map(|purpose| fill(&account, purpose));
    assert_eq!(charges.each_ref().map(Vec::len), [50, 10, 10]);
    assert!(account.take(Purpose::Call, MIB).is_ok());
    drop(charges);
    assert_eq!((account.connection_bytes(), account.refused()), (0, 3));
}

#[test]
fn node_that_is_full_of_connections_still_answers_them() {
    let account = account();
    let charges = [Purpose::Connection, Purpose::Answer, Purpose::Call].map(|purpose| fill(&account, purpose));
    assert_eq!(charges.each_ref().map(Vec::len), [60, 10, 10]);
    assert_eq!(account.crowding(), None);
}

#[test]
fn forced_answers_keep_no_call_and_no_light_answer_out() {
    let account = account();
    let _unread = account.force(Purpose::Answer, 1 << 30);
    for (purpose, bytes) in [(Purpose::Call, MIB), (Purpose::Request, MIB), (Purpose::Answer, LIGHT_BYTES)] {
        assert!(account.take(purpose, bytes).is_ok(), "{purpose:?}");
    }
    assert!(account.take(Purpose::Answer, LIGHT_BYTES + 1).is_err());
}

#[test]
fn answers_crowd_the_account_before_it_refuses_any() {
    let account = account();
    let crowding = |mebibytes| {
        let _answers = account.force(Purpose::Answer, mebibytes * MIB);
        account.crowding()
    };
    assert_eq!(
        [40, 41, 60, 61].map(crowding),
        [None, Some(Crowding::Mild), Some(Crowding::Mild), Some(Crowding::Severe)]
    );
}

#[test]
fn attached_charge_ends_with_the_last_slice() {
    let account = account();
    let slice = account.force(Purpose::Answer, MIB).attach(vec![0; MIB].into()).slice(..1);
    assert_eq!(account.connection_bytes(), MIB);
    drop(slice);
    assert_eq!(account.connection_bytes(), 0);
}
