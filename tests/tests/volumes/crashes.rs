//! Repeatedly kills the daemon under write load. No acknowledged write may be lost, and both replicas must be intact
//! and identical after each round. `ops/scripts/kill-loop` runs many rounds.

use std::process::Child;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::volumes::fixture::{Mirror, succeed, wait_until};

/// Default number of rounds; see [`ROUNDS_VARIABLE`].
const ROUNDS: usize = 3;

/// Environment variable with the number of rounds.
const ROUNDS_VARIABLE: &str = "ASHLAR_KILL_ROUNDS";

/// Environment variable that seeds the kill timing. Every run prints the seed it used.
const SEED_VARIABLE: &str = "ASHLAR_KILL_SEED";

/// Kills per round. Some occur during recovery from the previous one.
const KILLS: usize = 3;

/// Maximum number of writes before a kill; spans several checkpoints per lane.
const WRITES_MAX: u64 = 1500;

/// Maximum delay before a kill during startup. On a fast machine the daemon is already serving by then.
const OPENING_MS_MAX: u64 = 400;

/// Passes over the volume in 8 KiB writes; enough to outlast all kills of a round.
const PASSES: &str = "2";

/// Random source for kill timing.
struct KillRng(SplitMix64);

impl KillRng {
    fn new() -> KillRng {
        let now_ns = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |time| time.as_nanos() as u64);
        let seed =
            std::env::var(SEED_VARIABLE).map_or(now_ns, |seed| seed.parse().expect("value is a number"));
        println!("{SEED_VARIABLE}={seed}");
        KillRng(SplitMix64::seed_from_u64(seed))
    }

    /// Returns a number in `0..end`.
    fn below(&mut self, end: u64) -> u64 {
        self.0.random_range(0..end)
    }
}

/// Kills the daemon during writes and, one time in three, again during startup.
fn kill(mirror: &mut Mirror, writer: &mut Child, rng: &mut KillRng) -> String {
    // Wait for at least one write, so that the writer has reconnected.
    let writes = 1 + rng.below(WRITES_MAX);
    wait_until("writes are in progress", || {
        assert!(writer.try_wait().expect("wait for writer").is_none(), "the writer ended early");
        mirror.writes() >= writes as f64
    });
    let mut when = format!("{writes} writes");
    if rng.below(3) == 0 {
        let after = Duration::from_millis(rng.below(OPENING_MS_MAX));
        mirror.node.crash_during_startup(after).expect("stop node");
        when += &format!(", {} ms of opening", after.as_millis());
        mirror.node.restart().expect("restart node");
    } else {
        mirror.node.crash_and_restart().expect("restart node");
    }
    when
}

#[test]
#[ignore = "make test-long: make test has acknowledged_writes_survive_kills"]
fn acknowledged_writes_survive_kills_under_load() {
    let mut mirror = Mirror::start();
    // Initialize every block, so that the replicas can be compared.
    succeed(&mut mirror.verify(&["--phase", "write"]));
    mirror.stop_and_check();
    let rounds = std::env::var(ROUNDS_VARIABLE);
    let rounds = rounds.map_or(ROUNDS, |rounds| rounds.parse().expect("a number of rounds"));
    let mut rng = KillRng::new();
    for round in 1..=rounds {
        let writing =
            ["--phase", "write", "--order", "random", "--size", "8k", "--depth", "16", "--passes", PASSES];
        mirror.node.restart().expect("restart node");
        let mut writer = mirror.verify(&writing).spawn().expect("run command");
        let kills: Vec<String> = (0..KILLS).map(|_| kill(&mut mirror, &mut writer, &mut rng)).collect();
        assert!(writer.wait().expect("wait for writer").success(), "the writer must survive the kills");
        // What a host has read must survive another crash.
        succeed(&mut mirror.verify(&["--phase", "check"]));
        mirror.node.crash_and_restart().expect("restart node");
        succeed(&mut mirror.verify(&["--phase", "check"]));
        mirror.stop_and_check();
        println!(
            "round {round} of {rounds}: killed after {}; no data lost, replicas identical",
            kills.join("; ")
        );
    }
}
