//! Tests of the selection between two addresses, `a` and `b`, of one member.

use super::*;
use crate::fixture::{cluster, id};

const BOTH: &[&str] = &["a", "b"];

fn member(disk: u128, fallbacks: &[&str]) -> ControlMember {
    let fallback_addresses = fallbacks.iter().map(|address| (*address).to_owned()).collect();
    ControlMember { disk: DiskId(id(disk)), address: "a".to_owned(), fallback_addresses }
}

fn state(fallbacks: &[&str]) -> State {
    let mut state = cluster(0);
    state.members.insert(MemberId(2), member(2, fallbacks));
    state
}

/// A selector with probes whose answers are seen by the next call, as in production.
#[derive(Default)]
struct Fixture {
    selector: RouteSelector,
    answered: BTreeSet<String>,
    probes: u32,
}

impl Fixture {
    fn started(working: &[&str]) -> Self {
        let mut fixture = Self::default();
        fixture.selector.update(&state(&["b"]), MemberId(1));
        fixture.run(working, 2 * HOLD_ROUNDS_MIN);
        fixture
    }

    /// Runs rounds in which only `working` answer, and returns the selected address.
    fn run(&mut self, working: &[&str], rounds: u32) -> String {
        for _ in 0..rounds {
            self.selector.run_round(|_, address| {
                self.probes += 1;
                let has_answered = self.answered.remove(address);
                if working.contains(&address) {
                    self.answered.insert(address.to_owned());
                }
                has_answered
            });
        }
        self.selector.routes()["a"][0].clone()
    }

    fn failed(&self) -> Vec<String> {
        self.selector.failed_addresses().into_iter().collect()
    }
}

#[test]
fn traffic_moves_within_half_a_second_and_returns_when_stable() {
    let mut fixture = Fixture::started(BOTH);
    assert_eq!(fixture.selector.routes()["a"], BOTH);
    assert_eq!(fixture.run(&["b"], 5), "b");
    assert!(fixture.failed().is_empty());
    fixture.run(&["b"], REPORT_ROUNDS);
    assert_eq!(fixture.selector.routes()["a"], ["b"]);
    assert!(fixture.selector.recovering_addresses().is_empty());
    assert_eq!(fixture.run(BOTH, HOLD_ROUNDS_MIN), "b");
    assert_eq!(fixture.failed(), ["a"]);
    assert!(fixture.selector.recovering_addresses().contains("a"));
    assert_eq!(fixture.run(BOTH, 1), "a");
    assert!(fixture.failed().is_empty());
}

#[test]
fn short_silences_move_nothing() {
    let mut fixture = Fixture::started(BOTH);
    for _ in 0..100 {
        assert_eq!(fixture.run(&["b"], FAILURE_ROUNDS - 1), "a");
        assert_eq!(fixture.run(BOTH, FAILURE_ROUNDS - 1), "a");
    }
    assert!(fixture.failed().is_empty());
}

#[test]
fn address_that_misses_most_probes_has_failed() {
    let mut fixture = Fixture::started(BOTH);
    for _ in 0..4 {
        fixture.run(&["b"], 2);
        fixture.run(BOTH, 1);
    }
    assert_eq!(fixture.run(BOTH, 1), "b");
}

#[test]
fn death_and_restart_of_the_member_move_nothing() {
    for phase in 0..STANDBY_ROUNDS as u32 {
        let mut fixture = Fixture::started(BOTH);
        fixture.run(BOTH, phase);
        assert_eq!(fixture.run(&[], 100), "a");
        assert_eq!(fixture.run(&["b"], WARM_UP_ROUNDS - 2), "a");
        assert_eq!(fixture.run(BOTH, 20), "a");
        assert!(fixture.failed().is_empty());
    }
}

#[test]
fn flapping_address_is_reported_and_used_only_if_needed() {
    let mut fixture = Fixture::started(BOTH);
    for _ in 0..10 {
        assert_eq!(fixture.run(&["b"], 8), "b");
        assert_eq!(fixture.run(BOTH, 30), "b");
    }
    assert_eq!(fixture.failed(), ["a"]);
    assert_eq!(fixture.run(&["a"], 5), "a");
}

#[test]
fn each_relapse_doubles_the_wait_until_it_is_forgotten() {
    let mut fixture = Fixture::started(BOTH);
    for _ in 0..2 {
        for hold_rounds in [100, 200, 400, 800, 1_600, 3_000, 3_000] {
            fixture.run(&["b"], 10);
            assert_eq!(fixture.run(BOTH, hold_rounds), "b");
            assert_eq!(fixture.run(BOTH, 1), "a");
        }
        fixture.run(BOTH, FORGET_ROUNDS);
    }
}

#[test]
fn address_that_never_worked_is_reported() {
    for [working, missing] in [["a", "b"], ["b", "a"]] {
        let mut fixture = Fixture::started(&[working]);
        assert_eq!(fixture.run(&[working], 1), working);
        assert_eq!(fixture.failed(), [missing]);
    }
}

#[test]
fn standby_is_probed_once_a_second() {
    let mut fixture = Fixture::started(BOTH);
    fixture.probes = 0;
    fixture.run(BOTH, 100);
    assert_eq!(fixture.probes, 110);
}

#[test]
fn selection_survives_a_change_of_the_other_addresses() {
    let mut fixture = Fixture::started(&["b"]);
    fixture.selector.update(&state(&["c", "b"]), MemberId(1));
    assert_eq!(fixture.run(&["b"], 1), "b");
    fixture.selector.update(&state(&[]), MemberId(1));
    assert!(fixture.selector.is_idle());
}

#[test]
fn former_member_does_not_divert_the_node_at_its_address() {
    let mut state = state(&["b"]);
    state.members.insert(MemberId(9), member(9, &["c"]));
    let mut selector = RouteSelector::default();
    selector.update(&state, MemberId(1));
    assert_eq!(Vec::from_iter(selector.probed().map(|(_, address)| address)), BOTH);
}
