//! The CPU time that encryption at rest adds to a mirror of memory devices.

use std::time::Instant;

use ashlar_tests::command::succeed;
use ashlar_tests::testbed::{Build, Endpoint, Server, pools};
use openssl::cipher::Cipher;
use openssl::cipher_ctx::{CipherCtx, CipherCtxRef};

use crate::cpu_cost::{MEMORY_DEVICES, VOLUME_MIB, memory_mirror, warm_up};
use crate::measure::{BURSTS_PER_ROUND, ONE_CORE, Samples, interleave};
use crate::report::{Goal, iops_ratio, time_ratio};
use crate::{Settings, threads};

/// Size of a request.
const REQUEST_BYTES: usize = 4096;

/// Number of requests in one measurement of the bare cipher.
const CIPHER_REQUESTS: u32 = 40_000;

/// Returns the microseconds in which OpenSSL processes one cached request, setting a tweak for each logical block.
fn bare_cipher_us(block_size: usize, is_write: bool) -> f64 {
    let init = if is_write { CipherCtxRef::encrypt_init } else { CipherCtxRef::decrypt_init };
    let mut context = CipherCtx::new().expect("create context");
    let mut data = [1; REQUEST_BYTES];
    init(&mut context, Some(Cipher::aes_256_xts()), Some(&Vec::from_iter(0..64)), None).expect("set key");
    let start = Instant::now();
    let tweak = [7; 16];
    // Plain loops, because the driver is not optimized.
    let mut left = CIPHER_REQUESTS as usize * (REQUEST_BYTES / block_size);
    while left > 0 {
        assert!(init(&mut context, None, None, Some(&tweak)).is_ok());
        assert!(context.cipher_update_inplace(&mut data, block_size).is_ok());
        left -= 1;
    }
    start.elapsed().as_secs_f64() * 1e6 / f64::from(CIPHER_REQUESTS)
}

/// Returns the CPU time of all threads. The statistics of the process count only whole ticks.
fn cpu_us(server: &Server) -> f64 {
    let times =
        threads::list(server.node.pid()).into_iter().filter_map(|thread| threads::cpu_seconds(thread.id));
    times.sum::<f64>() * 1e6
}

fn compare(settings: &Settings, server: &Server, block_size: usize) {
    let volumes = [false, true].map(|is_encrypted| {
        let options = format!("--size {VOLUME_MIB}m --block-size {block_size} --encrypted={is_encrypted}");
        let volume = server.create_volume(&format!("v{block_size}-{is_encrypted}"), &options);
        volume.fill(VOLUME_MIB);
        warm_up(&volume);
        volume
    });
    for rw in ["read", "write"] {
        let time_ms = 1000 * settings.seconds / BURSTS_PER_ROUND;
        let load = format!("--cpus 1 --rw {rw} --size 4k --depth 128 --warmup 0s --time {time_ms}ms");
        let per_request = |volume: &Endpoint| {
            let before = cpu_us(server);
            let report = volume.perf(&load);
            (cpu_us(server) - before) / report.operations()
        };
        let [plain, encrypted, bare]: [Samples; 3] =
            interleave(settings.rounds * BURSTS_PER_ROUND, |index| match volumes.get(index) {
                Some(volume) => per_request(volume),
                None => bare_cipher_us(block_size, rw == "write"),
            });
        let name = format!("4 KiB {rw}, {block_size}-byte blocks");
        time_ratio(
            &format!("{name}: added CPU ÷ bare cipher"),
            &encrypted.minus(&plain),
            &bare,
            Goal::AtMost(1.2),
        );
        time_ratio(&format!("{name}: CPU, encrypted ÷ plain"), &encrypted, &plain, Goal::None);
    }
}

pub(crate) fn run(settings: &Settings) {
    let directory = tempfile::tempdir().expect("create directory");
    let keyring = directory.path().join("keyring");
    let tables = format!("{}[encryption]\nkeyring = {keyring:?}\n", pools(2, &MEMORY_DEVICES));
    // Polling would count as CPU time.
    let server = Server::start_cluster(&Build::current(), &format!("{ONE_CORE}\nspin_us = 0"), &tables);
    let key = succeed(server.cli("key generate").arg(&keyring));
    succeed(&mut server.cli(&format!("key activate {key}")));
    for block_size in [4096, 512] {
        compare(settings, &server, block_size);
    }
    drop(server);

    let [(_old_server, old), (_new_server, new)] = settings.builds().map(|build| memory_mirror(&build));
    warm_up(&old);
    warm_up(&new);
    for rw in ["read", "write"] {
        let [before, now] = settings.iops([&old, &new], &format!("--rw {rw} --depth 128"));
        iops_ratio(&format!("unencrypted {rw}s ÷ baseline"), &now, &before, Goal::None);
    }
}
