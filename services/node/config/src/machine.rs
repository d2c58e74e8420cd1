//! The CPUs available to this process, used to validate `[cores]`.

use procfs_core::FromRead;
use procfs_core::process::Status;

/// Host properties that a configuration is validated against.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    /// Usable CPU numbers in ascending order. Never empty.
    pub cpus: Vec<usize>,
    /// The whole CPUs that the cgroup's quota allows, at least 1. `None` if that is all of `cpus`.
    pub cpu_quota: Option<usize>,
}

impl Machine {
    /// Describes a machine without a CPU quota.
    pub fn with_cpus(cpus: Vec<usize>) -> Machine {
        Machine { cpus, cpu_quota: None }
    }

    /// Detects the CPUs in this process's affinity mask, which reflects cpusets and taskset, and its CPU quota.
    pub fn detect() -> Machine {
        let ranges = Status::from_file("/proc/self/status").ok().and_then(|status| status.cpus_allowed_list);
        let cpus: Vec<usize> =
            ranges.into_iter().flatten().flat_map(|(first, last)| first as usize..=last as usize).collect();
        // This is the smaller of the affinity mask and the lowest quota of the cgroup and its ancestors, rounded down.
        let parallelism = std::thread::available_parallelism().map(usize::from).ok();
        if cpus.is_empty() {
            // Fall back to assuming that CPUs are numbered from 0.
            return Machine::with_cpus((0..parallelism.unwrap_or(1)).collect());
        }
        let cpu_quota = parallelism.filter(|count| *count < cpus.len());
        Machine { cpus, cpu_quota }
    }

    /// Formats the CPUs in the kernel's list format, such as `0-3,8`.
    pub fn cpu_list(&self) -> String {
        let mut ranges: Vec<(usize, usize)> = Vec::new();
        for &cpu in &self.cpus {
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == cpu => *last = cpu,
                _ => ranges.push((cpu, cpu)),
            }
        }
        let texts = ranges
            .iter()
            .map(|&(first, last)| if first == last { first.to_string() } else { format!("{first}-{last}") });
        texts.collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_list_uses_kernel_range_syntax() {
        let machine = Machine::with_cpus(vec![0, 1, 2, 3, 8, 10, 11]);
        assert_eq!(machine.cpu_list(), "0-3,8,10-11");
    }

    #[test]
    fn detects_at_least_one_cpu() {
        assert!(!Machine::detect().cpus.is_empty());
    }
}
