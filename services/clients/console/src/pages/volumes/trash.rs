//! The deleted volumes that can still be undeleted.

use ashlar_client::describe::volume::trash_settings;
use ashlar_client::naming::Naming;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::ListTrashResponse;
use axum::response::Response;
use maud::{Html, html};

use super::status::health_badge;
use crate::cluster::{Freshness, query};
use crate::context::Context;
use crate::names::trashed_alias;
use crate::view::{self, ButtonStyle, Page, Section, url};

pub(super) async fn page(cx: Context) -> Response {
    let trash = cx.read(query::Trash).await;
    let body = view::reading(&trash, "trash", |trash, freshness| render(&cx, trash, freshness));
    let subtitle = html! {
        @if let Some(settings) = trash.value().and_then(|trash| trash.settings) {
            (view::capitalize(&trash_settings(settings))) "."
        }
    };
    Page::new(Section::Volumes, "Trash", body)
        .parent("Volumes", "/volumes")
        .subtitle(subtitle)
        .render(&cx)
        .await
}

pub(super) fn render(cx: &Context, trash: &ListTrashResponse, freshness: Freshness) -> Html {
    if trash.volumes.is_empty() {
        let text =
            "A deleted volume stays here with its data until it expires, and can be undeleted until then.";
        return view::empty_state("The trash is empty", text, html! {});
    }
    let naming = cx.user.project.as_deref().map(Naming::within).unwrap_or_default();
    let head = html! {
        th scope="col" { "Deleted volume" }
        th scope="col" { "Health" }
        th.num.wide-only scope="col" { "Size" }
        th.num.wide-only scope="col" { "Holds" }
        th.wide-only scope="col" { "Deleted" }
        th scope="col" { "Expires" }
        @if cx.can_change() { th scope="col" { span.visually-hidden { "Actions" } } }
    };
    let rows = html! {
        @for volume in trash.volumes.iter().rev() {
            tr id={ "trashed-" (volume.uid) } {
                th scope="row" {
                    @let name = naming.name(&volume.project, &volume.display_name);
                    @if let Some(alias) = trashed_alias(volume) {
                        (alias)
                        @if !volume.claim.is_empty() { " " span.tag { "claim" } }
                        span.volume-note.mono { (name) }
                    } @else {
                        (name)
                    }
                }
                td { (health_badge(volume.health(), freshness)) }
                td.num.wide-only { (format_bytes(volume.size_bytes)) }
                td.num.wide-only { (format_bytes(volume.provisioned_bytes)) }
                td.wide-only { @if let Some(time) = &volume.delete_time { (view::time(cx, time)) } }
                td { @if let Some(time) = &volume.expire_time { (view::time(cx, time)) } }
                @if cx.can_change() {
                    @let undelete = url::action("undelete-volume", &[("volume", &volume.uid)]);
                    td.volume-actions { (view::action_link(cx, "Undelete", &undelete, ButtonStyle::Plain)) }
                }
            }
        }
    };
    html! { div.card { (view::table("Volumes in the trash, newest first", head, rows)) } }
}
