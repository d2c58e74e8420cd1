//! Tests of the balancer's rules and invariants with constructed samples.

use std::time::Duration;

use super::simulation::Random;
use super::{Balancer, INTERVAL, PERIOD, Sample};

const SAMPLES_PER_PERIOD: u128 = PERIOD.as_millis() / INTERVAL.as_millis();

/// Passes one sample in which each core asks for the given share of a CPU, and each iteration takes 20 µs.
fn update(balancer: &mut Balancer, demands: &[f64], limit: usize) -> bool {
    let core_work: Vec<_> = demands.iter().map(|&demand| INTERVAL.mul_f64(demand)).collect();
    let mut thread_busy = vec![Duration::ZERO; balancer.histories.len()];
    for (core, &thread) in balancer.placement().iter().enumerate() {
        thread_busy[thread] = (thread_busy[thread] + core_work[core]).min(INTERVAL);
    }
    let thread_idle: Vec<_> = thread_busy.iter().map(|busy| INTERVAL - *busy).collect();
    let iterations: Vec<_> = thread_busy.iter().map(|busy| busy.as_micros() as u64 / 20).collect();
    balancer.update(&Sample {
        elapsed: INTERVAL,
        thread_busy: &thread_busy,
        thread_idle: &thread_idle,
        thread_pauses: &vec![Duration::ZERO; thread_idle.len()],
        core_work: &core_work,
        thread_iterations: &iterations,
        limit,
    })
}

/// Returns how many samples changed the placement.
fn run(balancer: &mut Balancer, demands: &[f64], limit: usize, periods: u128) -> usize {
    let mut changes = 0;
    for _ in 0..periods * SAMPLES_PER_PERIOD {
        changes += usize::from(update(balancer, demands, limit));
    }
    changes
}

fn any_duration(random: &mut Random) -> Duration {
    match random.below(8) {
        0 => Duration::ZERO,
        1 => Duration::from_nanos(1),
        2 => Duration::MAX,
        _ => Duration::from_micros(random.below(60_000) as u64),
    }
}

#[test]
fn placement_is_valid_and_within_the_limit_after_any_sample() {
    let mut random = Random(1);
    for _ in 0..200 {
        let cores = 1 + random.below(12);
        let threads = 1 + random.below(cores);
        let mut balancer = Balancer::new(cores, threads);
        let mut limit = threads;
        for _ in 0..100 {
            if random.below(10) == 0 {
                limit = random.below(threads + 2);
            }
            let thread_busy: Vec<_> = (0..threads).map(|_| any_duration(&mut random)).collect();
            let thread_idle: Vec<_> = (0..threads).map(|_| any_duration(&mut random)).collect();
            let thread_pauses: Vec<_> = (0..threads).map(|_| any_duration(&mut random)).collect();
            let core_work: Vec<_> = (0..cores).map(|_| any_duration(&mut random)).collect();
            let iterations: Vec<_> = (0..threads).map(|_| [0, 1, 2_000, u64::MAX][random.below(4)]).collect();
            let before = balancer.placement().to_vec();
            let has_changed = balancer.update(&Sample {
                elapsed: any_duration(&mut random),
                thread_busy: &thread_busy,
                thread_idle: &thread_idle,
                thread_pauses: &thread_pauses,
                core_work: &core_work,
                thread_iterations: &iterations,
                limit,
            });
            let placement = balancer.placement();
            assert_eq!(has_changed, placement != before);
            assert_eq!(placement.len(), cores);
            assert!(placement.contains(&0), "{balancer:?}");
            assert!(placement.iter().all(|&thread| thread < limit.clamp(1, threads)), "{balancer:?}");
            assert!(balancer.weights.iter().all(|weight| weight.is_finite()), "{balancer:?}");
        }
    }
}

#[test]
fn any_constant_load_settles_and_returns_its_threads() {
    let mut random = Random(2);
    for _ in 0..100 {
        let cores = 1 + random.below(12);
        let threads = 1 + random.below(cores);
        let percent_max = 1 + random.below(100);
        let demands: Vec<_> = (0..cores).map(|_| random.below(percent_max) as f64 / 100.0).collect();
        let mut balancer = Balancer::new(cores, threads);
        run(&mut balancer, &demands, threads, 5);
        assert_eq!(run(&mut balancer, &demands, threads, 3), 0, "{demands:?} on {threads} threads");
        run(&mut balancer, &vec![0.0; cores], threads, 3);
        assert_eq!(balancer.placement(), vec![0; cores]);
    }
}

#[test]
fn single_spikes_move_nothing() {
    let mut balancer = Balancer::new(4, 4);
    for _ in 0..100 {
        assert!(!update(&mut balancer, &[1.0; 4], 4));
        assert!(!update(&mut balancer, &[0.01; 4], 4));
    }
}

#[test]
fn saturated_core_keeps_its_thread_and_the_others_leave() {
    let mut balancer = Balancer::new(4, 4);
    assert_eq!(run(&mut balancer, &[0.0, 0.01, 1.0, 0.0], 4, 5), 1);
    assert_eq!(balancer.placement(), [1, 1, 0, 1]);
}

#[test]
fn saturated_cores_each_get_a_thread_in_half_a_second() {
    let mut balancer = Balancer::new(48, 48);
    for _ in 0..500 / INTERVAL.as_millis() {
        update(&mut balancer, &[1.0; 48], 48);
    }
    assert_eq!(balancer.used_threads().len(), 48);
}

