//! The list of volumes.

use std::collections::BTreeSet;

use ashlar_client::describe::volume::{activity, claim, is_served, replica_counts};
use ashlar_client::display::{counted, health_name};
use ashlar_client::units::{format_bytes, format_count, format_rate};
use ashlar_proto::v1::{GetIoStatisticsResponse, Volume};
use axum::response::Response;
use maud::{Html, html};

use super::selection::{
    Column, Direction, HEALTH_STATES, Listing, ROWS_PER_PAGE, Row, Selection, has_health, nodes_of,
};
use super::status::health_badge;
use crate::cluster::query::{self, Subject};
use crate::cluster::{Freshness, Reading};
use crate::context::Context;
use crate::names;
use crate::view::{self, ButtonStyle, Page, Section, url};

pub(super) async fn page(cx: Context) -> Response {
    let (volumes, statistics) =
        tokio::join!(cx.read(query::Volumes), cx.read(query::IoStatistics { subject: Subject::Cluster }));
    let statistics = match &statistics {
        Reading::Fresh(statistics) => Some(statistics.as_ref()),
        _ => None,
    };
    let selection = Selection::parse(cx.uri.query().unwrap_or_default());
    let body = view::reading(&volumes, "volumes", |volumes, freshness| {
        if volumes.is_empty() {
            return no_volumes(&cx);
        }
        render(volumes, statistics, &selection, freshness)
    });
    let subtitle = html! {
        @if let Some(volumes) = volumes.value() {
            @let size_bytes = volumes.iter().map(|volume| volume.size_bytes).fold(0, u64::saturating_add);
            (counted(volumes.len(), "volume")) ", " (format_bytes(size_bytes)) " in total · "
        }
        a href="/trash" { "Trash" }
    };
    Page::new(Section::Volumes, "Volumes", body)
        .subtitle(subtitle)
        .actions(create_link(&cx))
        .render(&cx)
        .await
}

fn create_link(cx: &Context) -> Html {
    view::action_link(cx, "Create volume", url::action("create-volume", &[]), ButtonStyle::Primary)
}

fn no_volumes(cx: &Context) -> Html {
    let text = "A volume is a replicated block device that hosts reach over NVMe/TCP. The volumes of Kubernetes \
                claims appear here too.";
    view::empty_state("No volumes yet", text, create_link(cx))
}

pub(super) fn render(
    volumes: &[Volume],
    statistics: Option<&GetIoStatisticsResponse>,
    selection: &Selection,
    freshness: Freshness,
) -> Html {
    let listing = selection.apply(volumes.iter().map(|volume| Row::new(volume, statistics)));
    let projects = BTreeSet::from_iter(volumes.iter().map(|volume| volume.project.as_str()));
    let has_projects = projects.len() > 1;
    let head = html! {
        (heading(selection, Column::Name, "Volume"))
        (heading(selection, Column::Health, "Health"))
        @if has_projects { (heading(selection, Column::Project, "Project")) }
        (heading(selection, Column::Size, "Size"))
        (heading(selection, Column::Used, "Used"))
        (heading(selection, Column::Iops, "IOPS"))
        (heading(selection, Column::Replicas, "Replicas"))
        (heading(selection, Column::Primary, "Primary"))
        th.wide-only scope="col" { "Hosts" }
    };
    let rows = html! {
        @for row in &listing.rows {
            @let volume = row.volume;
            tr id={ "volume-" (volume.uid) } {
                th scope="row" { (name(row)) }
                td {
                    (health_badge(volume.health(), freshness))
                    @if let Some(activity) = activity(volume) { " " span.tag { (activity) } }
                }
                @if has_projects { td.wide-only { (volume.project) } }
                td.num { (format_bytes(volume.size_bytes)) }
                td.num.wide-only { (figure(volume.used_bytes.map(format_bytes))) }
                td.num.wide-only { (figure(row.iops.map(format_rate))) }
                td.num.wide-only { (replica_counts(volume)) }
                td.wide-only {
                    @if volume.primary_node.is_empty() { span.muted { "none" } } @else { (volume.primary_node) }
                }
                td.wide-only { (hosts(volume)) }
            }
        }
    };
    html! {
        div.stack {
            (filters(volumes, projects, selection))
            @if listing.rows.is_empty() {
                (view::empty_state(
                    "No volume matches",
                    "The search covers names, IDs, claims, labels and hosts. Deleted volumes are in the trash.",
                    html! { a.button href="/volumes" { "Show all volumes" } },
                ))
            } @else {
                div.card { (view::table("Volumes", head, rows)) }
                (pagination(selection, &listing))
            }
        }
    }
}

