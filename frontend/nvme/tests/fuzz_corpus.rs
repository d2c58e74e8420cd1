//! Replays the fuzzer's corpus, with truncations and mutations, on stable Rust.

#[path = "../fuzz/harness.rs"]
mod harness;

use std::fs;
use std::path::Path;

use rand::{RngCore, SeedableRng};
use rand_xoshiro::SplitMix64;

/// Mutations per corpus file. The whole corpus takes about two seconds in an unoptimized build.
const MUTATIONS: u32 = 500;

fn corpus() -> Vec<(String, Vec<u8>)> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/decode");
    let mut files: Vec<_> = fs::read_dir(directory)
        .expect("read corpus directory")
        .map(|entry| {
            let path = entry.expect("read directory entry").path();
            (path.display().to_string(), fs::read(&path).expect("read corpus file"))
        })
        .collect();
    files.sort();
    files
}

#[test]
fn invariants_hold_for_truncated_corpus() {
    let files = corpus();
    assert!(files.len() >= 16, "only {} files in the corpus", files.len());
    for (name, bytes) in &files {
        println!("{name}");
        for len in 0..=bytes.len() {
            harness::decode_everything(&bytes[..len]);
        }
    }
}

#[test]
fn invariants_hold_for_mutated_corpus() {
    let mut random = SplitMix64::seed_from_u64(0x0A51_A201);
    for (name, bytes) in corpus() {
        println!("{name}");
        for _ in 0..MUTATIONS {
            let mut mutant = bytes.clone();
            for _ in 0..=random.next_u64() % 4 {
                let r = random.next_u64();
                // Headers are short: half of the mutations hit the first 32 bytes.
                let reach = if r & 1 == 0 { mutant.len().min(32) } else { mutant.len() };
                let at = (r >> 8) as usize % reach.max(1);
                if let Some(byte) = mutant.get_mut(at) {
                    *byte = (r >> 48) as u8;
                }
            }
            harness::decode_everything(&mutant);
        }
    }
}

#[test]
fn invariants_hold_for_random_input() {
    let mut random = SplitMix64::seed_from_u64(0x5EED);
    for len in [0, 1, 7, 8, 16, 24, 72, 128, 160, 1032, 4104] {
        for _ in 0..50 {
            let noise: Vec<u8> = (0..len).map(|_| random.next_u64() as u8).collect();
            harness::decode_everything(&noise);
        }
    }
}
