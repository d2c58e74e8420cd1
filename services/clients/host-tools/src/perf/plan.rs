//! Workload definition: groups of queues and their assignment to cores.

use std::ops::RangeInclusive;
use std::str::FromStr;

use ashlar_client::units::{InvalidValue, parse_count, parse_size};
use clap::ValueEnum;
use serde::Serialize;

/// Maximum number of queues in one run.
pub(crate) const QUEUES_MAX: usize = 1024;

/// Maximum queue depth: the initiator's maximum queue size, minus the entry that always stays empty.
pub(crate) const DEPTH_MAX: u16 = ashlar_initiator::config::QUEUE_ENTRIES_MAX - 1;

/// Maximum I/O size: the target's maximum data transfer size (MDTS).
pub(crate) const SIZE_MAX: u32 = 1 << 20;

/// I/O type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Rw {
    /// Read only.
    Read,
    /// Write only.
    Write,
    /// Reads and writes, in the ratio set by `--read-percent`.
    Mixed,
    /// Each write is followed by a Flush if the controller has a write cache, and both count as one operation.
    Commit,
}

/// Access pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Pattern {
    /// Uniformly random offsets.
    Random,
    /// Ascending offsets, with a separate range for each queue.
    Sequential,
}

/// Workload settings shared by the queues of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Workload {
    /// I/O type.
    pub(crate) rw: Rw,
    /// Percentage of reads for [`Rw::Mixed`].
    pub(crate) read_percent: u8,
    pub(crate) pattern: Pattern,
    /// Bytes per command.
    pub(crate) size: u32,
    /// Commands in flight per queue.
    pub(crate) depth: u16,
    pub(crate) queues: u16,
    /// Commands per second of the whole group, if limited.
    pub(crate) rate: Option<u64>,
}

impl Workload {
    /// Returns the effective percentage of reads for any I/O type.
    pub(crate) fn reads(&self) -> u8 {
        match self.rw {
            Rw::Read => 100,
            Rw::Write | Rw::Commit => 0,
            Rw::Mixed => self.read_percent,
        }
    }

    fn validate(&self) -> Result<(), InvalidValue> {
        let check = |name, value: u64, range: RangeInclusive<u64>| {
            if range.contains(&value) {
                return Ok(());
            }
            Err(InvalidValue::new(name, value, &format!("{} to {}", range.start(), range.end())))
        };
        if !self.size.is_multiple_of(512) {
            return Err(InvalidValue::new("size", self.size, "a multiple of 512"));
        }
        if self.rate == Some(0) {
            return Err(InvalidValue::new("rate", 0, "at least 1; omit it for no limit"));
        }
        check("size in bytes", self.size.into(), 512..=SIZE_MAX.into())?;
        check("depth", self.depth.into(), 1..=DEPTH_MAX.into())?;
        check("queues", self.queues.into(), 1..=QUEUES_MAX as u64)?;
        check("read-percent", self.read_percent.into(), 0..=100)
    }
}

/// A parsed `--group NAME:key=value,…` argument.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GroupSpec {
    name: String,
    settings: Vec<(String, String)>,
}

impl FromStr for GroupSpec {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let (name, rest) = text.split_once(':').unwrap_or((text, ""));
        if name.is_empty() {
            return Err(InvalidValue::new("group", text, "a name first, as in NAME:queues=6,depth=4"));
        }
        let mut settings = Vec::new();
        for part in rest.split(',').filter(|part| !part.is_empty()) {
            let Some((key, value)) = part.split_once('=') else {
                return Err(InvalidValue::new("group setting", part, "key=value"));
            };
            settings.push((key.trim().to_owned(), value.trim().to_owned()));
        }
        let spec = Self { name: name.to_owned(), settings };
        // Validate against placeholder defaults, so that clap reports unknown keys and invalid values.
        let defaults = Workload {
            rw: Rw::Read,
            read_percent: 50,
            pattern: Pattern::Random,
            size: 4096,
            depth: 1,
            queues: 1,
            rate: None,
        };
        spec.apply_to(&defaults)?;
        Ok(spec)
    }
}

