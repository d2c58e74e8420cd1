//! Histograms by processing stage, direction and I/O size.

use crate::latency::{Histogram, Latencies};

/// A stage in the processing of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Waiting on the host connection: for write data, for send capacity, or for buffers.
    Frontend,
    /// Round trip between the connection's core and the shard's core.
    CrossCore,
    /// From when the shard orders the request until all required replicas have responded.
    Replication,
    /// One operation on a local device, including metadata I/O. Part of the replication stage on this or another node.
    Device,
}

/// Direction of a data transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// To the host.
    Read,
    /// From the host.
    Write,
}

/// Size class of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// Up to 4 KiB.
    Block,
    /// Up to 64 KiB.
    Medium,
    /// More than 64 KiB.
    Large,
}

impl Stage {
    /// All stages, in order.
    pub const ALL: [Stage; 4] = [Stage::Frontend, Stage::CrossCore, Stage::Replication, Stage::Device];
}

impl Direction {
    pub const ALL: [Direction; 2] = [Direction::Read, Direction::Write];
}

impl Size {
    /// All size classes, in ascending order.
    pub const ALL: [Size; 3] = [Size::Block, Size::Medium, Size::Large];

    const fn from_bytes(bytes: usize) -> Self {
        match bytes {
            0..=4096 => Size::Block,
            4097..=65_536 => Size::Medium,
            _ => Size::Large,
        }
    }
}

/// Latencies by stage, direction and size.
type Table<T> = [[[T; Size::ALL.len()]; Direction::ALL.len()]; Stage::ALL.len()];

/// The stage histograms of one core.
#[derive(Debug, Default)]
pub(crate) struct StageLatencies(Table<Latencies>);

/// A snapshot of the stage histograms of one or more cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stages(Table<Histogram>);

impl StageLatencies {
    #[inline]
    pub(super) fn record(&self, stage: Stage, direction: Direction, bytes: usize, elapsed_ns: u64) {
        self.0[stage as usize][direction as usize][Size::from_bytes(bytes) as usize].record_ns(elapsed_ns);
    }

    pub(crate) fn add_to(&self, sum: &mut Stages) {
        let sums = sum.0.as_flattened_mut().as_flattened_mut().iter_mut();
        for (sum, latencies) in sums.zip(self.0.as_flattened().as_flattened()) {
            *sum += latencies.snapshot();
        }
    }
}

impl Stages {
    /// Returns the histogram for a stage, direction and size class.
    pub fn get(&self, stage: Stage, direction: Direction, size: Size) -> &Histogram {
        &self.0[stage as usize][direction as usize][size as usize]
    }

    /// Mutable variant of [`Stages::get`].
    pub fn get_mut(&mut self, stage: Stage, direction: Direction, size: Size) -> &mut Histogram {
        &mut self.0[stage as usize][direction as usize][size as usize]
    }
}
