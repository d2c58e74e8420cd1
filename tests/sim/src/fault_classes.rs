//! The optional faults and workloads of the random scenarios. Each seed enables a random subset (swarm testing),
//! because one fault often masks another: a drive that is replaced early never reveals its bad sectors.

use std::fmt;

use ashlar_sim::Random;
use clap::ValueEnum;

/// A kind of fault or workload that a run may enable. Crashes, power cuts, stalls and partitions are always enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FaultClass {
    /// Stored blocks have bits flipped or are erased.
    BitRot,
    /// Stored blocks cannot be read until they are rewritten.
    BadSector,
    /// A drive acknowledges a write, but keeps the previous content.
    LostWrite,
    /// A drive stores a write over another block.
    MisdirectedWrite,
    /// The enabled media faults also strike metadata.
    Metadata,
    /// The enabled media faults also strike the last writes before a crash, on one of several replicas.
    LastWrites,
    /// A drive returns with older contents.
    Rollback,
    /// A drive fails permanently, often during a power cut.
    DeadDrive,
    /// A machine fails permanently, often during a power cut.
    DeadMachine,
    /// Some host writes have the FUA flag.
    Fua,
    /// Hosts use long runs of blocks in each extent.
    Dense,
    /// Nodes are in three zones, the first two nodes in the same one.
    Zones,
    /// All wall clocks are a year ahead during some faults.
    ClockJump,
    /// The space for volumes with thin snapshots is used up for a while.
    FullPool,
    /// Volumes take a snapshot every minute, and keep one.
    Schedules,
    /// Most blocks embed their own CRC-32C, so that their versions have the same CRC.
    SelfChecksums,
    /// The write caches of drives are turned on and off.
    CacheMode,
    /// Drives are enlarged.
    Growth,
    /// A few blocks of a drive cannot be written for a while.
    UnwritableBlock,
    /// A drive takes no writes for a while.
    ReadOnlyDrive,
    /// A machine is restored from an image of its drives and its state directory.
    RestoredMachine,
    /// The cluster starts at the oldest feature level, and its upgrade is finalized among the other events.
    Upgrade,
}

impl fmt::Display for FaultClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value().map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

/// A set of fault classes.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct FaultClasses(u32);

impl FaultClasses {
    /// The faults that damage single blocks.
    const MEDIA: [FaultClass; 4] =
        [FaultClass::BitRot, FaultClass::BadSector, FaultClass::LostWrite, FaultClass::MisdirectedWrite];

    pub(crate) fn has(self, class: FaultClass) -> bool {
        self.0 & 1 << class as u32 != 0
    }

    /// Returns the enabled faults that damage single blocks.
    pub(crate) fn media(self) -> Vec<FaultClass> {
        Self::MEDIA.into_iter().filter(|class| self.has(*class)).collect()
    }

    /// Removes the classes that [`Self::damages_drives`] looks for.
    pub(crate) fn without_damage(self) -> Self {
        let Self(damaging) =
            Self::MEDIA.into_iter().chain([FaultClass::Rollback, FaultClass::UnwritableBlock]).collect();
        Self(self.0 & !damaging)
    }

    /// Returns whether a drive that works may have lost data.
    pub(crate) fn damages_drives(self) -> bool {
        !self.media().is_empty() || self.has(FaultClass::Rollback) || self.has(FaultClass::UnwritableBlock)
    }
}

impl FromIterator<FaultClass> for FaultClasses {
    fn from_iter<I: IntoIterator<Item = FaultClass>>(classes: I) -> Self {
        Self(classes.into_iter().fold(0, |set, class| set | 1 << class as u32))
    }
}

impl fmt::Debug for FaultClasses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(FaultClass::value_variants().iter().filter(|class| self.has(**class))).finish()
    }
}

/// How a seed gets its fault classes.
#[derive(Debug, Clone, Copy)]
pub enum FaultSelection {
    /// A random subset of all classes.
    Any,
    /// A random subset of these classes.
    Subset(FaultClasses),
    /// All of these classes.
    Exactly(FaultClasses),
}

impl FaultSelection {
    /// Consumes the same random numbers for every selection, so that a run depends only on the resulting classes.
    pub(crate) fn draw(self, random: &mut Random) -> FaultClasses {
        let one_in = *random.pick(&[2, 2, 4]);
        let all = FaultClass::value_variants().iter().copied();
        let (media, others): (Vec<_>, Vec<_>) =
            all.partition(|class| (*class as u32) < FaultClass::Zones as u32);
        let mut classes = draw_each(media, one_in, random);
        // A copy of the generator, so that further classes do not change what existing seeds do otherwise.
        classes.extend(draw_each(others, one_in, &mut random.clone()));
        let FaultClasses(drawn) = classes.into_iter().collect();
        match self {
            Self::Any => FaultClasses(drawn),
            Self::Subset(allowed) => FaultClasses(drawn & allowed.0),
            Self::Exactly(classes) => classes,
        }
    }
}

/// Keeps each class with a chance of one in `one_in`.
fn draw_each(classes: Vec<FaultClass>, one_in: u64, random: &mut Random) -> Vec<FaultClass> {
    let mut drawn = Vec::new();
    for class in classes {
        if random.one_in(one_in) {
            drawn.push(class);
        }
    }
    drawn
}
