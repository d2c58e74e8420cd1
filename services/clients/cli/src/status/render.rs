//! The text of `ashlar status`. Its length does not depend on the size of the cluster.

use ashlar_client::describe::capacity::Capacity;
use ashlar_client::describe::health::overall;
use ashlar_client::display::{counted, percent};
use ashlar_client::output::wrap;
use ashlar_client::units::{format_bytes, format_ns, format_rate};
use ashlar_proto::v1::{Health, Operation, OperationType};

use super::summary::{ControlPlane, Io, Nodes, Section, Summary, Trash, Volumes};
use crate::health::{render_headline, render_incident};
use crate::project::describe_usage;

const LABEL_COLUMNS: usize = 12;

/// Width of the smallest common terminal.
const SCREEN_COLUMNS: usize = 80;

/// Height of that terminal, without the line of the next prompt.
const SCREEN_LINES: usize = 23;

/// Number of names that are shown for each state.
const NAMES_MAX: usize = 3;

/// Number of further incidents that are shown in one line each.
const HEADLINES_MAX: usize = 2;

/// How many items of the lists are shown. The others are only counted.
#[derive(Debug, Clone, Copy)]
struct Detail {
    /// Incidents with their cause, impact and remedy.
    incidents: usize,
    operations: usize,
}

/// The levels of detail, in order of preference.
const DETAILS: [Detail; 4] = [
    Detail { incidents: 3, operations: 3 },
    Detail { incidents: 3, operations: 1 },
    Detail { incidents: 2, operations: 1 },
    Detail { incidents: 1, operations: 1 },
];

/// Returns the most detailed text that fits the screen when it is wrapped, or else the shortest.
pub(super) fn screen(summary: &Summary) -> String {
    let mut text = String::new();
    for detail in DETAILS {
        text = sections(summary, detail);
        if wrap(&text, SCREEN_COLUMNS).lines().count() <= SCREEN_LINES {
            break;
        }
    }
    text
}

fn sections(summary: &Summary, detail: Detail) -> String {
    let mut text = section("health", &summary.health, |health| overall(health).to_owned());
    if let Section::Known(health) = &summary.health {
        text += &incidents(health, detail.incidents);
    }
    if let Some(project) = &summary.own_project {
        text += &labeled("project", &project.display_name);
        text += &labeled("capacity", &describe_usage(project));
    } else {
        text += &section("cluster", &summary.control_plane, control_plane);
        text += &section("nodes", &summary.nodes, nodes);
        text += &section("capacity", &summary.capacity, capacity);
    }
    text += &section("volumes", &summary.volumes, volumes);
    text += &section("trash", &summary.trash, trash);
    text += &section("I/O", &summary.io, io);
    text += &section("operations", &summary.operations, |running| operations(running, detail.operations));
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

/// The lines are long, so they are indented less than those of a section.
fn incidents(health: &Health, detailed_max: usize) -> String {
    let mut remaining = health.incidents.iter();
    let mut text = String::from_iter(remaining.by_ref().take(detailed_max).map(render_incident));
    text.extend(remaining.by_ref().take(HEADLINES_MAX).map(render_headline));
    match remaining.len() {
        0 if health.incidents.len() <= detailed_max => {}
        0 => text += "`ashlar cluster check` describes all incidents\n",
        count => text += &format!("and {count} more; `ashlar cluster check` describes all incidents\n"),
    }
    text.lines().map(|line| format!("  {line}\n")).collect()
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
    let groups = nodes.by_state.iter().map(|(state, names)| match *state {
        "ready" | "reachable" if names.len() > NAMES_MAX => format!("{} {state}", names.len()),
        _ => named_group(state, names),
    });
    Vec::from_iter(groups).join(", ")
}

/// Counts the objects in a state, and names the first few.
fn named_group(state: &str, names: &[String]) -> String {
    match names.len() {
        count @ 0..=NAMES_MAX => format!("{count} {state} ({})", names.join(", ")),
        count => format!("{count} {state} ({}, ...)", names[..NAMES_MAX].join(", ")),
    }
}

fn capacity(capacity: &Capacity) -> String {
    if capacity.pools == 0 {
        return "no disks".to_owned();
    }
    let used = format_bytes(capacity.used_bytes);
    let total = format_bytes(capacity.total_bytes);
    let usage = match capacity.unmeasured_pools {
        0 => format!("{used} written"),
        count => format!("at least {used} written (unknown for {})", counted(count, "pool")),
    };
    let available = capacity.available_bytes.map_or_else(|| "unknown".to_owned(), format_bytes);
    let committed = format_bytes(capacity.committed_bytes);
    let share = percent(capacity.committed_bytes, capacity.total_bytes);
    format!(
        "{available} available for new volumes with 2 replicas\n\
         {committed} of {total} reserved or written ({share}), counting every replica; {usage}"
    )
}

fn volumes(volumes: &Volumes) -> String {
    if volumes.total == 0 {
        return "none".to_owned();
    }
    let states = Vec::from_iter(volumes.by_health.iter().map(|(health, count)| format!("{count} {health}")));
    let size = format_bytes(volumes.size_bytes);
    let gaps = String::from_iter(
        volumes.by_policy_gap.iter().map(|(gap, names)| format!("\n{}", named_group(gap, names))),
    );
    format!("{}; {} connected; total size {size}{gaps}", states.join(", "), volumes.in_use)
}

fn trash(trash: &Trash) -> String {
    if trash.volumes == 0 {
        return "empty".to_owned();
    }
    let held = format_bytes(trash.provisioned_bytes);
    format!("{}, {held} held; see `ashlar trash list`", counted(trash.volumes, "volume"))
}

fn io(figures: &Io) -> String {
    let Io { load, unreachable_nodes } = figures;
    let line = |name: &str, iops: f64, bytes_per_second: f64, mean_ns: f64| {
        let bytes = format_bytes(bytes_per_second as u64);
        format!("{name} {} IOPS, {bytes}/s, mean latency {}", format_rate(iops), format_ns(mean_ns))
    };
    let mut lines = Vec::new();
    if load.reads_per_second > 0.0 {
        lines.push(line("read: ", load.reads_per_second, load.read_bytes_per_second, load.mean_read_ns));
    }
    if load.writes_per_second > 0.0 {
        lines.push(line("write:", load.writes_per_second, load.written_bytes_per_second, load.mean_write_ns));
    }
    if !unreachable_nodes.is_empty() {
        lines.push(format!("unknown for {}", counted(unreachable_nodes.len(), "node")));
    }
    if lines.is_empty() { "idle".to_owned() } else { lines.join("\n") }
}

/// Shows blocked operations first. Resyncs that wait for their replicas are only counted, because an incident says why.
fn operations(running: &[Operation], shown_max: usize) -> String {
    let (waiting, mut others): (Vec<_>, Vec<_>) = running.iter().partition(|operation| {
        operation.r#type() == OperationType::SyncReplicas && !operation.blocked_reason.is_empty()
    });
    others.sort_by_key(|operation| operation.blocked_reason.is_empty());
    let mut lines = Vec::from_iter(others.iter().copied().take(shown_max).map(operation));
    if others.len() > shown_max {
        lines.push(format!("and {} more; see `ashlar operation list`", others.len() - shown_max));
    }
    if !waiting.is_empty() {
        lines.push(format!("{} waiting for offline replicas", counted(waiting.len(), "resync")));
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
