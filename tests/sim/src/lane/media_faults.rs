//! Media faults of the lane scenario, and the errors that they may cause with one replica (see
//! [`ashlar_sim::fault_matrix`]).

use ashlar_sim::disk::{Faults, Injector};
use ashlar_sim::fault_matrix::{Fault, Guarantee, Replicas, Zone};
use ashlar_sim::random::Random;

/// The media fault mode of a run. Half of all runs are healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Medium {
    Healthy,
    /// Operations fail once and succeed on retry.
    TransientErrors,
    /// Checksum pages are damaged, so often that both copies can be. Reads may fail but must not return wrong data.
    LosesChecksums,
    /// Data blocks become unreadable until rewritten, in place or in the write log.
    BadSectors,
    /// The device is damaged once, after the workload.
    Damaged(Damage),
}

/// One-time damage to a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Damage {
    /// One block of a root or of a slab's metadata. Nothing may be lost (PROTOCOL S32).
    OneCopy,
    /// A journal block that is recorded as durable, and sometimes the next one. As long as that is left, nothing may be
    /// lost (PROTOCOL S5). Otherwise reads may fail.
    JournalBlock,
    /// Both copies of a table page. Reads may fail, but must not return wrong data (PROTOCOL S22).
    TablePage,
    /// Both copies of the newest root. The lane may open from the older root if the journal covers it. Results of the
    /// last recovery may be lost, which causes read errors.
    Root,
    /// One data block, in place or in the write log, before or after recovery. No other block may fail to read.
    Data,
}

/// Possible rates of each fault type, per million operations.
const PER_MILLION: [u32; 3] = [1_000, 10_000, 50_000];

/// Minimum number of operations between transient errors, more than are submitted during one retry.
const TRANSIENT_ERROR_GAP: u32 = 2000;

impl Medium {
    pub(super) fn draw(random: &mut Random) -> Self {
        match random.below(14) {
            0..6 | 12 => Self::Healthy,
            6 => Self::TransientErrors,
            7 => Self::LosesChecksums,
            8 => Self::BadSectors,
            9 if random.one_in(3) => Self::Damaged(Damage::TablePage),
            9 => Self::Damaged(Damage::JournalBlock),
            10 => Self::Damaged(Damage::Root),
            11 => Self::Damaged(Damage::Data),
            _ => Self::Damaged(Damage::OneCopy),
        }
    }

    /// Returns the faults to inject while the workload runs.
    pub(super) fn faults(self, random: &mut Random) -> Faults {
        let per_million = *random.pick(&PER_MILLION);
        let replicas = Replicas::One;
        let worst = Guarantee::Reported;
        let min_gap = if self == Self::TransientErrors { TRANSIENT_ERROR_GAP } else { 0 };
        let inject =
            |zones, faults| Faults::random(Injector { zones, faults, replicas, worst, per_million, min_gap });
        match self {
            Self::Healthy | Self::Damaged(_) => Faults::NONE,
            Self::TransientErrors => inject(&Zone::ALL, &[Fault::ReadErrorOnce, Fault::WriteErrorOnce]),
            Self::LosesChecksums => inject(&[Zone::ChecksumPage], &Fault::ALL),
            Self::BadSectors => inject(&[Zone::Data], &[Fault::ReadErrorUntilWritten]),
        }
    }

    /// Returns whether acknowledged data may become unreadable.
    pub(super) fn may_lose_data(self) -> bool {
        matches!(self, Self::LosesChecksums | Self::BadSectors)
    }
}
