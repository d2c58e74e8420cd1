//! What the dispatcher has delivered from the cluster state, and how far each volume has followed it.
//!
//! | module | contents |
//! |---|---|
//! | `dispatched` | `DispatchedState`: the cluster state on which the volume tasks act |
//! | `slow_pools` | the pools that a primary avoids in that state |
//! | `volume_table` | `VolumeTable`: the desired record and the phase of each volume that has a task |
//! | `survivors` | `Survivors`: the controllers of a volume that existed before a loss of writes |
//! | `open_history` | `OpenHistory`: the committed and the applied record of a volume in one primary epoch |

pub(crate) mod dispatched;
pub(crate) mod open_history;
pub(crate) mod slow_pools;
pub(crate) mod survivors;
pub(crate) mod volume_table;
