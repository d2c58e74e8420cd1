//! The replicas of volumes, whichever node is their primary.
//!
//! | module | contents |
//! |---|---|
//! | `local` | `LocalReplicas`: opens this node's replicas for a primary |
//! | `locator` | `ReplicaLocator`: has all nodes open their replicas of a volume, and collects the locations |
//! | `garbage_collection` | `GarbageCollector`: frees obsolete replicas and deleted volumes |

pub(crate) mod garbage_collection;
pub(crate) mod local;
pub(crate) mod locator;
