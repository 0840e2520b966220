//! The random accidents of a run. They overlap: most leave their damage until a later repair.

use std::path::Path;
use std::time::Duration;

use broky_ring::level::Level;
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use crate::blocks::block_at_random;
use crate::clients::cut_for_long;
use crate::network::Cut;
use crate::operator::{install_elsewhere, name_lost_machines, say_gone};
use crate::rules::{Outcome, Violation};
use crate::shape::Joins;
use crate::world::{Deployment, World};

const ACCIDENTS: usize = 10;
/// Accidents install no further nodes beside this many.
const SEATS_MAX: usize = 6;
/// The log lines that mark the steps of a founding.
pub(crate) const FOUNDING: [&str; 3] = ["founding", "founded", "a survivor founds the next generation"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Accident {
    /// A majority restarts without its directories.
    LoseMajority,
    Restart,
    RestartAll,
    /// Some or all nodes save their copies, and restart.
    PlannedStop,
    /// All nodes stop for hours, one after the other. Some may crash, start late, or never return.
    LongStop,
    /// A process dies, and stays down until a repair.
    Kill,
    /// The same, without closing its connections.
    PowerOff,
    Pause,
    /// A process keeps stalling, long enough to be set aside.
    Sickness,
    Partition,
    /// A partition whose firewall resets connections.
    Firewall,
    OneWayCut,
    /// A partition of a whole cluster outlasts the patience of its clients.
    LastingCut,
    /// One or two rules drop some packets of their nodes in a whole cluster.
    LastingBlock,
    /// A majority is lost, and another accident hits during the founding.
    DuringFounding,
    /// A node restarts with an earlier copy of its directory.
    OldFolder,
    /// A second process starts under a node's name, on another machine.
    Namesake,
    /// During a partition, namesakes of the majority's nodes start beside the minority.
    Replacement,
    /// A machine is gone for good.
    MachineLost,
    /// A new node joins.
    Growth,
    /// A new node joins while one is cut off. Then only these two survive, and do not reach each other.
    UnseenGrowth,
    /// A node of another deployment gets the address of a dead node.
    Staging,
    /// During a partition, an operator wrongly says that the machines on the other side are gone.
    FalseWord,
    /// After such a word, the other side loses its majority, and the network heals.
    SideLosesMajority,
    /// After such a word, a node saves its copies, loses its control log, and reaches the other side.
    ChangeOfSides,
    /// Nodes restart with a release of a higher feature level, or with the former one.
    Release,
}

impl Accident {
    /// All but [`Self::LoseMajority`], which each run has. The one with the most variants counts twice.
    pub(crate) const ALL: [Self; 26] = [
        Self::Restart,
        Self::RestartAll,
        Self::PlannedStop,
        Self::LongStop,
        Self::LongStop,
        Self::Kill,
        Self::PowerOff,
        Self::Pause,
        Self::Sickness,
        Self::Partition,
        Self::Firewall,
        Self::OneWayCut,
        Self::LastingCut,
        Self::LastingBlock,
        Self::DuringFounding,
        Self::OldFolder,
        Self::Namesake,
        Self::Replacement,
        Self::MachineLost,
        Self::Growth,
        Self::UnseenGrowth,
        Self::Staging,
        Self::FalseWord,
        Self::SideLosesMajority,
        Self::ChangeOfSides,
        Self::Release,
    ];

    pub(crate) fn needs_folders(self) -> bool {
        matches!(self, Self::OldFolder | Self::PlannedStop | Self::LongStop | Self::ChangeOfSides)
    }

    /// Whether the accident is about the addresses of machines, which pods do not keep.
    pub(crate) fn needs_machines(self) -> bool {
        matches!(self, Self::Namesake | Self::Replacement | Self::MachineLost | Self::UnseenGrowth | Self::Staging)
    }
}

pub(crate) fn suffer(world: &mut World) -> Outcome {
    for _ in 0..ACCIDENTS {
        let accident = *world.shape.accidents.choose(&mut world.rng).unwrap();
        world.say(&format!("accident: {accident:?}"));
        world.reach(format!("accident: {accident:?}"));
        strike(world, accident)?;
        if world.seats.iter().any(|seat| seat.deployment == Deployment::Staging) {
            break;
        }
        if world.rng.random_ratio(1, 4) {
            world.step_wrong_clock();
        }
        let calm = random_time(world, 4_000);
        world.until(calm, World::is_whole)?;
        if world.rng.random_ratio(1, 2) {
            world.heal();
            world.production().into_iter().try_for_each(|at| world.start(at))?;
        }
    }
    Ok(())
}

fn strike(world: &mut World, accident: Accident) -> Outcome {
    let mut seats = world.production();
    seats.shuffle(&mut world.rng);
    let Some(&victim) = seats.first() else { return Ok(()) };
    let (few, most) = seats.split_at(if seats.len() > 1 { world.rng.random_range(1..=seats.len() / 2) } else { 0 });
    match accident {
        Accident::LoseMajority => lose(world, most)?,
        Accident::Restart => restart(world, &[victim])?,
        Accident::RestartAll => restart(world, &seats)?,
        Accident::PlannedStop => {
            let stopped = *[few, most, &seats].choose(&mut world.rng).unwrap();
            stopped.iter().for_each(|at| world.stop_and_save(*at));
            restart(world, stopped)?;
        }
        Accident::LongStop => stop_for_long(world, &seats)?,
        Accident::Kill => world.kill(victim),
        Accident::PowerOff => power_off(world, victim),
        Accident::Pause => {
            let time = random_time(world, 8_000);
            world.pause(victim, time);
        }
        Accident::Sickness => keep_stalling(world, victim, 6)?,
        Accident::Partition => world.cut(few, most, Cut::Drop),
        Accident::Firewall => world.cut(few, most, Cut::Reset),
        Accident::OneWayCut if world.rng.random() => world.cut_one_way(few, most, Cut::Drop),
        Accident::OneWayCut => world.cut_one_way(most, few, Cut::Drop),
        Accident::LastingCut if recover(world)? => {
            let cut = if world.rng.random() { Cut::Drop } else { Cut::Reset };
            cut_for_long(world, few, most, cut)?;
        }
        Accident::LastingBlock if recover(world)? => {
            let count = world.rng.random_range(1..=2);
            block_at_random(world, count)?;
        }
        Accident::DuringFounding => {
            let lost = if world.rng.random_ratio(1, 4) { &seats } else { most };
            lose(world, lost)?;
            disturb_founding(world, &seats)?;
        }
        Accident::OldFolder => {
            let [meanwhile, then] = [2, 3].map(|odds| if world.rng.random_ratio(1, odds) { &seats[1..] } else { &[] });
            restore_old_folder(world, victim, meanwhile, then)?;
        }
        Accident::Namesake => {
            let at = install_elsewhere(world, &world.seats[victim].config.name.clone());
            world.start(at)?;
        }
        Accident::Replacement if seats.len() < SEATS_MAX => replace_behind_a_cut(world, few, most)?,
        Accident::MachineLost => lose_machine(world, victim),
        Accident::Growth if seats.len() < SEATS_MAX => {
            let at = install_new_node(world);
            world.start(at)?;
        }
        Accident::UnseenGrowth if seats.len() < SEATS_MAX => grow_unseen(world, victim, &seats[1..])?,
        Accident::Staging if world.until(Duration::from_secs(5), World::is_whole)? => install_staging(world, victim)?,
        Accident::FalseWord => give_false_word(world, few, most)?,
        Accident::SideLosesMajority if recover(world)? => {
            give_false_word(world, few, most)?;
            most.iter().skip(1).for_each(|at| world.kill(*at));
            world.heal();
            world.pass(Duration::from_secs(5))?;
        }
        Accident::ChangeOfSides if recover(world)? => change_sides(world)?,
        Accident::Release => {
            let is_upgrade = world.rng.random_ratio(2, 3);
            for at in if is_upgrade { &seats[..] } else { few } {
                world.kill(*at);
                world.seats[*at].config.level = Level(Level::CURRENT.0 + u32::from(is_upgrade));
                world.start(*at)?;
                world.until(Duration::from_secs(1), World::is_whole)?;
            }
        }
        Accident::Replacement
        | Accident::LastingCut
        | Accident::LastingBlock
        | Accident::Growth
        | Accident::UnseenGrowth
        | Accident::Staging
        | Accident::SideLosesMajority
        | Accident::ChangeOfSides => {}
    }
    Ok(())
}

/// Repairs the network, and starts all nodes. Returns whether the cluster becomes whole.
fn recover(world: &mut World) -> Result<bool, Violation> {
    world.heal();
    world.production().into_iter().try_for_each(|at| world.start(at))?;
    world.until(Duration::from_secs(5), World::is_whole)
}

pub(crate) fn random_time(world: &mut World, max_ms: u64) -> Duration {
    Duration::from_millis(world.rng.random_range(0..=max_ms))
}

fn power_off(world: &mut World, at: usize) {
    world.network.cut_power(world.seats[at].machine);
    world.kill(at);
}

pub(crate) fn lose_machine(world: &mut World, at: usize) {
    power_off(world, at);
    world.seats[at].is_retired = true;
}

pub(crate) fn install_new_node(world: &mut World) -> usize {
    let at = install_elsewhere(world, &format!("g{}", world.seats.len()));
    world.seats[at].config.expect = None;
    at
}

fn stop_for_long(world: &mut World, seats: &[usize]) -> Outcome {
    let time = Duration::from_mins(*[0, 90, 180, 3_000].choose(&mut world.rng).unwrap());
    let variant = world.rng.random_range(0..4);
    if variant == 0 {
        return if recover(world)? { stop_all_and_return(world, seats, time) } else { Ok(()) };
    }
    for at in seats {
        if world.rng.random_ratio(1, 5) {
            world.kill(*at)
        } else {
            world.stop_and_save(*at)
        }
        let pause = random_time(world, 1_000);
        world.pass(pause)?;
    }
    world.production().into_iter().for_each(|at| world.kill(at));
    world.sleep(time);
    let mut seats = seats.to_vec();
    seats.shuffle(&mut world.rng);
    let (early, late) = seats.split_at(world.rng.random_range(1..=seats.len()));
    if variant == 1 && !world.shape.has_pods {
        late.iter().for_each(|at| lose_machine(world, *at));
        restart(world, early)?;
        world.pass(Duration::from_secs(5))?;
        name_lost_machines(world);
        return world.pass(Duration::from_secs(3));
    }
    restart(world, early)?;
    let wait = random_time(world, 16_000);
    world.until(wait, World::is_whole)?;
    restart(world, late)
}

/// All nodes of a whole cluster save their copies, and start together after `time`.
pub(crate) fn stop_all_and_return(world: &mut World, seats: &[usize], time: Duration) -> Outcome {
    let before = world.clock_before_stop();
    seats.iter().for_each(|at| world.stop_and_save(*at));
    world.sleep(time);
    restart(world, seats)?;
    if world.until(Duration::from_secs(8), World::is_whole)? { world.check_clock_after_stop(before) } else { Ok(()) }
}

/// An orchestrator that reaches only `few` starts the nodes of `most` anew, on other machines.
pub(crate) fn replace_behind_a_cut(world: &mut World, few: &[usize], most: &[usize]) -> Outcome {
    let install = |at: &usize| install_elsewhere(world, &world.seats[*at].config.name.clone());
    let namesakes: Vec<usize> = most.iter().map(install).collect();
    world.cut(&[few, &namesakes].concat(), most, Cut::Drop);
    world.pass(Duration::from_secs(4))?;
    namesakes.into_iter().try_for_each(|at| world.start(at))?;
    world.pass(Duration::from_secs(8))
}

/// The cluster grows while the node `away` is cut off. Then the `others` restart, and reach only that node.
pub(crate) fn grow_unseen(world: &mut World, away: usize, others: &[usize]) -> Outcome {
    let late = install_new_node(world);
    world.cut(&[away], &[others, &[late]].concat(), Cut::Drop);
    world.pass(Duration::from_secs(3))?;
    world.start(late)?;
    world.pass(Duration::from_secs(6))?;
    world.heal();
    world.cut(&[late], &[others, &[away]].concat(), Cut::Drop);
    lose(world, others)?;
    world.pass(Duration::from_secs(6))
}

/// A vbucket's leader in a whole cluster continues alone. An operator stops it, and deletes only its control log.
pub(crate) fn change_sides(world: &mut World) -> Outcome {
    let leader = world.processes().next().unwrap().map().vbuckets().next().unwrap().1.leader;
    let (alone, others): (Vec<usize>, Vec<usize>) =
        world.production().into_iter().partition(|at| world.process(*at).unwrap().me() == leader);
    give_false_word(world, &alone, &others)?;
    for at in &alone {
        world.stop_and_save(*at);
        world.delete_control_log(*at);
    }
    recover(world).map(drop)
}

/// Kills these processes, and starts them one after the other.
pub(crate) fn restart(world: &mut World, seats: &[usize]) -> Outcome {
    seats.iter().for_each(|at| world.kill(*at));
    for at in seats {
        let pause = random_time(world, 200);
        world.pass(pause)?;
        world.start(*at)?;
    }
    Ok(())
}

/// Stops a process for 0.5 s of each 0.6 s.
pub(crate) fn keep_stalling(world: &mut World, at: usize, times: usize) -> Outcome {
    (0..times).try_for_each(|_| {
        world.stalled_at = Some(world.now());
        world.pause(at, Duration::from_millis(500));
        world.pass(Duration::from_millis(600))
    })
}

/// Restarts these processes without their directories.
pub(crate) fn lose(world: &mut World, seats: &[usize]) -> Outcome {
    seats.iter().for_each(|at| world.wipe(*at));
    restart(world, seats)
}

pub(crate) fn give_false_word(world: &mut World, few: &[usize], most: &[usize]) -> Outcome {
    let Some(&asked) = few.first() else { return Ok(()) };
    world.cut(few, most, Cut::Drop);
    world.pass(Duration::from_secs(6))?;
    most.iter().for_each(|at| say_gone(world, asked, &world.seats[*at].config.name.clone()));
    world.pass(Duration::from_secs(3))
}

fn disturb_founding(world: &mut World, seats: &[usize]) -> Outcome {
    let step = *FOUNDING.choose(&mut world.rng).unwrap();
    let Some(speaker) = world.until_logged(Duration::from_secs(5), &[step])? else { return Ok(()) };
    let moment = random_time(world, 12).saturating_sub(Duration::from_millis(4));
    world.pass(moment)?;
    let victim = if world.rng.random() { speaker } else { *seats.choose(&mut world.rng).unwrap() };
    let others: Vec<usize> = seats.iter().copied().filter(|at| *at != victim).collect();
    let time = random_time(world, 15_000);
    let kind = world.rng.random_range(0..7);
    world.reach(format!("disturbance {kind} after: {step}"));
    match kind {
        0 => world.pause(victim, time),
        1 => world.cut(&[victim], &others, Cut::Drop),
        2 => world.cut(&[victim], &others, Cut::Reset),
        3 => world.cut_one_way(&[victim], &others, Cut::Drop),
        4 => world.cut_one_way(&others, &[victim], Cut::Drop),
        5 => return restart(world, &[victim]),
        _ => return lose(world, &seats[..=seats.len() / 2]),
    }
    world.until(time, World::is_whole).map(drop)
}

/// Copies a node's directory, lets the cluster decide more, and restarts the node with the copy. The nodes `meanwhile` lose
/// their directories after the copying, and the nodes `lost` at the restart.
///
/// Raft assumes that a majority keeps its logs. So the other nodes stay healthy meanwhile, or lose their logs altogether.
/// A lone node is its own majority, and keeps its directory.
pub(crate) fn restore_old_folder(world: &mut World, at: usize, meanwhile: &[usize], lost: &[usize]) -> Outcome {
    let settle = |world: &mut World| world.until(Duration::from_secs(15), World::is_whole);
    let folder = world.seats[at].config.data_dir.clone().unwrap();
    let copy = folder.with_extension("copy");
    if !settle(world)? || world.production().len() == 1 {
        return Ok(());
    }
    copy_folder(&folder, &copy);
    let generation = world.process(at).map(|process| process.map().ancestry().id());
    if meanwhile.is_empty() {
        restart(world, &[at])?
    } else {
        lose(world, meanwhile)?
    }
    if settle(world)? {
        if let Some(generation) = generation.filter(|_| !lost.is_empty()) {
            world.ledger.forks.note_misled(generation);
        }
        return_to_copy(world, at, lost)?;
    }
    Ok(())
}

/// Restarts a node with the copy that [`restore_old_folder`] has made, and the nodes `lost` without their directories.
pub(crate) fn return_to_copy(world: &mut World, at: usize, lost: &[usize]) -> Outcome {
    let folder = world.seats[at].config.data_dir.clone().unwrap();
    lost.iter().chain([&at]).for_each(|at| world.wipe(*at));
    copy_folder(&folder.with_extension("copy"), &folder);
    world.say("a directory goes back");
    restart(world, &[&[at], lost].concat())?;
    world.until(Duration::from_secs(15), World::is_whole).map(drop)
}

pub(crate) fn copy_folder(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    std::fs::create_dir_all(to).unwrap();
    for file in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// Kills a node of production, and installs staging on its machine and on new ones. The node on that machine starts first.
pub(crate) fn install_staging(world: &mut World, victim: usize) -> Outcome {
    world.kill(victim);
    world.seats[victim].is_retired = true;
    world.update_joins(Deployment::Production);
    let mut machines: Vec<_> = (1..world.shape.nodes).map(|_| world.new_machine()).collect();
    // A hub with the victim's name has the very flags of a restarted hub of production. Only a cluster name tells them apart.
    let is_alike = world.shape.joins == Joins::Hub && !world.shape.has_names && world.seats[victim].config.name == "n0";
    let place = world.rng.random_range(usize::from(is_alike)..world.shape.nodes);
    machines.insert(place, world.seats[victim].machine);
    let staging = world.install_all(Deployment::Staging, &machines);
    world.start(staging[place])?;
    let alone = random_time(world, 12_000);
    world.pass(alone)?;
    staging.into_iter().try_for_each(|at| world.start(at))?;
    world.pass(Duration::from_secs(3))
}
