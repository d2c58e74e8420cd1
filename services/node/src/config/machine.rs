//! What the configuration is checked against beside itself: the CPUs that this process may use.

use procfs_core::FromRead;
use procfs_core::process::Status;

/// The machine that a configuration is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    /// Numbers of the CPUs that may be used, ascending. Not empty.
    pub cpus: Vec<usize>,
}

impl Machine {
    /// This one, as far as the process is allowed to use it (cgroups and taskset count).
    pub fn this() -> Machine {
        let ranges = Status::from_file("/proc/self/status").ok().and_then(|status| status.cpus_allowed_list);
        let cpus: Vec<usize> =
            ranges.into_iter().flatten().flat_map(|(first, last)| first as usize..=last as usize).collect();
        if cpus.is_empty() {
            // Without /proc there is still a number of CPUs; their names are a guess.
            let count = std::thread::available_parallelism().map_or(1, usize::from);
            return Machine { cpus: (0..count).collect() };
        }
        Machine { cpus }
    }

    /// The CPUs as the kernel writes them: `0-3,8`.
    pub fn cpu_list(&self) -> String {
        let mut ranges: Vec<(usize, usize)> = Vec::new();
        for &cpu in &self.cpus {
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == cpu => *last = cpu,
                _ => ranges.push((cpu, cpu)),
            }
        }
        let texts = ranges.iter().map(|&(first, last)| match first == last {
            true => first.to_string(),
            false => format!("{first}-{last}"),
        });
        texts.collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_list_uses_kernel_range_syntax() {
        let machine = Machine { cpus: vec![0, 1, 2, 3, 8, 10, 11] };
        assert_eq!(machine.cpu_list(), "0-3,8,10-11");
    }

    #[test]
    fn this_machine_has_a_cpu() {
        assert!(!Machine::this().cpus.is_empty());
    }
}
