//! The page of one volume.

use std::collections::BTreeMap;

use ashlar_client::describe::policy;
use ashlar_client::describe::volume::is_served;
use ashlar_client::describe::{spec as describe_spec, volume as describe};
use ashlar_client::display::{counted, describe_population, percent};
use ashlar_client::units::{format_bytes, format_count};
use ashlar_proto::v1::Volume;
use axum::extract::Path;
use axum::response::Response;
use maud::{Html, html};

use super::selection::Selection;
use super::status::health_badge;
use super::topology_graph::Surroundings;
use super::{attach, history, hosts, latency, topology};
use crate::cluster::query::{self, Subject};
use crate::cluster::{Query, Reading};
use crate::context::Context;
use crate::names::alias;
use crate::view::{self, ButtonStyle, Page, Section, Tone, url};

pub(super) async fn page(cx: Context, Path(uid): Path<String>) -> Response {
    let reading = cx.read(query::Volume { uid }).await;
    let page = match (&reading, reading.value()) {
        (Reading::NotFound { .. }, _) => view::not_found(
            Section::Volumes,
            "This volume does not exist. If it was deleted, it may be in the trash.",
        ),
        (_, None) => {
            Page::new(Section::Volumes, "Volume", view::reading(&reading, "volume", |_, _| html! {}))
        }
        (_, Some(volume)) => {
            let body = sections(&cx, volume, &reading).await;
            let title = alias(volume).unwrap_or_else(|| volume.display_name.clone());
            Page::new(Section::Volumes, title, body)
                .status(health_badge(volume.health(), reading.freshness()))
                .subtitle(subtitle(volume))
                .actions(actions(&cx, volume))
        }
    };
    page.parent("Volumes", "/volumes").render(&cx).await
}

async fn sections(cx: &Context, volume: &Volume, reading: &Reading<Volume>) -> Html {
    let uid = || volume.uid.clone();
    let (nodes, devices, connections, credentials, statistics, snapshots, space, backups, latency) = tokio::join!(
        read_if_visible(cx, query::Nodes),
        read_if_visible(cx, query::Devices),
        cx.read(query::Connections),
        cx.read(query::HostCredentials),
        cx.read(query::IoStatistics { subject: Subject::Volume(uid()) }),
        cx.read(query::Snapshots { volume: uid() }),
        cx.read(query::SnapshotSpace { volume: uid() }),
        cx.read(query::OwnBackups),
        measure_latency(cx, volume),
    );
    // The drawing has one freshness, that of the volume, so it leaves out other data that is stale.
    let surroundings = Surroundings {
        nodes: nodes.as_ref().and_then(current).map(Vec::as_slice).unwrap_or_default(),
        devices: devices.as_ref().and_then(current).map(Vec::as_slice).unwrap_or_default(),
        connections: current(&connections),
    };
    let snapshots = history::Snapshots { list: &snapshots, space: current(&space) };
    let host_sources = hosts::Sources { credentials: &credentials, connections: current(&connections) };
    view::reading(reading, "volume", |volume, freshness| {
        html! {
            div.stack {
                @if !volume.conditions.is_empty() {
                    (view::card("Conditions", view::conditions(cx, &volume.conditions, freshness)))
                }
                @if let Some(gap) = policy::gap(volume) {
                    (view::callout(Tone::Warning, html! { "This volume is " (gap) ". " (policy_button(cx, volume)) }))
                }
                (view::card("Data path", topology::render(volume, surroundings, freshness)))
                (hosts::card(cx, volume, &host_sources, freshness))
                (view::io_charts(cx, &statistics))
                div.grid-2 {
                    (view::card("Details", facts(cx, volume)))
                    div.stack {
                        (view::card("Latency breakdown", latency))
                        (view::card("Attach", attach::render(volume)))
                    }
                }
                @let history = history::render(cx, volume, &snapshots, &backups);
                (view::card_with("Snapshots and backups", policy_button(cx, volume), history))
            }
        }
    })
}

async fn read_if_visible<Q: Query>(cx: &Context, query: Q) -> Option<Reading<Q::Output>> {
    if cx.sees_cluster() { Some(cx.read(query).await) } else { None }
}

fn current<T>(reading: &Reading<T>) -> Option<&T> {
    match reading {
        Reading::Fresh(value) => Some(value),
        _ => None,
    }
}

/// A measurement occupies all nodes with a replica, so a volume without hosts is not measured.
async fn measure_latency(cx: &Context, volume: &Volume) -> Html {
    if !is_served(volume) {
        return html! { p.muted { "The latency is unknown, because no primary has reported on the volume." } };
    }
    if volume.connected_host_nqns.is_empty() {
        return html! {
            p.muted { "No host is connected. Once one sends I/O, this shows where its commands spend their time." }
        };
    }
    let measured = cx.read(query::Latency { volume: volume.uid.clone() }).await;
    view::reading(&measured, "latency", |response, freshness| latency::render(&cx.names, response, freshness))
}

