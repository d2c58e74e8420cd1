//! Lists of operations and events.

use ashlar_client::describe::operation::progress;
use ashlar_client::display::format_age;
use ashlar_proto::v1::{Event, EventType, Operation};
use maud::{Html, html};

use super::status::{Tone, badge};
use super::text::{sentence, time};
use super::url;
use crate::cluster::Freshness;
use crate::context::Context;

/// What an event means to an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventCategory {
    Problem,
    Recovery,
    Change,
}

impl EventCategory {
    pub(crate) fn of(event: &Event) -> Self {
        match event.r#type() {
            EventType::VolumeFailedOver
            | EventType::VolumeUnavailable
            | EventType::VolumeRecovered
            | EventType::VolumePossibleWriteLoss
            | EventType::VolumePurgedEarly
            | EventType::ReplicaOutOfSync
            | EventType::NodeDown
            | EventType::DeviceFailed
            | EventType::SnapshotAborted
            | EventType::SnapshotReleased
            | EventType::LostBlocksAccepted
            | EventType::ReconcileFailed
            | EventType::IncidentBegan
            | EventType::IncidentWorsened
            | EventType::ConditionRaised => Self::Problem,
            EventType::VolumeAvailable
            | EventType::ReplicaInSync
            | EventType::NodeUp
            | EventType::DeviceRecovered
            | EventType::ReconcileRecovered
            | EventType::IncidentEnded
            | EventType::ConditionCleared => Self::Recovery,
            _ => Self::Change,
        }
    }
}

/// Renders operations with their progress, in the given order.
pub(crate) fn operations(cx: &Context, operations: &[Operation]) -> Html {
    html! {
        @if operations.is_empty() {
            p.muted { "No operations are running. Rebuilds, drains, backups and restores appear here." }
        } @else {
            ul.operations { @for running in operations { (operation(cx, running)) } }
        }
    }
}

fn operation(cx: &Context, operation: &Operation) -> Html {
    let is_blocked = !operation.blocked_reason.is_empty();
    let total_bytes = operation.total_bytes.filter(|total| *total > 0);
    let done_percent = total_bytes
        .map(|total| total.saturating_sub(operation.remaining_bytes) as f64 * 100.0 / total as f64);
    html! {
        li data-key=(operation.name) {
            div.spread {
                span { (sentence(cx, &operation.message)) }
                @if is_blocked {
                    (badge(Tone::Warning, "blocked", Freshness::Fresh))
                } @else if let Some(remaining) = operation.remaining {
                    span.muted.nowrap { "ETA " (format_age(u64::try_from(remaining.seconds).unwrap_or(0))) }
                }
            }
            @if let Some(percent) = done_percent {
                progress.bar.warning[is_blocked] aria-label=(cx.names.apply(&operation.message)) max="100"
                    value=(format!("{percent:.1}")) {}
            } @else if !is_blocked {
                div.bar.unmeasured {}
            }
            @if let Some(progress) = progress(operation) { p.muted.small { (progress) } }
            @if is_blocked {
                p.muted.small { (sentence(cx, &operation.blocked_reason)) "; will resume automatically" }
            }
        }
    }
}

/// Renders events in the given order. They are history, so none has the color of a healthy state.
pub(crate) fn events(cx: &Context, events: &[Event]) -> Html {
    html! {
        @if events.is_empty() {
            p.muted { "No events yet." }
        } @else {
            ol.events { @for past in events { (event(cx, past)) } }
        }
    }
}

fn event(cx: &Context, event: &Event) -> Html {
    let (tone, icon) = match EventCategory::of(event) {
        EventCategory::Problem => (Tone::Warning, Tone::Warning.icon()),
        EventCategory::Recovery => (Tone::Neutral, Tone::Good.icon()),
        EventCategory::Change => (Tone::Neutral, Tone::Info.icon()),
    };
    let is_deleted = matches!(
        event.r#type(),
        EventType::VolumeDeleted | EventType::VolumePurged | EventType::VolumePurgedEarly
    );
    let message = sentence(cx, &event.message);
    html! {
        li class=(tone.class()) data-key=(event.revision) {
            (icon)
            @if event.volume_uid.is_empty() || is_deleted {
                span { (message) }
            } @else {
                a href=(url::volume(&event.volume_uid)) { (message) }
            }
            @if let Some(when) = &event.time { (time(cx, when)) }
        }
    }
}
