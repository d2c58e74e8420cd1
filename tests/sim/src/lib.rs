//! Deterministic simulation of a whole cluster (design §10).
//!
//! Every node runs the production Raft member, reconcilers, scheduler, agent, volume runtime, replication and store,
//! and the operator runs the workflows of the API.
//!
//! This crate replaces only their surroundings: disks, databases, the network, gRPC, the NVMe-oF target and time.
//!
//! A run has three phases. First, hosts issue I/O while an operator changes the cluster and faults strike; every read
//! is checked against a model (D1, D2, D4, D5). Then the faults stop, and the cluster must converge within a time
//! limit. Finally the nodes are stopped and their drives are audited for diverged replicas (D3) and leaked space.
//!
//! | module | contents |
//! |---|---|
//! | `scenario` | runs with random faults and operations |
//! | `lane` | runs of one device, which reach many more crash points per second |
//! | `trash` | runs that delete, undelete and purge volumes in full pools |
//! | `locality` | runs in which hosts move between the storage nodes |
//! | `scripts` | runs that follow a script |
//! | `harness` | the start and the final checks of a run |
//! | `faults` | crashes, stalls, partitions and drive failures |
//! | `routes` | the choice between the two addresses of each machine |
//! | `network_faults` | full and flapping links, and the loss of one of two networks |
//! | `fault_classes` | the optional faults, of which each seed enables a subset |
//! | `media_faults`, `inventory` | faults that destroy stored data, and the blocks at which they aim |
//! | `machine_restore` | a machine that is restored from an image |
//! | `oracle` | which reads may fail after these faults |
//! | `remedies` | the operator's response to lost blocks and lost hardware |
//! | `operator` | random changes to volumes, drives, nodes and the control plane |
//! | `snapshot_operations` | random operations on snapshots and clones |
//! | `backups` | a faulty backup target, random backups and restores, and their checks |
//! | `keys`, `encryption` | keyring files that lose keys, rotations, and the decryption of stored blocks |
//! | `workflow_client` | the operator's access to the workflows of the API |
//! | `liveness` | the definition of a converged cluster |
//! | `health`, `host_log` | outages have a condition that names their cause, and a healthy cluster has none |
//! | `audit`, `snapshot_audit` | offline checks of the drives |
//! | `host`, `controller` | the I/O workload |
//! | `associations`, `multipath` | host connections and links |
//! | `reservations` | the target's enforcement of reservations |
//! | `cluster`, `settings` | machines, their processes and the calls between them |
//! | `history` | the consistency model of one volume |
//! | `flush_checker` | a Flush never succeeds for writes that were lost |
//! | `wait_checker` | unflushed writes are given up only after the configured wait, and with an event |
//! | `snapshot_model` | the consistency model of snapshots |
//! | `raft` | drives one Raft member and its reconcilers; runs of a Raft group alone |
//! | `platform` | the volume runtime's platform |
//! | `drive`, `database` | storage that survives a process |
//! | `rpc` | calls into a process and across the network |
//! | `trace` | descriptions of the cluster state |

mod addresses;
mod associations;
mod audit;
mod backups;
mod cluster;
mod controller;
mod database;
mod drive;
mod drive_changes;
mod drive_move;
mod encryption;
mod fault_classes;
mod faults;
mod flush_checker;
mod full_pools;
mod gray_faults;
mod harness;
mod health;
mod history;
mod host;
mod host_log;
mod inventory;
mod keys;
mod lane;
mod liveness;
mod locality;
mod machine_restore;
mod media_faults;
mod move_checker;
mod multipath;
mod network_faults;
mod operator;
mod oracle;
mod platform;
mod raft;
mod remedies;
mod removal_checker;
mod reservations;
mod routes;
mod rpc;
mod scenario;
mod scripts;
mod settings;
mod snapshot_audit;
mod snapshot_model;
mod snapshot_operations;
mod trace;
mod trash;
mod wait_checker;
mod workflow_client;
mod write_faults;

use ashlar_sim::scenario::Scenario;
pub use database::RaftDatabase;
pub use fault_classes::{FaultClass, FaultClasses, FaultSelection};
pub use scenario::{ClusterScenario, Profile};
pub use scripts::{SCRIPTS, Script};

/// Returns the scenario or script with this name.
pub fn find(name: &str) -> Option<&'static dyn Scenario> {
    scenarios()
        .chain(SCRIPTS.iter().map(|script| script as &dyn Scenario))
        .find(|scenario| scenario.name() == name)
}

/// Returns every scenario, including those of the storage engine.
pub fn scenarios() -> impl Iterator<Item = &'static dyn Scenario> {
    const ALL: &[&dyn Scenario] = &[
        &lane::Lanes,
        &raft::RaftScenario,
        &ClusterScenario::new(Profile::Operations),
        &ClusterScenario::new(Profile::Failover),
        &ClusterScenario::new(Profile::Restore),
        &ClusterScenario::new(Profile::Backup),
        &ClusterScenario::new(Profile::Encryption),
        &ClusterScenario::new(Profile::Network),
        &trash::TrashScenario,
        &locality::LocalityScenario,
        &scripts::AllScripts,
    ];
    ALL.iter().copied()
}
