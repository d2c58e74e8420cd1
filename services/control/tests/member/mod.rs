//! Deterministic simulation of real Raft members on simulated disks and a simulated network (CONTROL C5).

mod contract;
mod corruption;
mod disk;
mod invariants;
mod operator;
mod rng;
mod scenarios;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};

use ashlar_control::ids::MemberId;
use ashlar_control::raft::{
    Body, Envelope, Identity, Member, MessageError, Role, SalvagedState, Settings, bootstrap_from_state,
};
use ashlar_control::state::ClusterChange;
use disk::{Bug, Disk};
use rng::Rng;
use world::{Coverage, World, control_member};

/// Default number of seeds per test.
const SEEDS: u64 = 300;

/// Returns the number of seeds. Set `ASHLAR_SEEDS=100000` to search for rare failures.
fn seeds() -> u64 {
    std::env::var("ASHLAR_SEEDS").map_or(SEEDS, |seeds| seeds.parse().expect("ASHLAR_SEEDS is a number"))
}

/// Duration of the fault injection phase.
const FAULT_TICKS: u64 = 200;

fn simulate_faults(seed: u64, bug: Bug) -> Result<World, String> {
    let mut world = World::new(seed, [1, 3, 3, 5][(seed % 4) as usize], bug);
    while world.now < FAULT_TICKS * 10 {
        world.step()?;
    }
    world.recover()?;
    Ok(world)
}

/// Grows a cluster from one member to three and then replaces one, under fault injection.
fn simulate_membership_changes(seed: u64) -> Result<World, String> {
    let mut world = World::new(seed, 1, Bug::None);
    for disks in [&[1, 2, 3], &[2, 3, 4]] {
        let mut is_done = Ok(false);
        let mut reconcile = |world: &mut World| {
            is_done = world.reconcile_voters(disks);
            !matches!(is_done, Ok(false))
        };
        if world.run_until("membership change", FAULT_TICKS, &mut reconcile).is_err() {
            world.heal();
            world.run_until("membership change without faults", 400, &mut reconcile)?;
            world.inject_faults = true;
        }
        is_done?;
    }
    world.recover()?;
    Ok(world)
}

/// Runs a simulation and converts a panic into an error.
fn run(simulation: impl FnOnce() -> Result<World, String>) -> Result<World, String> {
    let panic_message = |panic: Box<dyn std::any::Any + Send>| {
        let text = panic.downcast_ref::<String>().cloned();
        text.unwrap_or_else(|| "simulation panicked".to_owned())
    };
    catch_unwind(AssertUnwindSafe(simulation)).unwrap_or_else(|panic| Err(panic_message(panic)))
}

/// Runs all seeds and checks that they exercised enough faults and operations.
fn run_all(simulation: impl Fn(u64) -> Result<World, String>) {
    let mut sums = [0; 5];
    for seed in 0..seeds() {
        let world = run(|| simulation(seed)).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        let Coverage { crashes, snapshots, commands, reads } = world.coverage;
        let counts = [crashes, snapshots, commands, reads, world.invariants.elections()];
        sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
    }
    println!("crashes, snapshots, commands, reads, elections: {sums:?}");
    assert!(sums.iter().all(|sum| *sum > seeds() / 2), "insufficient coverage: {sums:?}");
}

#[test]
fn invariants_hold_under_faults() {
    run_all(|seed| simulate_faults(seed, Bug::None));
}

#[test]
fn membership_changes_complete_under_faults() {
    run_all(simulate_membership_changes);
}

/// After quorum loss, the most up-to-date member forms a new cluster (CONTROL C13).
#[test]
fn recovery_from_quorum_loss_keeps_acknowledged_commands() {
    for seed in 0..seeds() {
        let fail = |violation| panic!("seed {seed}: {violation}");
        // Odd seeds change the membership just before the loss.
        let (mut world, until) = match seed % 2 {
            0 => (World::new(seed, 3, Bug::None), FAULT_TICKS * 10),
            _ => (simulate_membership_changes(seed).unwrap_or_else(fail), 0),
        };
        while world.now < until {
            world.step().unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        }
        let SalvagedState { identity: former, mut state, .. } =
            world.crash_and_salvage().expect("salvage a member");
        world.invariants.check_end(&state).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        let (id, own) = (MemberId(state.last_member.0 + 1), control_member(9));
        let identity = Identity { incarnation: former.incarnation + 1, id, disk: own.disk, ..former };
        state.reset_for_recovery(former.incarnation, (id, own), ClusterChange::Recovered);
        let mut disk = Disk::new(Bug::None);
        bootstrap_from_state(&mut disk, identity, &state).expect("bootstrap cluster");
        let mut member = Member::start(identity, disk, Settings::default()).expect("start member");
        while member.status().role != Role::Leader {
            member.tick();
            member.process().expect("process pending work");
        }
        assert_eq!(member.state(), &state, "seed {seed}");
        let Identity { cluster, incarnation, id: from, disk } = former;
        let late = Envelope { cluster, incarnation, from, disk, to: id, body: Body::Raft(Vec::new()) };
        assert_eq!(
            member.receive(late),
            Err(MessageError::WrongCluster),
            "messages from the old incarnation are rejected"
        );
    }
}

/// Corrupt messages may make members diverge, but must never panic raft-rs (CONTROL C7).
#[test]
fn corrupt_messages_never_panic() {
    for seed in 0..seeds() {
        let simulation = || {
            let mut world = World::new(seed, 3, Bug::None);
            // Low corruption rates keep the cluster healthy enough to reach more states.
            world.corrupt_one_in = Some([4, 40, 400][(seed % 3) as usize]);
            while world.now < FAULT_TICKS * 10 {
                let _ = world.step();
            }
            Ok(world)
        };
        run(simulation).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    }
}

#[test]
fn simulation_is_deterministic() {
    let state = |seed| {
        let world =
            simulate_faults(seed, Bug::None).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        (world.now, format!("{world:?}"))
    };
    (0..10).for_each(|seed| assert_eq!(state(seed), state(seed), "seed {seed}"));
}

#[test]
fn simulated_disk_satisfies_storage_contract() {
    contract::check(|| {
        let (disk, mut rng) = (Disk::new(Bug::None), Rng::new(1));
        move || {
            disk.crash(&mut rng);
            disk.clone()
        }
    });
}

#[test]
fn injected_bugs_are_detected() {
    use ashlar_io::Bug::{IndexIsWrittenSeparately, StateIsNotSynced};
    for bug in [Bug::LogIsNotSynced, Bug::Member(StateIsNotSynced), Bug::Member(IndexIsWrittenSeparately)] {
        let violation = (0..SEEDS)
            .find_map(|seed| run(|| simulate_faults(seed, bug)).err().map(|violation| (seed, violation)));
        let (seed, violation) = violation.unwrap_or_else(|| panic!("{bug:?} was not detected"));
        println!("{bug:?}: seed {seed}: {violation}");
    }
}