impl GroupSpec {
    /// Returns `base` with this group's settings applied.
    fn apply_to(&self, base: &Workload) -> Result<Workload, InvalidValue> {
        let mut load = base.clone();
        for (key, value) in &self.settings {
            let invalid = || InvalidValue::new(key, value, &format!("a value that --{key} accepts"));
            match key.as_str() {
                "rw" => load.rw = Rw::from_str(value, true).map_err(|_| invalid())?,
                "read-percent" => load.read_percent = value.parse().map_err(|_| invalid())?,
                "pattern" => load.pattern = Pattern::from_str(value, true).map_err(|_| invalid())?,
                "size" => {
                    let invalid_size = || InvalidValue::new(key, value, "a size such as 4k or 1MiB");
                    let bytes = parse_size(value).map_err(|_| invalid_size())?;
                    load.size = u32::try_from(bytes).map_err(|_| invalid_size())?;
                }
                "depth" => load.depth = value.parse().map_err(|_| invalid())?,
                "queues" => load.queues = value.parse().map_err(|_| invalid())?,
                "rate" => load.rate = Some(parse_count(value)?),
                _ => {
                    let expected = "rw, read-percent, pattern, size, depth, queues or rate";
                    return Err(InvalidValue::new("group setting", key, expected));
                }
            }
        }
        load.validate()?;
        Ok(load)
    }
}

/// A group with all settings resolved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Group {
    /// Name in the results.
    pub(crate) name: String,
    /// Workload of the group's queues.
    #[serde(flatten)]
    pub(crate) load: Workload,
}

/// One queue of the run.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct QueuePlan {
    /// Index into [`Plan::groups`].
    pub(crate) group: usize,
    /// Queue identifier, from 1.
    pub(crate) qid: u16,
    /// Index of the core that drives the queue.
    pub(crate) core: usize,
    pub(crate) load: Workload,
    /// Commands per second of this queue, if limited.
    pub(crate) rate: Option<f64>,
    /// The queue's share of the range, for sequential access.
    pub(crate) partition: Partition,
}

/// One of `count` equal partitions of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Partition {
    /// Zero-based index.
    pub(crate) index: u64,
    /// Number of partitions.
    pub(crate) count: u64,
}

/// All groups and queues of a run.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Plan {
    /// Groups in the order of the command line.
    pub(crate) groups: Vec<Group>,
    /// Queues of all groups, assigned to cores round-robin.
    pub(crate) queues: Vec<QueuePlan>,
}

impl Plan {
    /// Applies each group's settings to `base` and assigns the queues to `cores` cores. Without groups, `base` becomes
    /// a single group named `all`.
    pub(crate) fn new(base: &Workload, specs: &[GroupSpec], cores: usize) -> Result<Self, InvalidValue> {
        let groups = if specs.is_empty() {
            base.validate()?;
            vec![Group { name: "all".to_owned(), load: base.clone() }]
        } else {
            specs
                .iter()
                .map(|spec| Ok(Group { name: spec.name.clone(), load: spec.apply_to(base)? }))
                .collect::<Result<Vec<_>, InvalidValue>>()?
        };
        for (index, group) in groups.iter().enumerate() {
            if groups.iter().take(index).any(|earlier| earlier.name == group.name) {
                return Err(InvalidValue::new("group name", &group.name, "a different name for each group"));
            }
        }
        let count: usize = groups.iter().map(|group| usize::from(group.load.queues)).sum();
        if count > QUEUES_MAX {
            return Err(InvalidValue::new("number of queues", count, &format!("at most {QUEUES_MAX}")));
        }
        let mut queues = Vec::with_capacity(count);
        for (group_index, group) in groups.iter().enumerate() {
            let load = &group.load;
            for _ in 0..load.queues {
                let index = queues.len();
                queues.push(QueuePlan {
                    group: group_index,
                    // At most QUEUES_MAX, so it fits.
                    qid: index as u16 + 1,
                    core: index % cores.max(1),
                    load: load.clone(),
                    rate: load.rate.map(|rate| rate as f64 / f64::from(load.queues)),
                    partition: Partition { index: index as u64, count: count as u64 },
                });
            }
        }
        Ok(Self { groups, queues })
    }
}

