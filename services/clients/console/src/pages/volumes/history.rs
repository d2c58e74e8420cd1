//! The snapshots and backups of a volume.
//!
//! A snapshot is lost with the cluster and a backup is not, so the two never share a lane, a marker or a table, and
//! every action says which of them it uses.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::UNIX_EPOCH;

use ashlar_client::describe;
use ashlar_client::display::{counted, format_age, format_time};
use ashlar_client::naming::argument;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::{
    Backup, BackupState, ListBackupsResponse, Snapshot, SnapshotSpace, SnapshotState, Volume,
};
use maud::{Html, html};
use prost_types::Timestamp;

use crate::cluster::{Freshness, Reading};
use crate::context::Context;
use crate::view::{self, ButtonStyle, Tone, url};

/// The query that lifts [`RECENT_ROWS_MAX`].
const SHOW_ALL_QUERY: &str = "history=all";
const RECENT_ROWS_MAX: usize = 8;

/// The timeline covers at least this much, so that the markers of a new volume move slowly.
const SPAN_SECONDS_MIN: u64 = 600;

pub(super) struct Snapshots<'a> {
    pub(super) list: &'a Reading<Vec<Snapshot>>,
    /// By UID. `None` unless it is current.
    pub(super) space: Option<&'a HashMap<String, SnapshotSpace>>,
}

/// A snapshot or backup on the timeline.
struct Marker<'a> {
    name: &'a str,
    time: Option<Timestamp>,
    is_usable: bool,
}

#[derive(Clone, Copy)]
enum Lane {
    Snapshots,
    Backups,
}

pub(super) fn render(
    cx: &Context,
    volume: &Volume,
    snapshots: &Snapshots<'_>,
    backups: &Reading<ListBackupsResponse>,
) -> Html {
    let own_backups = backups.value().map(|response| backups_of(volume, response));
    html! {
        div #history .stack {
            (timeline(cx, snapshots.list.value().map(Vec::as_slice), own_backups.as_deref()))
            div #snapshots .history.stack.tight {
                h3.kind-snapshot { "Snapshots" }
                p.muted {
                    "Stored in the cluster, on the same devices as the volume. Sizes are per replica. Deleting a "
                    "snapshot frees its exclusive space, unless it has clones."
                }
                (view::reading(snapshots.list, "snapshots", |all, freshness| {
                    let backups = own_backups.as_deref().unwrap_or_default();
                    snapshot_table(cx, volume, all, snapshots.space, backups, freshness)
                }))
            }
            div #backups .history.stack.tight {
                h3.kind-backup { "Backups" }
                p.muted { "Stored in a backup target. They survive the loss of the cluster." }
                (view::reading(backups, "backups", |all, freshness| backup_table(cx, volume, all, freshness)))
            }
        }
    }
}

/// Compares UIDs, because a deleted volume or one in another project can have the same name.
fn backups_of<'a>(volume: &Volume, response: &'a ListBackupsResponse) -> Vec<&'a Backup> {
    Vec::from_iter(response.backups.iter().filter(|backup| backup.volume_uid == volume.uid))
}

/// A list that could not be read is `None`.
fn timeline(cx: &Context, snapshots: Option<&[Snapshot]>, backups: Option<&[&Backup]>) -> Html {
    let snapshots = snapshots.map(|all| {
        Vec::from_iter(all.iter().map(|snapshot| Marker {
            name: &snapshot.display_name,
            time: snapshot.create_time,
            is_usable: snapshot.state() == SnapshotState::Ready,
        }))
    });
    let backups = backups.map(|all| {
        Vec::from_iter(all.iter().map(|backup| Marker {
            name: &backup.display_name,
            time: backup.create_time,
            is_usable: backup.state() == BackupState::Complete,
        }))
    });
    let now_s = cx.now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let age_s = |marker: &Marker| Some(now_s.saturating_sub(u64::try_from(marker.time?.seconds).ok()?));
    let Some(oldest_s) = snapshots.iter().chain(&backups).flatten().filter_map(age_s).max() else {
        return html! {};
    };
    let span_s = oldest_s.max(SPAN_SECONDS_MIN);
    let position =
        |marker: &Marker| Some(format!("{:.1}%", 100.0 - age_s(marker)? as f64 * 100.0 / span_s as f64));
    html! {
        // The tables have the same information for screen readers.
        div.timeline aria-hidden="true" {
            span.kind-snapshot { "Snapshots" }
            (lane(Lane::Snapshots, snapshots.as_deref(), &position))
            span.kind-backup { "Backups" }
            (lane(Lane::Backups, backups.as_deref(), &position))
            div.timeline-axis.muted {
                span { (format_age(span_s)) " ago" }
                span { "now" }
            }
        }
    }
}

