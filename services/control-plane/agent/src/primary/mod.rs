//! A volume that is open on this node, from its takeover until it is closed.
//!
//! | module | contents |
//! |---|---|
//! | `takeover` | `Takeover`: opens a volume in a new epoch, or resigns |
//! | `primary_volume` | `PrimaryVolume`: the result of a takeover, which runs the following in each pass |
//! | `resync`, `slow_replicas` | starting resyncs; `SlowReplicas`: decides which slow replicas are dropped |
//! | `missing_devices` | `MissingDevices`: evicts the replicas on missing remote devices |
//! | `unwritten` | `UnwrittenSegments`: the segments that open on their first write |
//! | `open_volume` | `OpenVolume`: the record and the route that are in effect on the data cores |
//! | `in_sync_set` | `Proposer`: commits the in-sync set changes that the data cores request |
//! | `write_loss` | finding and reporting a loss of unflushed writes |
//! | `shard_owners` | assigning shards to cores |

pub(crate) mod in_sync_set;
pub(crate) mod missing_devices;
pub(crate) mod open_volume;
pub(crate) mod primary_volume;
mod resync;
mod shard_owners;
pub(crate) mod slow_replicas;
pub(crate) mod takeover;
mod unwritten;
pub(crate) mod write_loss;