fn name(row: &Row) -> Html {
    html! {
        a href=(url::volume(&row.volume.uid)) { (row.title()) }
        @if row.alias.is_some() {
            " " span.tag { @if claim(row.volume).is_some() { "claim" } @else { "Proxmox VE" } }
            span.volume-note.mono { (row.volume.display_name) }
        }
    }
}

fn figure(text: Option<String>) -> Html {
    html! { @if let Some(text) = text { (text) } @else { span.muted { "unknown" } } }
}

fn hosts(volume: &Volume) -> Html {
    html! {
        @match volume.connected_host_nqns.as_slice() {
            [] if is_served(volume) => { span.muted { "none" } }
            [] => { span.muted { "unknown" } }
            [nqn] => { span.volume-host title=(nqn) { (names::host(nqn)) } }
            all => { (counted(all.len(), "host")) }
        }
    }
}

fn heading(selection: &Selection, column: Column, label: &str) -> Html {
    let order = (selection.sort.column == column).then_some(match selection.sort.direction {
        Direction::Ascending => "ascending",
        Direction::Descending => "descending",
    });
    let is_secondary = !matches!(column, Column::Name | Column::Health | Column::Size);
    html! {
        th.num[column.is_numeric()].wide-only[is_secondary] scope="col" aria-sort=[order] {
            a id={ "sort-" (column.key()) } href=(selection.sort_url(column)) { (label) }
        }
    }
}

fn filters(volumes: &[Volume], projects: BTreeSet<&str>, selection: &Selection) -> Html {
    let nodes = BTreeSet::from_iter(volumes.iter().flat_map(nodes_of));
    html! {
        form #volume-filters .toolbar data-filter method="get" action="/volumes" role="search" {
            input #volume-search type="search" name="q" value=(selection.search) aria-label="Search volumes"
                placeholder="Search by name, claim, label, host or ID" autocomplete="off" spellcheck="false";
            select #filter-health name="health" aria-label="Health" {
                option value="" { "Any health" }
                @for health in HEALTH_STATES {
                    @let count = volumes.iter().filter(|volume| has_health(volume, health)).count();
                    option value=(health_name(health)) selected[selection.health == Some(health)] {
                        (view::capitalize(health_name(health))) " (" (count) ")"
                    }
                }
            }
            (name_filter("project", projects, selection.project.as_deref()))
            (name_filter("node", nodes, selection.node.as_deref()))
            @if let Some(sort) = selection.sort.parameter() { input type="hidden" name="sort" value=(sort); }
            button.button.no-script type="submit" { "Search" }
            @if selection.is_filtered() { a href="/volumes" { "Clear" } }
        }
    }
}

/// Left out if there is nothing to choose. A filter that is in effect is always shown, even if no volume has its name.
fn name_filter<'a>(key: &str, mut names: BTreeSet<&'a str>, selected: Option<&'a str>) -> Html {
    names.extend(selected);
    html! {
        @if names.len() > 1 || selected.is_some() {
            select id={ "filter-" (key) } name=(key) aria-label=(view::capitalize(key)) {
                option value="" { "Any " (key) }
                @for name in names { option value=(name) selected[selected == Some(name)] { (name) } }
            }
        }
    }
}

fn pagination(selection: &Selection, listing: &Listing) -> Html {
    let Listing { page_index, page_count, match_count, .. } = *listing;
    let skipped = page_index * ROWS_PER_PAGE;
    html! {
        nav.pagination aria-label="Pages" {
            span.muted { (skipped + 1) "–" (skipped + listing.rows.len()) " of " (format_count(match_count as u64)) }
            @if page_index > 0 {
                a #page-previous .button rel="prev" href=(selection.page_url(page_index - 1)) { "Previous" }
            }
            @if page_index + 1 < page_count {
                a #page-next .button rel="next" href=(selection.page_url(page_index + 1)) { "Next" }
            }
        }
    }
}
