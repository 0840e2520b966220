//! The random accidents of a run. They overlap: most leave their damage until a later repair.

use std::path::Path;
use std::time::Duration;

use broky_ring::level::Level;
use rand::Rng as _;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use crate::network::Cut;
use crate::operator::{install_elsewhere, say_gone};
use crate::rules::Outcome;
use crate::shape::Joins;
use crate::world::{Deployment, World};

const ACCIDENTS: usize = 10;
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
    /// A majority is lost, and another accident hits during the founding.
    DuringFounding,
    /// A node restarts with an earlier copy of its directory.
    OldFolder,
    /// A second process starts under a node's name, on another machine.
    Namesake,
    /// A machine is gone for good.
    MachineLost,
    /// A new node joins.
    Growth,
    /// A node of another deployment gets the address of a dead node.
    Staging,
    /// During a partition, an operator wrongly says that the machines on the other side are gone.
    FalseWord,
    /// Nodes restart with a release of a higher feature level, or with the former one.
    Release,
}

impl Accident {
    /// All but [`Self::LoseMajority`], which each run has.
    pub(crate) const ALL: [Self; 18] = [
        Self::Restart,
        Self::RestartAll,
        Self::PlannedStop,
        Self::Kill,
        Self::PowerOff,
        Self::Pause,
        Self::Sickness,
        Self::Partition,
        Self::Firewall,
        Self::OneWayCut,
        Self::DuringFounding,
        Self::OldFolder,
        Self::Namesake,
        Self::MachineLost,
        Self::Growth,
        Self::Staging,
        Self::FalseWord,
        Self::Release,
    ];

    pub(crate) fn needs_folders(self) -> bool {
        matches!(self, Self::OldFolder | Self::PlannedStop)
    }

    /// Whether the accident is about the addresses of machines, which pods do not keep.
    pub(crate) fn needs_machines(self) -> bool {
        matches!(self, Self::Namesake | Self::MachineLost | Self::Staging)
    }
}

pub(crate) fn suffer(world: &mut World) -> Outcome {
    // With these, silence or a refusal can outlast the wait for a survivor.
    world.ledger.may_fork |= world.shape.expect < world.shape.nodes;
    for _ in 0..ACCIDENTS {
        let accident = *world.shape.accidents.choose(&mut world.rng).unwrap();
        world.say(&format!("accident: {accident:?}"));
        world.reach(format!("accident: {accident:?}"));
        strike(world, accident)?;
        if world.seats.iter().any(|seat| seat.deployment == Deployment::Staging) {
            break;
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
            world.ledger.may_fork = true;
            let at = install_elsewhere(world, &world.seats[victim].config.name.clone());
            world.start(at)?;
        }
        Accident::MachineLost => {
            world.ledger.may_fork = true;
            power_off(world, victim);
            world.seats[victim].is_retired = true;
        }
        Accident::Growth if seats.len() < 6 => {
            world.ledger.may_fork = true;
            let at = install_elsewhere(world, &format!("g{}", world.seats.len()));
            world.seats[at].config.expect = None;
            world.start(at)?;
        }
        Accident::Staging if world.until(Duration::from_secs(5), World::is_whole)? => install_staging(world, victim)?,
        Accident::FalseWord => give_false_word(world, few, most)?,
        Accident::Release => {
            let is_upgrade = world.rng.random_ratio(2, 3);
            for at in if is_upgrade { &seats[..] } else { few } {
                world.kill(*at);
                world.seats[*at].config.level = Level(Level::CURRENT.0 + u32::from(is_upgrade));
                world.start(*at)?;
                world.until(Duration::from_secs(1), World::is_whole)?;
            }
        }
        Accident::Growth | Accident::Staging => {}
    }
    Ok(())
}

fn random_time(world: &mut World, max_ms: u64) -> Duration {
    Duration::from_millis(world.rng.random_range(0..=max_ms))
}

fn power_off(world: &mut World, at: usize) {
    world.network.cut_power(world.seats[at].machine);
    world.kill(at);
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
    world.ledger.may_fork = true;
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
pub(crate) fn restore_old_folder(world: &mut World, at: usize, meanwhile: &[usize], lost: &[usize]) -> Outcome {
    let settle = |world: &mut World| world.until(Duration::from_secs(15), World::is_whole);
    let folder = world.seats[at].config.data_dir.clone().unwrap();
    let copy = folder.with_extension("copy");
    if !settle(world)? {
        return Ok(());
    }
    copy_folder(&folder, &copy);
    if meanwhile.is_empty() {
        restart(world, &[at])?
    } else {
        lose(world, meanwhile)?
    }
    if settle(world)? {
        world.ledger.may_fork |= !lost.is_empty();
        lost.iter().chain([&at]).for_each(|at| world.wipe(*at));
        copy_folder(&copy, &folder);
        world.say("a directory goes back");
        restart(world, &[&[at], lost].concat())?;
        settle(world)?;
    }
    Ok(())
}

fn copy_folder(from: &Path, to: &Path) {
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