fn subtitle(volume: &Volume) -> Html {
    html! {
        "Volume of " (format_bytes(volume.size_bytes))
        " with " (counted(volume.spec().replica_count as usize, "replica"))
        @if describe::claim(volume).is_some() { " · Kubernetes claim" }
        @if describe::proxmox_disk(volume).is_some() { " · Proxmox VE disk" }
        @if let Some(activity) = describe::activity(volume) { " · " (activity) }
    }
}

pub(super) fn actions(cx: &Context, volume: &Volume) -> Html {
    let link = |label: &str, action: &str, style: ButtonStyle| {
        view::action_link(cx, label, url::action(action, &[("volume", &volume.uid)]), style)
    };
    html! {
        // An incomplete volume has no contents to copy.
        @if volume.population.is_none() {
            (link("Take snapshot", "create-snapshot", ButtonStyle::Plain))
            (link("Back up", "back-up", ButtonStyle::Plain))
            (link("Clone", "clone-volume", ButtonStyle::Plain))
            @if !volume.read_only { (link("Resize", "resize-volume", ButtonStyle::Plain)) }
        }
        (link("Replicas and limits", "edit-volume", ButtonStyle::Plain))
        (link("Delete volume", "delete-volume", ButtonStyle::Danger))
    }
}

fn policy_button(cx: &Context, volume: &Volume) -> Html {
    let form = url::action("add-policy", &[("volume", &volume.uid)]);
    html! { @if !volume.read_only { (view::action_link(cx, "Add policy", form, ButtonStyle::Plain)) } }
}

pub(super) fn facts(cx: &Context, volume: &Volume) -> Html {
    let spec = volume.spec();
    let used = match volume.used_bytes {
        Some(bytes) => format!("{} per replica ({})", format_bytes(bytes), percent(bytes, volume.size_bytes)),
        None => "unknown".to_owned(),
    };
    let mut placement = format!("{}, one per {}", spec.replica_count, spec.failure_domain);
    if !spec.class.is_empty() {
        placement += &format!(", in pools of class {}", spec.class);
    }
    let encryption = volume.encrypted.then(|| format!("under master key {}", volume.master_key_id));
    let population = describe_population(volume);
    let texts = [
        ("Project", Some(volume.project.clone())),
        ("Size", Some(format_bytes(volume.size_bytes))),
        ("Used", Some(used)),
        ("Replicas", Some(placement)),
        ("Contents", population.map(|text| text.trim_end().to_owned())),
        ("Origin", describe::origin(volume).map(|text| cx.names.apply(&text))),
        ("Locality", Some(cx.names.apply(&describe::locality(volume)))),
        ("Block size", Some(format!("{} bytes", spec.block_size))),
        ("Write cache", Some(describe_spec::write_cache(spec).to_owned())),
        ("File system", (!volume.filesystem.is_empty()).then(|| volume.filesystem.clone())),
        ("I/O limit", describe_spec::io_limits(spec.io_limits)),
        ("Encryption", Some(encryption.unwrap_or_else(|| "off".to_owned()))),
        ("Hosts must use", describe_spec::required_security(spec.required_security).map(str::to_owned)),
        ("Delete protection", spec.delete_protection.then(|| "on".to_owned())),
    ];
    let mut rows =
        Vec::from_iter(texts.into_iter().filter_map(|(label, text)| Some((label, view::prose(&text?)))));
    rows.push(("Last scrub", last_scrub(cx, volume)));
    if !spec.labels.is_empty() {
        rows.push(("Labels", labels(volume)));
    }
    let identifiers = vec![
        ("Name", html! { span.mono { (volume.display_name) } }),
        ("ID", html! { span.mono { (volume.uid) } }),
        ("NQN", html! { span.mono { (volume.subsystem_nqn) } }),
        ("Addresses", html! { span.mono { (volume.addresses.join(", ")) } }),
    ];
    html! {
        (view::facts(rows))
        details #identifiers { summary { "Identifiers and addresses" } (view::facts(identifiers)) }
    }
}

fn last_scrub(cx: &Context, volume: &Volume) -> Html {
    let Some(scrub) = &volume.scrub else { return html! { "unknown" } };
    let blocks = volume.blocks.unwrap_or_default();
    html! {
        @if let Some(time) = &scrub.end_time { (view::time(cx, time)) } @else { "never" }
        @if blocks.corrupted > 0 {
            "; " (counted(blocks.corrupted as usize, "corrupted block"))
            ", " (format_count(blocks.repaired)) " repaired"
        }
    }
}

/// Each label links to a search for it.
fn labels(volume: &Volume) -> Html {
    html! {
        span.volume-labels {
            @for (key, value) in BTreeMap::from_iter(&volume.spec().labels) {
                @let label = format!("{key}={value}");
                a.tag href=(Selection::search_url(&label)) { (label) }
            }
        }
    }
}
