//! The hosts that have access to a volume, and their paths.

use ashlar_client::describe::volume::{activity, claim, is_served};
use ashlar_proto::v1::{Connection, Credential, ListConnectionsResponse, Volume};
use maud::{Html, html};

use crate::cluster::host_access::{HostAccess, has_expired, hosts_of};
use crate::cluster::{Freshness, Reading};
use crate::context::Context;
use crate::view::{self, ButtonStyle, Tone, url};

pub(super) struct Sources<'a> {
    pub(super) credentials: &'a Reading<Vec<Credential>>,
    /// `None` unless they are current.
    pub(super) connections: Option<&'a ListConnectionsResponse>,
}

pub(super) fn card(cx: &Context, volume: &Volume, sources: &Sources<'_>, freshness: Freshness) -> Html {
    let hosts = hosts_of(volume, sources.credentials.value().map(Vec::as_slice).unwrap_or_default());
    // Kubernetes grants and revokes the access to the volume of a claim.
    let can_manage = cx.can_change() && claim(volume).is_none();
    let head = html! {
        @for label in ["Host", "Access", "Paths"] { th scope="col" { (label) } }
        @if can_manage { th scope="col" { span.visually-hidden { "Actions" } } }
    };
    let rows = html! {
        @for (name, host) in &hosts {
            tr {
                th.host-name scope="row" { (name) }
                td { (access(cx, volume, name, host)) }
                td { (paths(volume, host, sources.connections, freshness)) }
                @if can_manage {
                    @let form = url::action("revoke-host", &[("volume", &volume.uid), ("host", name)]);
                    td.volume-actions { (view::action_link(cx, "Remove access", form, ButtonStyle::Plain)) }
                }
            }
        }
    };
    let body = html! {
        @if volume.allow_any_host { p { "Any host may connect." } }
        @if !hosts.is_empty() { (view::table("Hosts with access", head, rows)) }
        (view::reading(sources.credentials, "credentials of hosts", |_, _| html! {
            @if hosts.is_empty() && !volume.allow_any_host { p.muted { "No host has access yet." } }
        }))
    };
    let tools = html! {
        @if can_manage && activity(volume).is_none() && !volume.allow_any_host {
            @let form = url::action("add-host", &[("volume", &volume.uid)]);
            @let style = if hosts.is_empty() { ButtonStyle::Primary } else { ButtonStyle::Plain };
            (view::action_link(cx, "Give a host access", form, style))
        }
    };
    html! { div #hosts { (view::card_with("Hosts", tools, body)) } }
}

fn access(cx: &Context, volume: &Volume, name: &str, host: &HostAccess) -> Html {
    let is_in = |list: &[String]| host.nqns.iter().any(|nqn| list.contains(nqn));
    let state = if host.nqns.is_empty() {
        "May attach"
    } else if !is_in(&volume.host_nqns) {
        "Being revoked"
    } else if host.nqns.iter().any(|nqn| nqn == name) {
        "Granted by NQN"
    } else {
        "Attached"
    };
    html! {
        (state)
        @if is_in(&volume.read_only_host_nqns) { ", read-only" }
        @for credential in &host.credentials {
            @if let Some(time) = &credential.expire_time {
                @let verb = if has_expired(credential, cx.now) { "expired" } else { "expires" };
                span.volume-note { "credential " (verb) " " (view::time(cx, time)) }
            }
        }
    }
}

fn paths(
    volume: &Volume,
    host: &HostAccess,
    all: Option<&ListConnectionsResponse>,
    freshness: Freshness,
) -> Html {
    if host.nqns.is_empty() {
        return html! { span.muted { "none until it attaches the volume" } };
    }
    let Some(all) = all else { return html! { span.muted { "unknown" } } };
    let is_own =
        |each: &&Connection| each.subsystem_nqn == volume.subsystem_nqn && host.nqns.contains(&each.host_nqn);
    let mut own = Vec::from_iter(all.connections.iter().filter(is_own));
    own.sort_by_key(|connection| (connection.node != volume.primary_node, &connection.node));
    html! {
        @for connection in &own {
            @let (tone, state) = match (is_served(volume), connection.node == volume.primary_node) {
                (false, _) => (Tone::Unknown, "unknown"),
                (true, true) => (Tone::Good, "active"),
                (true, false) => (Tone::Neutral, "standby"),
            };
            div.host-path {
                (view::badge(tone, state, freshness)) " node " (connection.node) " "
                span.muted {
                    "from " (connection.host_address)
                    @if connection.authenticated { ", authenticated" }
                    @if connection.encrypted { ", encrypted" }
                }
            }
        }
        @if !all.unreachable_nodes.is_empty() {
            div.muted { "unknown through " (all.unreachable_nodes.join(", ")) }
        } @else if own.is_empty() {
            span.muted { "not connected" }
        }
    }
}
