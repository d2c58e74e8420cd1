//! Checks that each block in a history behaves as a linearizable register (design D2).
//!
//! Every write has a unique value, so each read identifies the write it observed. A write and its reads must be
//! contiguous in the linearization, so a history is invalid if two such groups must each precede the other (Gibbons and
//! Korach, *Testing Shared Memories*, 1997). Sorting the groups is enough to find such a pair.
//!
//! Unlike the simulator's online model, this checker runs after the test, because a failed write may take effect at any
//! later time.

use std::collections::BTreeMap;
use std::fmt;

use ashlar_sim::value::Value;

/// A block of a volume: the index of the volume, and the block number.
pub(crate) type Register = (usize, u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Action {
    Write,
    Read,
}

/// End time of an operation whose outcome is unknown.
pub(crate) const NEVER: u64 = u64::MAX;

/// One operation by a host. Timestamps come from a single clock and start at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Operation {
    pub(crate) host: usize,
    pub(crate) register: Register,
    pub(crate) action: Action,
    pub(crate) value: Value,
    pub(crate) start_us: u64,
    pub(crate) end_us: u64,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, action, value, start_us, end_us, .. } = self;
        let ended = if *end_us == NEVER { "?".to_owned() } else { format!("{end_us}") };
        write!(f, "{start_us}–{ended} µs: host {host}, {action:?} {value:x?}")
    }
}

/// Evidence that a history is not linearizable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Violation {
    reason: &'static str,
    register: Register,
    /// The operations that contradict each other.
    operations: Vec<Operation>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (volume, block) = self.register;
        write!(f, "block {block} of volume {volume}: {}", self.reason)?;
        self.operations.iter().try_for_each(|operation| write!(f, "\n  {operation}"))
    }
}

/// A write and the reads that saw it.
#[derive(Debug, Clone)]
struct Group {
    operations: Vec<Operation>,
    /// Earliest completion: the write had taken effect by this time.
    first_end_us: u64,
    /// Latest invocation: the value cannot have been overwritten before this time.
    last_begin_us: u64,
}

impl Group {
    fn new(operations: Vec<Operation>) -> Self {
        let first_end_us = operations.iter().map(|operation| operation.end_us).min().unwrap_or(NEVER);
        let last_begin_us = operations.iter().map(|operation| operation.start_us).max().unwrap_or(0);
        Self { operations, first_end_us, last_begin_us }
    }

    fn comes_before(&self, other: &Self) -> bool {
        self.first_end_us < other.last_begin_us
    }
}

/// Checks a history, assuming that all registers start as zero.
pub(crate) fn check(operations: Vec<Operation>) -> Result<(), Violation> {
    let mut registers: BTreeMap<Register, BTreeMap<Value, Vec<Operation>>> = BTreeMap::new();
    for operation in operations {
        registers.entry(operation.register).or_default().entry(operation.value).or_default().push(operation);
    }
    registers.into_iter().try_for_each(|(register, values)| check_one(register, values))
}

