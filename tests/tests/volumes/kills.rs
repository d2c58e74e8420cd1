//! A volume whose daemon is killed again and again while it is written to: nothing acknowledged is lost, and after
//! each round both replicas are sound and hold the same bytes. `ops/scripts/kill-loop` runs many rounds.

use std::process::Child;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rand::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::rig::{Mirror, succeed, wait_until};

/// Rounds where [`ROUNDS_VARIABLE`] does not say how many.
const ROUNDS: usize = 3;

/// Environment variable with the number of rounds.
const ROUNDS_VARIABLE: &str = "ASHLAR_KILL_ROUNDS";

/// Environment variable with the seed of the kills' instants, which each run prints.
const SEED_VARIABLE: &str = "ASHLAR_KILL_SEED";

/// Kills during one run of writes: some come while the one before is still being recovered from.
const KILLS: usize = 3;

/// Writes that may come before a kill: from the first on, and over several checkpoints of each lane.
const WRITES_MAX: u64 = 1500;

/// Longest life of a daemon that is killed while it opens its volume. Where it is quick it serves by then.
const OPENING_MS_MAX: u64 = 400;

/// What the writer writes: all of the volume so many times, in pieces of 8 KiB. More than the kills let through.
const PASSES: &str = "2";

/// Draws the instants of the kills.
struct Draw(SplitMix64);

impl Draw {
    fn new() -> Draw {
        let now_ns = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |time| time.as_nanos() as u64);
        let seed = std::env::var(SEED_VARIABLE).map_or(now_ns, |seed| seed.parse().expect("a number"));
        println!("{SEED_VARIABLE}={seed}");
        Draw(SplitMix64::seed_from_u64(seed))
    }

    /// A number below `end` (SplitMix64).
    fn below(&mut self, end: u64) -> u64 {
        self.0.random_range(0..end)
    }
}

/// Kills the daemon in mid-write, and one time in three the next one while it opens the volume.
fn kill(mirror: &mut Mirror, writer: &mut Child, draw: &mut Draw) -> String {
    // One at least: the writer is connected by then.
    let writes = 1 + draw.below(WRITES_MAX);
    wait_until("writes", || {
        assert!(writer.try_wait().expect("our child").is_none(), "the writer ended early");
        mirror.writes() >= writes as f64
    });
    let mut when = format!("{writes} writes");
    if draw.below(3) == 0 {
        let after = Duration::from_millis(draw.below(OPENING_MS_MAX));
        mirror.node.crash_also_while_it_starts(after).expect("it ends");
        when += &format!(", {} ms of opening", after.as_millis());
        mirror.node.start_again().expect("it starts again");
    } else {
        mirror.node.crash_and_start_again().expect("it starts again");
    }
    when
}

#[test]
fn acknowledged_writes_survive_kills_under_load() {
    let mut mirror = Mirror::start();
    // Every block has content from the first round on.
    succeed(&mut mirror.verify(&["--phase", "write"]));
    mirror.stop_and_check();
    let rounds = std::env::var(ROUNDS_VARIABLE);
    let rounds = rounds.map_or(ROUNDS, |rounds| rounds.parse().expect("a number of rounds"));
    let mut draw = Draw::new();
    for round in 1..=rounds {
        let writing =
            ["--phase", "write", "--order", "random", "--size", "8k", "--depth", "16", "--passes", PASSES];
        mirror.node.start_again().expect("it starts again");
        let mut writer = mirror.verify(&writing).spawn().expect("runs");
        let kills: Vec<String> = (0..KILLS).map(|_| kill(&mut mirror, &mut writer, &mut draw)).collect();
        assert!(writer.wait().expect("our child").success(), "the writer goes on over kills");
        // Reads settle what the kills left suspect (PROTOCOL S2); what was settled stays settled.
        succeed(&mut mirror.verify(&["--phase", "check"]));
        mirror.node.crash_and_start_again().expect("it starts again");
        succeed(&mut mirror.verify(&["--phase", "check"]));
        mirror.stop_and_check();
        println!(
            "round {round} of {rounds}: killed after {}; nothing lost, both replicas the same",
            kills.join("; ")
        );
    }
}