fn lane(lane: Lane, markers: Option<&[Marker]>, position: &impl Fn(&Marker) -> Option<String>) -> Html {
    let Some(markers) = markers else { return html! { span.muted { "unknown" } } };
    html! {
        svg.timeline-lane {
            line x1="0" x2="100%" y1="50%" y2="50%" {}
            @for marker in markers {
                @if let Some(x) = position(marker) {
                    @let label = format!("{}, {}", marker.name, format_time(marker.time));
                    @match lane {
                        Lane::Snapshots => {
                            circle.unusable[!marker.is_usable] cx=(x) cy="50%" r="6" { title { "Snapshot " (label) } }
                        }
                        Lane::Backups => {
                            rect.unusable[!marker.is_usable] x=(x) y="50%" width="12" height="12" rx="2"
                                transform="translate(-6 -6)" { title { "Backup " (label) } }
                        }
                    }
                }
            }
        }
    }
}

/// Returns the rows to show, newest first. Of those with the same time, the last one listed is the newest.
fn recent<'a, T>(cx: &Context, all: &'a [T], time: impl Fn(&T) -> Option<Timestamp>) -> Vec<&'a T> {
    let mut rows = Vec::from_iter(all.iter().rev());
    rows.sort_by_key(|row| Reverse(time(row).map(|time| (time.seconds, time.nanos))));
    if cx.uri.query() != Some(SHOW_ALL_QUERY) {
        rows.truncate(RECENT_ROWS_MAX);
    }
    rows
}

fn show_all_link(count: usize, noun: &str) -> Html {
    html! { p { a href={ "?" (SHOW_ALL_QUERY) "#" (noun) "s" } { "Show all " (counted(count, noun)) } } }
}

fn snapshot_table(
    cx: &Context,
    volume: &Volume,
    all: &[Snapshot],
    space: Option<&HashMap<String, SnapshotSpace>>,
    backups: &[&Backup],
    freshness: Freshness,
) -> Html {
    if all.is_empty() {
        return html! { p { "This volume has no snapshots." } };
    }
    let shown = recent(cx, all, |snapshot| snapshot.create_time);
    let head = html! {
        @for label in ["Snapshot", "State", "Taken"] { th scope="col" { (label) } }
        th.num scope="col" { "Exclusive" }
        th.num.wide-only scope="col" { "Shared" }
        th.wide-only scope="col" { "Clones" }
        @if cx.can_change() { th scope="col" { span.visually-hidden { "Actions" } } }
    };
    let rows = html! {
        @for snapshot in &shown {
            @let tone = match snapshot.state() {
                SnapshotState::Ready => Tone::Good,
                SnapshotState::Pending => Tone::Info,
                SnapshotState::Unspecified => Tone::Unknown,
            };
            tr id={ "snapshot-" (snapshot.uid) } {
                th scope="row" {
                    span title=(snapshot.display_name) { (cx.names.apply(&snapshot.display_name)) }
                    // Its name starts with `backup:`, although it is no safer than any other snapshot.
                    @if let Some(backup) = backups.iter().find(|backup| backup.snapshot_uid == snapshot.uid) {
                        span.volume-note { "the snapshot from which backup " (backup.display_name) " is made" }
                    } @else {
                        (policy_note(&snapshot.policy))
                    }
                }
                td { (view::badge(tone, describe::volume::snapshot_state(snapshot), freshness)) }
                td { @if let Some(time) = &snapshot.create_time { (view::time(cx, time)) } }
                @let space = space.and_then(|all| all.get(&snapshot.uid));
                td.num { (size(space.map(|space| space.exclusive_bytes))) }
                td.num.wide-only { (size(space.map(|space| space.shared_bytes))) }
                td.wide-only {
                    @if snapshot.clones.is_empty() { span.muted { "none" } }
                    @else { (cx.names.apply(&snapshot.clones.join(", "))) }
                }
                @if cx.can_change() { td.volume-actions { (snapshot_actions(cx, volume, snapshot)) } }
            }
        }
    };
    html! {
        (view::table("Snapshots, newest first", head, rows))
        @if shown.len() < all.len() { (show_all_link(all.len(), "snapshot")) }
    }
}

