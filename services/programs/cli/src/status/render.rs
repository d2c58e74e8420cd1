//! The text of `ashlar status`. Its length does not depend on the size of the cluster.

use ashlar_client::units::{format_bytes, format_ns, format_rate};
use ashlar_proto::v1::{Health, Operation};

use super::summary::{Capacity, ControlPlane, Nodes, Section, Summary, Trash, Volumes};
use crate::display::percent;
use crate::health::severity;
use crate::top::IoRates;

const LABEL_COLUMNS: usize = 12;

/// Number of kinds of conditions that are shown with a cause and a remedy.
const KINDS_MAX: usize = 3;

/// Number of operations, and of node names for each state, that are shown.
const ITEMS_MAX: usize = 3;

pub(super) fn screen(summary: &Summary) -> String {
    let mut text = section("health", &summary.health, health);
    text += &section("cluster", &summary.control_plane, control_plane);
    text += &section("nodes", &summary.nodes, nodes);
    text += &section("capacity", &summary.capacity, capacity);
    text += &section("volumes", &summary.volumes, volumes);
    text += &section("trash", &summary.trash, trash);
    text += &section("I/O", &summary.io, io);
    text += &section("operations", &summary.operations, |running| operations(running));
    if let Some(step) = summary.next_step() {
        text += &labeled("next", step);
    }
    text
}

fn section<T>(label: &str, section: &Section<T>, render: impl FnOnce(&T) -> String) -> String {
    match section {
        Section::Known(value) => labeled(label, &render(value)),
        Section::Unknown { unknown } => labeled(label, &format!("unknown: {unknown}")),
    }
}

fn labeled(label: &str, text: &str) -> String {
    let mut label = format!("{label}:");
    let mut lines = String::new();
    for line in text.lines() {
        lines += &format!("{label:LABEL_COLUMNS$}{line}\n");
        label.clear();
    }
    lines
}

fn counted(count: usize, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// Shows the first condition of the most severe kinds, and the numbers of the others.
fn health(health: &Health) -> String {
    let mut text = severity(health.status()).to_owned();
    let mut other_kinds = Vec::new();
    let mut has_omitted = false;
    for (index, same_kind) in health.conditions.chunk_by(|a, b| a.kind == b.kind).enumerate() {
        let first = &same_kind[0];
        let count = health.counts.get(&first.kind).copied().unwrap_or(1);
        has_omitted |= count > 1 || index >= KINDS_MAX;
        if index >= KINDS_MAX {
            other_kinds.push(format!("{count} {}", first.kind));
            continue;
        }
        let object = first.object.clone().unwrap_or_default();
        let object = format!("{} {}", object.r#type, object.display_name);
        let more = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
        text += &format!("\n[{}] {} ({}{more})", severity(first.severity()), first.kind, object.trim_end());
        text += &format!("\n  {}\n  remedy: {}", first.cause, first.remedy);
    }
    if !other_kinds.is_empty() {
        text += &format!("\nalso {}", other_kinds.join(", "));
    }
    if has_omitted {
        text += "\n`ashlar cluster check` lists all problems";
    }
    text
}

fn control_plane(plane: &ControlPlane) -> String {
    let ControlPlane { uid, has_quorum, leader, voters, tolerated_failures } = plane;
    if *has_quorum {
        format!(
            "{uid}\nleader {leader}; {}, of which {tolerated_failures} can fail",
            counted(*voters, "voter")
        )
    } else {
        format!("{uid}\nno quorum, so changes and failovers are blocked; data may be stale")
    }
}

fn nodes(nodes: &Nodes) -> String {
    let describe = |(state, names): (&&str, &Vec<String>)| {
        let count = names.len();
        match count {
            0..=ITEMS_MAX => format!("{count} {state} ({})", names.join(", ")),
            _ if matches!(*state, "ready" | "reachable") => format!("{count} {state}"),
            _ => format!("{count} {state} ({}, ...)", names[..ITEMS_MAX].join(", ")),
        }
    };
    Vec::from_iter(nodes.by_state.iter().map(describe)).join(", ")
}

fn capacity(capacity: &Capacity) -> String {
    if capacity.pools == 0 {
        return "no disks".to_owned();
    }
    let used = format_bytes(capacity.used_bytes);
    let total = format_bytes(capacity.total_bytes);
    let usage = match capacity.unmeasured_pools {
        0 => format!("{used} of {total} used ({})", percent(capacity.used_bytes, capacity.total_bytes)),
        count => format!("at least {used} of {total} used (unknown for {})", counted(count, "pool")),
    };
    let provisioned = format_bytes(capacity.provisioned_bytes);
    let available = format_bytes(capacity.available_bytes);
    format!("{usage}\n{provisioned} provisioned, {available} available; each replica counts")
}

fn volumes(volumes: &Volumes) -> String {
    if volumes.total == 0 {
        return "none".to_owned();
    }
    let states = Vec::from_iter(volumes.by_health.iter().map(|(health, count)| format!("{count} {health}")));
    format!("{}; {} in total, {} in use", states.join(", "), format_bytes(volumes.size_bytes), volumes.in_use)
}

fn trash(trash: &Trash) -> String {
    if trash.volumes == 0 {
        return "empty".to_owned();
    }
    let provisioned = format_bytes(trash.provisioned_bytes);
    format!("{}, {provisioned} provisioned; see `ashlar trash list`", counted(trash.volumes, "volume"))
}

fn io(rates: &IoRates) -> String {
    let mut lines = Vec::new();
    for (name, rate) in [("read: ", &rates.read), ("write:", &rates.write)] {
        if rate.ops_per_second > 0.0 {
            let ops = format_rate(rate.ops_per_second);
            let bytes = format_bytes(rate.bytes_per_second as u64);
            let mut line = format!("{name} {ops} IOPS, {bytes}/s");
            if rate.mean_ns > 0.0 {
                line += &format!(", mean latency {}", format_ns(rate.mean_ns));
            }
            lines.push(line);
        }
    }
    if rates.unmeasured_volumes > 0 {
        lines.push(format!("unknown for {}", counted(rates.unmeasured_volumes, "volume")));
    }
    if lines.is_empty() { "idle".to_owned() } else { lines.join("\n") }
}

/// Shows blocked operations first.
fn operations(running: &[Operation]) -> String {
    let mut sorted = Vec::from_iter(running);
    sorted.sort_by_key(|operation| operation.blocked_reason.is_empty());
    let mut lines = Vec::from_iter(sorted.into_iter().take(ITEMS_MAX).map(operation));
    if running.len() > ITEMS_MAX {
        lines.push(format!("and {} more; see `ashlar operation list`", running.len() - ITEMS_MAX));
    }
    if lines.is_empty() { "none".to_owned() } else { lines.join("\n") }
}

fn operation(operation: &Operation) -> String {
    let mut text = operation.message.clone();
    if operation.remaining_bytes > 0 {
        text += &format!(", {} left", format_bytes(operation.remaining_bytes));
    }
    if !operation.blocked_reason.is_empty() {
        text += &format!("; blocked: {}", operation.blocked_reason);
    } else if let Some(remaining) = operation.remaining {
        text += &format!(", ETA {} s", remaining.seconds);
    }
    text
}
