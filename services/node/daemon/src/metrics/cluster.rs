//! Cluster-wide metrics. Every node exports them from its copy of the cluster state.

use std::fmt;

use ashlar_control::volumes::VolumeHealth;
use prometheus_client::encoding::DescriptorEncoder;

use super::encoding::{Descriptor, counter, gauge, gauges, infos};
use crate::cluster::status::{BackupSummary, ClusterStatus, LocalityCount, NodeCount, SnapshotSummary};

const NODE: Descriptor = Descriptor::count("node", "ID and name of this node.");
const NODES: Descriptor = Descriptor::count("cluster_nodes", "Number of cluster nodes, by state.");
const VOLUMES: Descriptor =
    Descriptor::count("cluster_volumes", "Number of cluster volumes, by availability.");
const DEGRADED: Descriptor =
    Descriptor::count("cluster_degraded_volumes", "Available volumes that are degraded or resyncing.");
const AVAILABLE: Descriptor =
    Descriptor::bytes("cluster_available", "Total size of the volumes with two replicas that still fit.");
const LOCALITY: Descriptor = Descriptor::count(
    "cluster_volume_locality",
    "Volumes with connected hosts, by whether their I/O is local.",
);
const CLAIM: Descriptor = Descriptor::count("volume_claim", "Kubernetes claim of a volume.");
const FAILOVERS: Descriptor =
    Descriptor::count("cluster_failovers", "Volume failovers caused by the loss of a primary.");
const SNAPSHOT_ABORTS: Descriptor = Descriptor::count(
    "cluster_snapshot_aborts",
    "Volume snapshots aborted by a fault or a change of primary.",
);
const SNAPSHOTS: Descriptor = Descriptor::count("volume_snapshots", "Number of ready snapshots of a volume.");
const SNAPSHOT_HELD: Descriptor =
    Descriptor::bytes("volume_snapshot_held", "Space that a volume's snapshots hold in one replica.");
const LAST_SNAPSHOT: Descriptor = Descriptor::seconds(
    "volume_last_snapshot_timestamp",
    "Unix time of the newest ready snapshot, or 0 if there is none.",
);
const LAST_BACKUP: Descriptor = Descriptor::seconds(
    "volume_last_backup_timestamp",
    "Unix time of the newest intact backup in a target, or 0 if there is none.",
);
const DAMAGED_BACKUPS: Descriptor =
    Descriptor::count("volume_damaged_backups", "Backups in a target that need a missing or altered object.");
const LAST_VERIFICATION: Descriptor = Descriptor::seconds(
    "volume_last_backup_verification_timestamp",
    "Unix time of the last scheduled verification of the backups in a target, or 0 if there was none.",
);
const STANDBY: Descriptor = Descriptor::seconds(
    "volume_standby_timestamp",
    "Unix time of the last backup that a standby has applied, or 0 if there is none.",
);
const CREDENTIAL: Descriptor =
    Descriptor::seconds("credential_expiry_timestamp", "Unix time at which a credential expires.");
const PROJECT_PROVISIONED: Descriptor =
    Descriptor::bytes("project_provisioned", "Pool capacity that a project's volumes and snapshots take.");
