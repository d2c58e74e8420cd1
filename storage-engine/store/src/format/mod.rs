//! Encoding and decoding of the structures in `docs/reference/on-disk-format.md`. Performs no I/O.
//!
//! Data read from disk is untrusted. Every decoder validates the whole block, checks lengths and indices against the
//! [`Layout`], and returns a [`BadBlock`] instead of panicking.
//!
//! | module | contents |
//! |---|---|
//! | [`block`] | common metadata block header |
//! | [`layout`] | addresses and sizes of all areas |
//! | [`superblock`] | device identity and geometry |
//! | [`catalog`] | opaque replication metadata |
//! | [`root`] | checkpoint root of a lane |
//! | [`spares`] | stand-ins for unwritable blocks |
//! | [`slab_header`] | slab ownership |
//! | [`table`] | extent table |
//! | [`checksum_page`] | block checksums of an extent |
//! | [`pack`] | the map of an extent that stores blocks of snapshots |
//! | [`journal`] | journal blocks |
//! | [`journal_copies`] | copies of earlier blocks within a journal block |
//! | [`journal_anchor`] | a recent position of a large journal |
//! | [`damage`] | the part of a root that lists uncertain blocks |
//! | [`cell_summary`] | the part of a root that tells where shards have cells |
//! | [`record`] | journal records |

pub mod block;
pub mod catalog;
pub mod cell_summary;
pub mod checksum_page;
pub mod damage;
mod damage_record;
pub mod journal;
pub mod journal_anchor;
pub mod journal_copies;
pub mod layout;
pub mod pack;
pub mod record;
pub mod root;
pub(crate) mod shard;
pub mod slab_header;
pub mod spares;
pub mod superblock;
pub mod table;

pub use block::{BadBlock, BlockKind, BlockLocation, DeviceId, Header, PageRef};
pub use catalog::{CatalogHeader, CatalogImage};
pub use cell_summary::{CellSummary, ExtentSet};
pub use damage::{LaneDamage, ShardDamage};
pub use damage_record::Repaired;
pub use journal::{JournalBlock, JournalBuilder, JournalHeader};
pub use journal_anchor::JournalAnchor;
pub use journal_copies::RecentBlocks;
pub use layout::{Area, Layout, LayoutError, PhysicalExtent, Slab, SlabLayout, Slot, TablePage};
pub use pack::{CellRun, CellRuns, MapRef, PackMap, Tag, TagKind};
pub use record::{ChangeSubject, Record, RecordChecksums};
pub use root::{Root, RootHeader, RootImage, ShardEntry, SlabEntry};
pub use slab_header::SlabHeader;
pub use spares::{SPARE_BLOCKS, SpareIndex};
pub use superblock::{BadSuperblock, Label, Superblock};
pub use table::{Allocation, Entry};
