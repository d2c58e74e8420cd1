//! Which data threads exist, which cores they may run, and which CPUs they use.
//!
//! The cores of one NUMA node form a *group* with threads of its own, so a core never leaves its memory. If there must
//! be fewer threads than nodes, all cores form one group.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::core_id::CoreId;
use crate::cores::CoresConfig;
use crate::error::Error;
use crate::limits::CORES_MAX;
use crate::numa::{NumaNode, Topology};
use crate::sys;

/// The number of threads between which [`Threads::for_tests`] rotates the cores.
const TEST_THREADS: usize = 3;

/// How many threads run the cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Threads {
    /// As many as the load needs: at least one per NUMA node, and no more than the cores, the CPUs or the CPU quota.
    Balanced,
    /// Exactly this many, from 1 to the number of cores. Cores do not move.
    Fixed(usize),
    /// For tests: this many, and a core moves to the next after every turn in which it has polled a task.
    Rotating(usize),
}

impl Threads {
    /// Returns `otherwise`, unless the environment has `ASHLAR_ROTATE_CORES=1`. That runs any test with moving cores.
    pub fn for_tests(otherwise: Threads) -> Threads {
        match std::env::var("ASHLAR_ROTATE_CORES").as_deref() {
            Ok("1") => Threads::Rotating(TEST_THREADS),
            _ => otherwise,
        }
    }
}

/// The CPUs that the process may use.
pub(crate) struct Machine {
    /// The affinity mask.
    allowed: Vec<usize>,
    /// The size of the mask, or the CPU quota if that is smaller.
    parallelism: usize,
}

impl Machine {
    pub(crate) fn detect() -> Self {
        Self { allowed: sys::allowed_cpus(), parallelism: sys::parallelism() }
    }
}

/// Cores, and the threads that may run them.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) cores: Vec<CoreId>,
    pub(crate) threads: Range<usize>,
    /// The CPUs of the cores, which are also those of the threads. Empty if they are unpinned.
    pinned_cpus: Vec<usize>,
    /// The CPUs of a thread that runs all the cores. The kernel can then move it away from a busy CPU.
    lone_cpus: Vec<usize>,
}

impl Group {
    /// Returns the CPUs of the thread at `position` in the group, or nothing if it is not bound.
    pub(crate) fn cpus(&self, position: usize, is_lone: bool) -> &[usize] {
        if is_lone { &self.lone_cpus } else { self.pinned_cpus.get(position..=position).unwrap_or_default() }
    }
}

#[derive(Debug)]
pub(crate) struct Layout {
    pub(crate) groups: Vec<Group>,
    /// Whether each group starts on its first thread, instead of on all of them.
    starts_compact: bool,
}

impl Layout {
    pub(crate) fn plan(config: &CoresConfig, topology: &Topology, machine: &Machine) -> Result<Self, Error> {
        let cores = config.cpus.len();
        if !(1..=CORES_MAX).contains(&cores) {
            return Err(Error::CoreCount { count: cores });
        }
        // A quota can be raised later, so it limits only the threads that are used.
        let (threads, usable) = match config.threads {
            Threads::Balanced => (cores.min(machine.allowed.len().max(1)), machine.parallelism),
            Threads::Fixed(count) => (check_thread_count(count, cores)?, count),
            Threads::Rotating(count) => {
                let cores = (0..cores as u16).map(CoreId).collect();
                let threads = 0..check_thread_count(count, CORES_MAX)?;
                let group = Group { cores, threads, pinned_cpus: Vec::new(), lone_cpus: Vec::new() };
                return Ok(Self { groups: vec![group], starts_compact: false });
            }
        };
        let mut by_node = BTreeMap::<Option<NumaNode>, Vec<CoreId>>::new();
        for (core, cpu) in (0..).zip(&config.cpus) {
            by_node.entry(cpu.and_then(|cpu| topology.cpu_node(cpu))).or_default().push(CoreId(core));
        }
        let mut members = Vec::from_iter(by_node.into_values());
        if members.len() > usable.min(threads) {
            members = vec![members.concat()];
        }
        let shares = apportion(threads, &Vec::from_iter(members.iter().map(Vec::len)));
        let mut groups = Vec::<Group>::new();
        for (cores, share) in members.into_iter().zip(shares) {
            let first = groups.last().map_or(0, |group| group.threads.end);
            let cpus: Option<Vec<usize>> = cores.iter().map(|core| config.cpus[core.index()]).collect();
            let pinned_cpus = cpus.unwrap_or_default();
            let lone_cpus = match config.is_confined {
                true => pinned_cpus.clone(),
                false => cpus_of_same_nodes(&pinned_cpus, topology, machine),
            };
            groups.push(Group { cores, threads: first..first + share, pinned_cpus, lone_cpus });
        }
        Ok(Self { groups, starts_compact: config.threads == Threads::Balanced })
    }

    pub(crate) fn thread_count(&self) -> usize {
        self.groups.iter().map(|group| group.threads.len()).sum()
    }

    pub(crate) fn can_move_cores(&self) -> bool {
        self.groups.iter().any(|group| group.threads.len() > 1)
    }

    fn initial_thread_count(&self, group: &Group) -> usize {
        if self.starts_compact { 1 } else { group.threads.len() }
    }