fn size(bytes: Option<u64>) -> Html {
    html! { @if let Some(bytes) = bytes { (format_bytes(bytes)) } @else { span.muted { "unknown" } } }
}

fn snapshot_actions(cx: &Context, volume: &Volume, snapshot: &Snapshot) -> Html {
    let link = |label: &str, action: &str| {
        let url = url::action(action, &[("volume", &volume.uid), ("snapshot", &snapshot.uid)]);
        view::action_link(cx, label, &url, ButtonStyle::Plain)
    };
    html! {
        @if snapshot.state() == SnapshotState::Ready {
            (link("Clone snapshot", "clone-volume"))
            @if !volume.read_only { " " (link("Revert to snapshot", "revert-volume")) }
            // A standby needs its snapshots to apply the next backup.
            @if volume.population.is_none() { " " (link("Delete snapshot", "delete-snapshot")) }
        }
    }
}

fn backup_table(cx: &Context, volume: &Volume, response: &ListBackupsResponse, freshness: Freshness) -> Html {
    let all = backups_of(volume, response);
    let is_truncated = !response.next_page_token.is_empty();
    let shown = recent(cx, &all, |backup| backup.create_time);
    let head = html! {
        @for label in ["Backup", "State", "Taken", "Target"] { th scope="col" { (label) } }
        th.num.wide-only scope="col" { "Uploaded" }
        @if cx.can_change() { th scope="col" { span.visually-hidden { "Actions" } } }
    };
    let rows = html! {
        @for backup in &shown {
            @let is_complete = backup.state() == BackupState::Complete;
            tr id={ "backup-" (backup.target) "-" (backup.uid) } {
                th scope="row" { (backup.display_name) (policy_note(&backup.policy)) }
                td {
                    (view::backup_badge(backup, freshness))
                    @if !backup.error.is_empty() { span.volume-note { (backup.error) } }
                }
                td { @if let Some(time) = &backup.create_time { (view::time(cx, time)) } }
                td { (backup.target) }
                td.num.wide-only {
                    (format_bytes(backup.stored_bytes))
                    @if is_complete { span.volume-note { (describe::backup::kind(backup)) } }
                }
                @if cx.can_change() {
                    @let restore = url::action("restore-backup", &[("backup", &backup.name)]);
                    @let delete = url::action("delete-backup", &[("backup", &backup.name)]);
                    td.volume-actions {
                        @if is_complete { (view::action_link(cx, "Restore backup", &restore, ButtonStyle::Plain)) }
                        " " (view::action_link(cx, "Delete backup", &delete, ButtonStyle::Plain))
                    }
                }
            }
        }
    };
    html! {
        @if is_truncated {
            @let text = format!("Some backups may be missing. `ashlar backup list {}` lists all.", argument(volume));
            (view::callout(Tone::Warning, view::prose(&text)))
        }
        @if !all.is_empty() {
            (view::table("Backups, newest first", head, rows))
        } @else if !is_truncated {
            p { "This volume has no backups." }
        }
        @if shown.len() < all.len() { (show_all_link(all.len(), "backup")) }
    }
}

fn policy_note(name: &str) -> Html {
    html! { @if !name.is_empty() { span.volume-note { "by policy " (name) } } }
}