#[test]
fn noise_around_the_threshold_moves_nothing_but_a_slow_rise_does() {
    // The threshold is at a utilization of 0.41.
    let mut balancer = Balancer::new(4, 4);
    assert_eq!(run(&mut balancer, &[0.1; 4], 4, 2), 0);
    assert_eq!(run(&mut balancer, &[0.11; 4], 4, 2), 0);
    assert_eq!(run(&mut balancer, &[0.12; 4], 4, 2), 0);
    assert_eq!(run(&mut balancer, &[0.13; 4], 4, 2), 1);
}

#[test]
fn threads_are_merged_only_after_a_clear_fall() {
    // Merging needs a total utilization below 0.37.
    let mut balancer = Balancer::new(4, 4);
    assert_eq!(run(&mut balancer, &[0.11; 4], 4, 3), 1);
    assert_eq!(run(&mut balancer, &[0.09; 4], 4, 3), 0);
    assert_eq!(run(&mut balancer, &[0.07; 4], 4, 3), 1);
}

#[test]
fn load_that_shifts_is_rebalanced_if_no_thread_is_unused() {
    let mut balancer = Balancer::new(4, 2);
    run(&mut balancer, &[0.5; 4], 2, 1);
    assert_eq!(balancer.placement(), [0, 1, 0, 1]);
    assert_eq!(run(&mut balancer, &[0.6, 0.0, 0.6, 0.0], 2, 5), 1);
    assert_ne!(balancer.placement()[0], balancer.placement()[2]);
}

#[test]
fn thread_that_is_short_of_cpu_time_gets_no_more_cores() {
    let mut balancer = Balancer::new(8, 2);
    run(&mut balancer, &[0.25; 8], 2, 1);
    assert_eq!(balancer.used_threads(), [0, 1]);
    for _ in 0..5 * SAMPLES_PER_PERIOD {
        assert!(!balancer.update(&Sample {
            elapsed: INTERVAL,
            thread_busy: &[INTERVAL.mul_f64(0.95), INTERVAL.mul_f64(0.4)],
            thread_idle: &[INTERVAL.mul_f64(0.05), Duration::ZERO],
            thread_pauses: &[Duration::ZERO; 2],
            core_work: &[Duration::from_millis(5); 8],
            thread_iterations: &[1_000, 50],
            limit: 2,
        }));
    }
}

#[test]
fn waiting_for_a_cpu_makes_iterations_longer() {
    // Both threads have a utilization of 0.8, and their iterations take 20 µs of CPU time.
    for (busy, idle, threads) in [(0.8, 0.2, 1), (0.4, 0.1, 2)] {
        let mut balancer = Balancer::new(2, 2);
        let thread_busy = INTERVAL.mul_f64(busy);
        for _ in 0..3 {
            balancer.update(&Sample {
                elapsed: INTERVAL,
                thread_busy: &[thread_busy, Duration::ZERO],
                thread_idle: &[INTERVAL.mul_f64(idle), INTERVAL],
                thread_pauses: &[Duration::ZERO; 2],
                core_work: &[thread_busy / 2; 2],
                thread_iterations: &[thread_busy.as_micros() as u64 / 20, 0],
                limit: 2,
            });
        }
        assert_eq!(balancer.used_threads().len(), threads, "busy for {busy} of the time");
    }
}

#[test]
fn second_of_two_cpus_is_not_spared_if_other_processes_compete_for_it() {
    // The delay is between the two thresholds.
    for (waiting, paused, threads) in [(0.15, 0.0, 1), (0.0, 0.3, 1), (0.15, 0.3, 2)] {
        let mut balancer = Balancer::new(2, 2);
        let thread_busy = INTERVAL / 2;
        for _ in 0..5 {
            balancer.update(&Sample {
                elapsed: INTERVAL,
                thread_busy: &[thread_busy, Duration::ZERO],
                thread_idle: &[INTERVAL.mul_f64(0.5 - waiting), INTERVAL],
                thread_pauses: &[INTERVAL.mul_f64(paused), Duration::ZERO],
                core_work: &[thread_busy / 2; 2],
                thread_iterations: &[thread_busy.as_micros() as u64 / 20, 0],
                limit: 2,
            });
        }
        assert_eq!(balancer.used_threads().len(), threads, "waiting for {waiting}, and paused for {paused}");
    }
}

#[test]
fn waiting_for_a_cpu_is_neither_load_nor_idle_time() {
    for (busy, idle, threads) in [(0.5, 0.05, 2), (0.1, 0.4, 1)] {
        let mut balancer = Balancer::new(2, 2);
        let thread_busy = INTERVAL.mul_f64(busy);
        for _ in 0..3 {
            balancer.update(&Sample {
                elapsed: INTERVAL,
                thread_busy: &[thread_busy, Duration::ZERO],
                thread_idle: &[INTERVAL.mul_f64(idle), INTERVAL],
                thread_pauses: &[Duration::ZERO; 2],
                core_work: &[thread_busy / 2; 2],
                thread_iterations: &[thread_busy.as_micros() as u64 / 50, 0],
                limit: 2,
            });
        }
        assert_eq!(balancer.used_threads().len(), threads, "busy for {busy} of the time");
    }
}

#[test]
fn threads_follow_a_changing_limit() {
    let mut balancer = Balancer::new(6, 6);
    run(&mut balancer, &[1.0; 6], 6, 1);
    assert!(update(&mut balancer, &[1.0; 6], 3));
    for thread in 0..3 {
        assert_eq!(balancer.cores_of(thread).len(), 2);
    }
    run(&mut balancer, &[1.0; 6], 6, 1);
    assert_eq!(balancer.used_threads().len(), 6);
}
