//! The results of a latency measurement.

use ashlar_proto::v1::{LatencyBreakdown, ReplicaLatency};

use crate::units::format_ns;

/// Names those of reads, writes and flushes that have occurred.
pub fn by_operation(breakdowns: [Option<LatencyBreakdown>; 3]) -> Vec<(&'static str, LatencyBreakdown)> {
    let named = ["read", "write", "flush"].into_iter().zip(breakdowns);
    named.filter_map(|(name, breakdown)| Some((name, breakdown?))).collect()
}

/// Formats one part of a [`LatencyBreakdown`], which is unset if it could not be measured.
pub fn format_part(ns: Option<u64>) -> String {
    match ns {
        None => "unknown".to_owned(),
        Some(0) => "0".to_owned(),
        Some(ns) => format_ns(ns as f64),
    }
}

/// Names the measured device as `NODE:PATH`, or its pool if the device is unknown.
pub fn location(replica: &ReplicaLatency) -> String {
    let ReplicaLatency { node, pool, path, .. } = replica;
    if path.is_empty() { pool.clone() } else { format!("{node}:{path}") }
}
