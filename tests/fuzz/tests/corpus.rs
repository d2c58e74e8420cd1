//! Replays the corpus of each fuzz target, and a fixed series of mutations of it.

use std::{env, panic};

use ashlar_fuzz::{Outcome, Target};
use rand::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;

fn mutate(input: &mut Vec<u8>, random: &mut SplitMix64) {
    for _ in 0..=random.next_u32() % 3 {
        let [kind, value, low, high] = random.next_u32().to_le_bytes();
        // Headers are short, so half of the mutations hit the first 32 bytes.
        let reach = if kind & 1 == 0 { input.len().min(32) } else { input.len() };
        let at = usize::from(u16::from_le_bytes([low, high])) % reach.max(1);
        match input.get_mut(at) {
            Some(byte) if kind >= 32 => *byte = value,
            _ => input.truncate(at),
        }
    }
}

fn replay(name: &str, mutations: usize) {
    let target = Target::named(name).expect("target exists");
    let corpus = target.corpus().expect("read corpus");
    assert!(!corpus.is_empty(), "the corpus of {name} is empty");
    for (name, input) in &corpus {
        println!("{name}");
        let outcome = (target.run)(input);
        assert!(outcome == Outcome::Accepted || !name.starts_with("seed-"), "{name} was rejected");
    }
    let factor = env::var("FUZZ_FACTOR").map_or(1, |factor| factor.parse().expect("parse FUZZ_FACTOR"));
    let mut random = SplitMix64::seed_from_u64(1);
    for (_, mut input) in corpus.into_iter().cycle().take(mutations * factor) {
        mutate(&mut input, &mut random);
        assert!(panic::catch_unwind(|| (target.run)(&input)).is_ok(), "failed on the input {input:?}");
    }
}

/// Defines a test for each target. The numbers of mutations keep each within about a second.
macro_rules! tests {
    ($($target:ident: $mutations:literal,)+) => {
        $(#[test]
        fn $target() {
            replay(&stringify!($target).replace('_', "-"), $mutations);
        })+

        const _: () = assert!([$($mutations),+].len() == ashlar_fuzz::TARGETS.len(), "a target has no test");
    };
}

tests! {
    nvme: 10_000,
    connection: 200,
    authentication: 50,
    keys: 1000,
    tls_records: 500,
    peer_requests: 50,
    peer_responses: 10,
    store: 50,
    node_state: 1000,
}