    pub(crate) fn initial_thread(&self, core: CoreId) -> usize {
        let thread = self.groups.iter().find_map(|group| {
            let position = group.cores.iter().position(|other| *other == core)?;
            Some(group.threads.start + position % self.initial_thread_count(group))
        });
        thread.expect("every core is in a group")
    }

    /// Returns the CPUs that a thread is bound to when it starts, or nothing if it is not bound.
    pub(crate) fn initial_cpus(&self, thread: usize) -> &[usize] {
        let group = self.groups.iter().find(|group| group.threads.contains(&thread));
        let group = group.expect("every thread is in a group");
        let position = thread - group.threads.start;
        group.cpus(position, position == 0 && self.initial_thread_count(group) == 1)
    }

    /// Returns how many threads each group may use if `parallelism` can run at once. Each needs one.
    pub(crate) fn limits(&self, parallelism: usize) -> Vec<usize> {
        apportion(parallelism, &Vec::from_iter(self.groups.iter().map(|group| group.threads.len())))
    }
}

fn check_thread_count(count: usize, max: usize) -> Result<usize, Error> {
    if (1..=max).contains(&count) { Ok(count) } else { Err(Error::ThreadCount { count, max }) }
}

/// Returns `cpus` and the allowed CPUs that share a NUMA node with one of them. A machine without NUMA is one node.
fn cpus_of_same_nodes(cpus: &[usize], topology: &Topology, machine: &Machine) -> Vec<usize> {
    let nodes = Vec::from_iter(cpus.iter().map(|cpu| topology.cpu_node(*cpu)));
    let neighbors = machine.allowed.iter().filter(|cpu| nodes.contains(&topology.cpu_node(**cpu)));
    let mut all = Vec::from_iter(cpus.iter().chain(neighbors).copied());
    all.sort_unstable();
    all.dedup();
    all
}

/// Divides `total` in proportion to `sizes`. Each share is at least 1, and at most its size.
fn apportion(total: usize, sizes: &[usize]) -> Vec<usize> {
    let mut shares = vec![1; sizes.len()];
    for _ in sizes.len()..total {
        let open = (0..sizes.len()).filter(|index| shares[*index] < sizes[*index]);
        let Some(neediest) = open.min_by(|a, b| (shares[*a] * sizes[*b]).cmp(&(shares[*b] * sizes[*a])))
        else {
            break;
        };
        shares[neediest] += 1;
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans for a machine on which CPUs `n` and `n + 4` are on node `n`.
    fn plan(config: &CoresConfig, parallelism: usize) -> Layout {
        let sysfs = crate::numa::tests::four_sockets();
        let machine = Machine { allowed: (0..8).collect(), parallelism };
        Layout::plan(config, &Topology::at(sysfs.path()), &machine).expect("plan threads")
    }

    fn pinned(cpus: impl IntoIterator<Item = usize>, threads: Threads) -> CoresConfig {
        CoresConfig { cpus: cpus.into_iter().map(Some).collect(), threads, ..CoresConfig::unpinned(0) }
    }

    fn initial_threads(layout: &Layout, cores: u16) -> Vec<usize> {
        (0..cores).map(|core| layout.initial_thread(CoreId(core))).collect()
    }

    #[test]
    fn balanced_cores_start_on_one_thread_per_node_that_may_use_all_its_cpus() {
        let layout = plan(&pinned(0..8, Threads::Balanced), 8);
        assert_eq!(initial_threads(&layout, 8), [0, 2, 4, 6, 0, 2, 4, 6]);
        assert_eq!(layout.initial_cpus(2), [1, 5]);
        assert_eq!(layout.initial_cpus(3), [5]);
        assert_eq!(layout.groups[1].cpus(0, false), [1]);
    }

    #[test]
    fn lone_thread_leaves_the_configured_cpus_unless_it_is_confined() {
        let config = pinned([2], Threads::Balanced);
        assert_eq!(plan(&config, 8).initial_cpus(0), [2, 6]);
        assert_eq!(plan(&CoresConfig { is_confined: true, ..config }, 8).initial_cpus(0), [2]);
    }

    #[test]
    fn threads_never_outnumber_the_cpus_or_the_quota() {
        let unpinned = plan(&CoresConfig { threads: Threads::Balanced, ..CoresConfig::unpinned(48) }, 3);
        assert_eq!(unpinned.thread_count(), 8);
        assert!(unpinned.initial_cpus(0).is_empty());
        assert_eq!(unpinned.limits(3), [3]);
        assert_eq!(plan(&pinned(0..8, Threads::Balanced), 6).limits(6), [2, 2, 1, 1]);
        assert_eq!(plan(&pinned(0..8, Threads::Balanced), 3).limits(3), [3], "fewer threads than nodes");
    }

    #[test]
    fn fixed_threads_ignore_the_quota_and_share_the_cores_of_their_node() {
        let layout = plan(&pinned(0..8, Threads::Fixed(8)), 1);
        for core in 0..8 {
            assert_eq!(layout.initial_cpus(layout.initial_thread(CoreId(core))), [usize::from(core)]);
        }
        assert_eq!(initial_threads(&plan(&pinned(0..8, Threads::Fixed(4)), 8), 8), [0, 1, 2, 3, 0, 1, 2, 3]);
        assert_eq!(plan(&pinned(0..8, Threads::Fixed(2)), 8).thread_count(), 2);
    }
}