fn check_one(register: Register, mut values: BTreeMap<Value, Vec<Operation>>) -> Result<(), Violation> {
    let blank =
        Operation { host: 0, register, action: Action::Write, value: Value::Zero, start_us: 0, end_us: 0 };
    values.entry(Value::Zero).or_default().push(blank);
    let mut groups = Vec::new();
    for operations in values.into_values() {
        let violation = |reason, operations| Violation { reason, register, operations };
        let Some(write) = operations.iter().find(|operation| operation.action == Action::Write) else {
            return Err(violation("read a value that was never written", operations));
        };
        if operations.iter().any(|operation| operation.end_us < write.start_us) {
            return Err(violation("read a value before it was written", operations));
        }
        let group = Group::new(operations);
        // A failed write that was never observed may not have taken effect.
        if group.first_end_us != NEVER {
            groups.push(group);
        }
    }
    groups.sort_by_key(|group| group.first_end_us);
    // Only the earlier group with the latest invocation needs to be compared.
    let mut longest: Option<Group> = None;
    for group in groups {
        if let Some(before) = &longest
            && before.comes_before(&group)
            && group.comes_before(before)
        {
            let operations = [before.operations.as_slice(), &group.operations].concat();
            return Err(Violation { reason: "two values must each precede the other", register, operations });
        }
        if longest.as_ref().is_none_or(|longest| longest.last_begin_us < group.last_begin_us) {
            longest = Some(group);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn operation(action: Action, value: u64, start_us: u64, end_us: u64) -> Operation {
        let value = if value == 0 { Value::Zero } else { Value::Write(value) };
        Operation { host: 1, register: (0, 7), action, value, start_us, end_us }
    }

    fn write(value: u64, start_us: u64, end_us: u64) -> Operation {
        operation(Action::Write, value, start_us, end_us)
    }

    fn read(value: u64, start_us: u64, end_us: u64) -> Operation {
        operation(Action::Read, value, start_us, end_us)
    }

    fn is_linearizable(operations: &[Operation]) -> bool {
        check(operations.to_vec()).is_ok()
    }

    #[test]
    fn acknowledged_write_is_not_lost() {
        assert!(is_linearizable(&[read(0, 1, 2), write(1, 3, 4), read(1, 5, 6)]));
        assert!(!is_linearizable(&[write(1, 3, 4), read(0, 5, 6)]));
        assert!(!is_linearizable(&[write(1, 1, 2), write(2, 3, 4), read(1, 5, 6)]));
    }

    #[test]
    fn reads_do_not_go_back() {
        let in_flight = write(2, 3, 10);
        assert!(is_linearizable(&[write(1, 1, 2), in_flight, read(1, 4, 5), read(2, 6, 7)]));
        assert!(!is_linearizable(&[write(1, 1, 2), in_flight, read(2, 4, 5), read(1, 6, 7)]));
        assert!(
            is_linearizable(&[write(1, 1, 2), in_flight, read(2, 4, 6), read(1, 5, 7)]),
            "the reads are concurrent"
        );
    }

    #[test]
    fn write_that_failed_happens_once_at_any_time_or_never() {
        let failed = write(2, 3, NEVER);
        assert!(is_linearizable(&[write(1, 1, 2), failed, read(1, 8, 9)]));
        assert!(is_linearizable(&[write(1, 1, 2), failed, read(1, 8, 9), write(3, 10, 11), read(2, 12, 13)]));
        assert!(!is_linearizable(&[write(1, 1, 2), failed, read(2, 4, 5), read(1, 8, 9)]));
        assert!(
            !is_linearizable(&[failed, read(2, 4, 5), write(3, 6, 7), read(3, 8, 9), read(2, 10, 11)]),
            "the write would take effect twice"
        );
    }

    #[test]
    fn unwritten_and_future_values_are_rejected() {
        assert!(!is_linearizable(&[read(9, 1, 2)]));
        assert!(!is_linearizable(&[read(1, 1, 2), write(1, 3, 4)]));
        assert!(is_linearizable(&[read(1, 1, 3), write(1, 2, 4)]));
    }

    #[test]
    fn registers_are_independent() {
        let elsewhere = Operation { register: (0, 8), ..read(0, 5, 6) };
        assert!(is_linearizable(&[write(1, 3, 4), elsewhere]));
    }

    /// Reference checker that tries every ordering.
    fn happened_in_some_order(current: u64, remaining: &[Operation]) -> bool {
        if remaining.iter().all(|operation| operation.end_us == NEVER) {
            return true;
        }
        let first_end = remaining.iter().map(|operation| operation.end_us).min().unwrap_or(NEVER);
        for (index, operation) in remaining.iter().enumerate() {
            if operation.start_us > first_end {
                continue;
            }
            let value = if let Value::Write(value) = operation.value { value } else { 0 };
            let rest = [&remaining[..index], &remaining[index + 1..]].concat();
            let can_be_first = match operation.action {
                Action::Write => happened_in_some_order(value, &rest),
                Action::Read => current == value && happened_in_some_order(current, &rest),
            };
            if can_be_first {
                return true;
            }
        }
        false
    }

    fn histories() -> impl Strategy<Value = Vec<Operation>> {
        let write = (1..20_u64, 0..8_u64, any::<bool>());
        let read = (0..5_u64, 1..20_u64, 0..8_u64);
        (prop::collection::vec(write, 0..4), prop::collection::vec(read, 0..5)).prop_map(|(writes, reads)| {
            let writes = (1..).zip(writes).map(|(value, (start_time, duration, fails))| {
                super::tests::write(value, start_time, if fails { NEVER } else { start_time + duration })
            });
            let reads = reads.into_iter().map(|(value, start_time, duration)| {
                super::tests::read(value, start_time, start_time + duration)
            });
            writes.chain(reads).collect()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5000))]
        #[test]
        fn checker_agrees_with_exhaustive_search(history in histories()) {
            prop_assert_eq!(is_linearizable(&history), happened_in_some_order(0, &history));
        }
    }
}
