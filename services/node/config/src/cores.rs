//! Validates the `[cores]` and `[buffers]` tables.

use std::time::Duration;

use ashlar_reactor::limits::SPIN_MAX;
use ashlar_reactor::{BufferCounts, Threads};

use crate::document::{BuffersTable, CoresTable};
use crate::machine::Machine;
use crate::validator::Validator;

/// Maximum number of data cores, matching the limit of 128 queues per controller.
const CORES_MAX: u32 = 128;

/// Limits on buffers per class and core. A few large transfers would exhaust fewer than 16, and more than a million is
/// most likely a typo.
const BUFFERS_MIN: u32 = 16;
const BUFFERS_MAX: u32 = 1 << 20;

/// `[cores]` and `[buffers]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CoreSettings {
    /// One entry per data core: the CPU that decides its NUMA node and may get a pinned thread, or `None`.
    pub cpus: Vec<Option<usize>>,
    /// Whether the data threads may use only `cpus`, even under a light load.
    pub is_confined: bool,
    pub threads: Threads,
    /// Longest time to poll before sleeping.
    pub spin: Duration,
    /// I/O buffers of each core.
    pub buffers: BufferCounts,
}

pub(super) fn settings(
    validator: &mut Validator<'_>,
    cores: &CoresTable,
    buffers: &BuffersTable,
    machine: &Machine,
) -> CoreSettings {
    let spin_max = u32::try_from(SPIN_MAX.as_micros()).unwrap_or(u32::MAX);
    let spin_us = validator.integer(cores.spin_us.as_ref(), 0..=spin_max, spin_max);
    let default = BufferCounts::default();
    let allowed = BUFFERS_MIN..=BUFFERS_MAX;
    let buffers = BufferCounts {
        blocks: validator.integer(buffers.blocks.as_ref(), allowed.clone(), default.blocks),
        capsules: validator.integer(buffers.capsules.as_ref(), allowed.clone(), default.capsules),
        slices: validator.integer(buffers.slices.as_ref(), allowed, default.slices),
    };
    let cpus = cpus(validator, cores, machine);
    CoreSettings {
        threads: threads(validator, cores, cpus.len()),
        cpus,
        is_confined: cores.cpus.is_some(),
        spin: Duration::from_micros(spin_us.into()),
        buffers,
    }
}

fn threads(validator: &mut Validator<'_>, cores: &CoresTable, core_count: usize) -> Threads {
    let Some(value) = &cores.threads else { return Threads::Balanced };
    let count = validator.integer(Some(value), 1..=CORES_MAX, 1) as usize;
    // Without any core, the list of CPUs has already been rejected.
    if count > core_count && core_count > 0 {
        validator.reject(
            value.span(),
            format!("{count} threads are more than the number of data cores; use at most {core_count}, or add cores"),
        );
    }
    Threads::Fixed(count)
}

fn cpus(validator: &mut Validator<'_>, cores: &CoresTable, machine: &Machine) -> Vec<Option<usize>> {
    if cores.cpus.is_some()
        && let Some(count) = &cores.count
    {
        validator.reject(count.span(), "count and cpus are mutually exclusive");
    }
    let pin = cores.pin.as_ref().is_none_or(|pin| *pin.get_ref());
    if cores.cpus.is_some() {
        if let Some(value) = &cores.pin
            && !pin
        {
            validator.reject(
                value.span(),
                "pin = false conflicts with cpus; omit pin, or use count instead of cpus",
            );
        }
        return listed_cpus(validator, cores, machine).into_iter().map(Some).collect();
    }
    let available = machine.cpus.len();
    // The CPU count is at least 1 and always fits in a `u32`.
    let count_max = u32::try_from(available).unwrap_or(CORES_MAX).clamp(1, CORES_MAX);
    // Cores beyond the quota would use it up early in each period, and then all of them would be throttled.
    let quota = machine.cpu_quota.and_then(|cpus| u32::try_from(cpus).ok());
    let default_count = quota.map_or(count_max, |cpus| cpus.clamp(1, count_max));
    let count = validator.integer(cores.count.as_ref(), 1..=CORES_MAX, default_count);
    // A quota reserves no CPUs, and every process that has one would pin its cores to the same first few.
    let pin = pin && (cores.pin.is_some() || cores.count.is_some() || quota.is_none());
    if !pin {
        return vec![None; count as usize];
    }
    if let Some(value) = &cores.count
        && count > count_max
    {
        validator.reject(
            value.span(),
            format!(
                "{count} cores cannot be pinned to the available CPUs ({}); use at most {count_max}, or set \
                 pin = false",
                machine.cpu_list()
            ),
        );
    }
    machine.cpus.iter().copied().take(count as usize).map(Some).collect()
}

fn listed_cpus(validator: &mut Validator<'_>, cores: &CoresTable, machine: &Machine) -> Vec<usize> {
    let Some(list) = &cores.cpus else { return Vec::new() };
    if list.get_ref().is_empty() {
        validator.reject(list.span(), "the list is empty; add at least one CPU, or omit cpus");
    }
    let mut listed: Vec<usize> = Vec::new();
    for cpu in list.get_ref() {
        let number = *cpu.get_ref();
        let known = usize::try_from(number).ok().filter(|number| machine.cpus.contains(number));
        match known {
            None => {
                let allowed = machine.cpu_list();
                validator.reject(
                    cpu.span(),
                    format!("CPU {number} is not available; available CPUs are {allowed}"),
                );
            }
            Some(number) if listed.contains(&number) => {
                validator.reject(cpu.span(), format!("CPU {number} is listed twice"));
            }
            Some(number) => listed.push(number),
        }
    }
    if listed.len() > CORES_MAX as usize {
        validator.reject(
            list.span(),
            format!("{} CPUs are listed; at most {CORES_MAX} are allowed", listed.len()),
        );
    }
    listed
}

#[cfg(test)]
#[test]
fn default_core_count_respects_the_cpu_quota() {
    let machine = Machine { cpus: vec![0, 1, 2, 3], cpu_quota: Some(2) };
    let cpus = |text: &str| {
        crate::Config::parse(std::path::Path::new("a.toml"), text, &machine).expect("parse").cores.cpus
    };
    assert_eq!(cpus(""), [None, None]);
    assert_eq!(cpus("[cores]\npin = true\n"), [Some(0), Some(1)]);
    assert_eq!(cpus("[cores]\ncount = 3\n"), [Some(0), Some(1), Some(2)]);
}