const PROJECT_QUOTA: Descriptor = Descriptor::bytes("project_quota", "Quota of a project that has one.");
const POOL: Descriptor = Descriptor::bytes(
    "pool_space",
    "Capacity, provisioned space and the trash's part of it, for each local pool.",
);

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, status: &ClusterStatus) -> Result<(), fmt::Error> {
    infos(encoder, &NODE, [[("node", status.node.to_string()), ("name", status.name.clone())]])?;
    let by_state = |(state, count)| ([("state", state)], count);
    let NodeCount { ready, cordoned, draining, unreachable } = status.nodes;
    let nodes =
        [("ready", ready), ("cordoned", cordoned), ("draining", draining), ("unreachable", unreachable)];
    gauges(encoder, &NODES, nodes.map(by_state))?;
    let available = status.volumes.values().filter(|health| health.is_available()).count() as u64;
    gauges(
        encoder,
        &VOLUMES,
        [("available", available), ("unavailable", status.volumes.len() as u64 - available)].map(by_state),
    )?;
    let healthy = status.volumes.values().filter(|health| **health == VolumeHealth::Healthy).count() as u64;
    gauge(encoder, &DEGRADED, available - healthy)?;
    if let Some(bytes) = status.available_bytes {
        gauge(encoder, &AVAILABLE, bytes)?;
    }
    if let Some(LocalityCount { local, pending, blocked, remote }) = status.locality {
        let volumes = [("local", local), ("pending", pending), ("blocked", blocked), ("remote", remote)];
        gauges(encoder, &LOCALITY, volumes.map(by_state))?;
    }
    let claims = status.claims.iter().map(|(id, claim)| {
        [("volume", id.clone()), ("pvc_namespace", claim.namespace.clone()), ("pvc_name", claim.name.clone())]
    });
    infos(encoder, &CLAIM, claims)?;
    counter(encoder, &FAILOVERS, status.failovers)?;
    encode_snapshots(encoder, status)?;
    encode_backups(encoder, status)?;
    let standbys = status.standbys.iter().map(|(id, time_s)| ([("volume", id.as_str())], *time_s));
    gauges(encoder, &STANDBY, standbys)?;
    let expiries =
        status.credentials.iter().map(|(name, expiry_s)| ([("credential", name.as_str())], *expiry_s));
    gauges(encoder, &CREDENTIAL, expiries)?;
    encode_projects(encoder, status)?;
    let pools: Vec<_> = status.pools.iter().map(|(id, pool)| (id.to_string(), id, pool)).collect();
    let space = pools.iter().flat_map(|(label, id, pool)| {
        let trash_bytes = status.trash_bytes.get(*id).copied().unwrap_or(0);
        [("capacity", pool.capacity_bytes), ("provisioned", pool.provisioned_bytes), ("trash", trash_bytes)]
            .map(|(state, bytes)| ([("pool", label.as_str()), ("state", state)], bytes))
    });
    gauges(encoder, &POOL, space)
}

fn encode_projects(encoder: &mut DescriptorEncoder<'_>, status: &ClusterStatus) -> Result<(), fmt::Error> {
    let projects = || status.projects.iter().map(|(name, summary)| ([("project", name.as_str())], summary));
    let provisioned = projects().map(|(labels, summary)| (labels, summary.provisioned_bytes));
    gauges(encoder, &PROJECT_PROVISIONED, provisioned)?;
    let quotas = projects().filter_map(|(labels, summary)| Some((labels, summary.quota_bytes?)));
    gauges(encoder, &PROJECT_QUOTA, quotas)
}

fn encode_backups(encoder: &mut DescriptorEncoder<'_>, status: &ClusterStatus) -> Result<(), fmt::Error> {
    let by_series = |value: fn(&BackupSummary) -> u64| {
        status.backups.iter().map(move |((id, target), summary)| {
            ([("volume", id.as_str()), ("target", target.as_str())], value(summary))
        })
    };
    gauges(encoder, &LAST_BACKUP, by_series(|summary| summary.newest_s))?;
    gauges(encoder, &DAMAGED_BACKUPS, by_series(|summary| summary.damaged))?;
    gauges(encoder, &LAST_VERIFICATION, by_series(|summary| summary.verified_s))
}

fn encode_snapshots(encoder: &mut DescriptorEncoder<'_>, status: &ClusterStatus) -> Result<(), fmt::Error> {
    let by_volume = |value: fn(&SnapshotSummary) -> u64| {
        status.snapshots.iter().map(move |(id, summary)| ([("volume", id.as_str())], value(summary)))
    };
    gauges(encoder, &SNAPSHOTS, by_volume(|summary| summary.count))?;
    gauges(encoder, &SNAPSHOT_HELD, by_volume(|summary| summary.held_bytes))?;
    gauges(encoder, &LAST_SNAPSHOT, by_volume(|summary| summary.newest_s))?;
    counter(encoder, &SNAPSHOT_ABORTS, status.snapshot_aborts)
}