/// Parses a CPU list such as `0,2-3`.
pub(crate) fn parse_cpus(text: &str) -> Result<Vec<usize>, InvalidValue> {
    /// Highest accepted CPU number. Prevents a huge allocation for `0-99999999`.
    const CPU_MAX: usize = 8191;
    let number = |part: &str| match part.trim().parse::<usize>() {
        Ok(cpu) if cpu <= CPU_MAX => Ok(cpu),
        _ => Err(InvalidValue::new("CPU number", part, "a list such as 0,2-3")),
    };
    let mut cpus = Vec::new();
    for part in text.split(',') {
        let (first, last) = match part.split_once('-') {
            Some((first, last)) => (number(first)?, number(last)?),
            None => (number(part)?, number(part)?),
        };
        if first > last {
            return Err(InvalidValue::new("CPU range", part, "the lower number first"));
        }
        cpus.extend(first..=last);
    }
    let mut seen = cpus.clone();
    seen.sort_unstable();
    seen.dedup();
    if seen.len() != cpus.len() {
        return Err(InvalidValue::new("CPU list", text, "each CPU only once"));
    }
    Ok(cpus)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn base() -> Workload {
        Workload {
            rw: Rw::Read,
            read_percent: 50,
            pattern: Pattern::Random,
            size: 4096,
            depth: 128,
            queues: 1,
            rate: None,
        }
    }

    fn spec(text: &str) -> GroupSpec {
        text.parse().expect("parse group")
    }

    #[test]
    fn options_form_the_default_group() {
        let plan = Plan::new(&Workload { queues: 3, ..base() }, &[], 2).expect("build plan");
        assert_eq!(plan.groups.len(), 1);
        assert_eq!(plan.queues.iter().map(|queue| queue.qid).collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!(plan.queues.iter().map(|queue| queue.core).collect::<Vec<_>>(), [0, 1, 0]);
    }

    #[test]
    fn groups_inherit_unset_options() {
        let specs = [spec("readers:queues=6,depth=4"), spec("hog:queues=1,depth=1024,rw=write,size=128k")];
        let plan = Plan::new(&Workload { size: 8192, ..base() }, &specs, 1).expect("build plan");
        assert_eq!(plan.queues.len(), 7);
        let readers = &plan.groups[0].load;
        assert_eq!(readers.size, 8192);
        assert_eq!(readers.depth, 4);
        assert_eq!(readers.rw, Rw::Read);
        let hog = &plan.groups[1].load;
        assert_eq!(hog.size, 128 << 10);
        assert_eq!(hog.depth, 1024);
        assert_eq!(hog.reads(), 0);
        assert_eq!(plan.queues[6].group, 1);
    }

    #[test]
    fn a_groups_rate_is_shared_by_its_queues() {
        let plan = Plan::new(&base(), &[spec("a:queues=4,rate=10k")], 1).expect("build plan");
        assert!(plan.queues.iter().all(|queue| queue.rate == Some(2_500.0)));
    }

    #[test]
    fn each_queue_has_its_own_partition() {
        let plan = Plan::new(&base(), &[spec("a:queues=2"), spec("b:queues=2")], 1).expect("build plan");
        let parts: Vec<_> =
            plan.queues.iter().map(|queue| (queue.partition.index, queue.partition.count)).collect();
        assert_eq!(parts, [(0, 4), (1, 4), (2, 4), (3, 4)]);
    }

    #[test]
    fn invalid_groups_are_rejected() {
        for text in
            ["", ":depth=1", "a:depth", "a:depth=x", "a:color=red", "a:depth=0", "a:size=100", "a:rate=0"]
        {
            assert!(text.parse::<GroupSpec>().is_err(), "{text}");
        }
        let error = Plan::new(&base(), &[spec("a"), spec("a")], 1).expect_err("duplicate group name");
        assert!(error.to_string().contains("\"a\""), "{error}");
    }

    #[test]
    fn out_of_range_workloads_are_rejected() {
        for load in [
            Workload { queues: 0, ..base() },
            Workload { queues: 2000, ..base() },
            Workload { depth: 0, ..base() },
            Workload { size: 0, ..base() },
            Workload { size: 4097, ..base() },
            Workload { size: SIZE_MAX + 512, ..base() },
            Workload { read_percent: 101, ..base() },
        ] {
            assert!(Plan::new(&load, &[], 1).is_err(), "{load:?}");
        }
    }

    #[test]
    fn cpu_lists_may_have_ranges() {
        assert_eq!(parse_cpus("0"), Ok(vec![0]));
        assert_eq!(parse_cpus("4,0-2"), Ok(vec![4, 0, 1, 2]));
        for text in ["", "a", "3-1", "0,0", "0-2,1", "1-", "99999"] {
            assert!(parse_cpus(text).is_err(), "{text}");
        }
    }
}
