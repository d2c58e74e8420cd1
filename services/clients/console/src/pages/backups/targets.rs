//! The directories and buckets that store backups.

use ::url::{Position, Url};
use ashlar_client::describe::backup_target;
use ashlar_proto::v1::BackupTarget;
use maud::{Html, html};

use crate::cluster::{Freshness, Reading};
use crate::context::Context;
use crate::view::{ButtonStyle, Tone, action_link, badge, card_with, empty_state, reading, table, url};

pub(super) fn section(cx: &Context, targets: &Reading<Vec<BackupTarget>>) -> Html {
    let body = reading(targets, "backup targets", |targets, freshness| {
        if targets.is_empty() {
            return no_targets(cx);
        }
        let head = html! {
            th scope="col" { "Target" }
            th scope="col" { "Location" }
            th scope="col" { "Access" }
            th.wide-only scope="col" { "Encryption" }
            th.wide-only scope="col" { "Bandwidth limit" }
            th.wide-only scope="col" { "Verify interval" }
        };
        table("Backup targets", head, html! { @for target in targets { (row(target, freshness)) } })
    });
    let has_targets = targets.value().is_some_and(|targets| !targets.is_empty());
    let tools = html! { @if has_targets && cx.sees_cluster() { (add_button(cx, ButtonStyle::Plain)) } };
    html! { div id="targets" { (card_with("Targets", tools, body)) } }
}

fn add_button(cx: &Context, style: ButtonStyle) -> Html {
    action_link(cx, "Add target", url::action("add-target", &[]), style)
}

fn no_targets(cx: &Context) -> Html {
    if !cx.sees_cluster() {
        let text = "Your project may not use any target yet. An administrator of the cluster can add one.";
        return empty_state("No backup target", text, html! {});
    }
    let text = "Backups go to an S3 bucket, or to a directory that all nodes share.";
    empty_state("No backup target", text, add_button(cx, ButtonStyle::Primary))
}

fn row(target: &BackupTarget, freshness: Freshness) -> Html {
    html! {
        tr id={ "target-" (target.display_name) } {
            td {
                strong { (target.display_name) }
                @if !target.projects.is_empty() { div.muted { "only for " (target.projects.join(", ")) } }
            }
            td.mono.device-path {
                (without_secrets(&target.url))
                @if !target.endpoint.is_empty() { div.muted { (without_secrets(&target.endpoint)) } }
            }
            td {
                @let access = backup_target::access(target);
                @if target.secrets_lost { (badge(Tone::Critical, access, freshness)) } @else { (access) }
            }
            td.wide-only { @if target.key_id.is_empty() { "not encrypted" } @else { "encrypted" } }
            td.wide-only { (backup_target::bandwidth_limit(target)) }
            td.wide-only { (backup_target::verify_interval(target)) }
        }
    }
}

/// Drops the parts of a URL that can hold a password or a token. The path of a directory is returned as it is.
fn without_secrets(location: &str) -> String {
    if location.starts_with('/') {
        return location.to_owned();
    }
    match Url::parse(location) {
        Ok(url) if url.has_host() => {
            format!("{}://{}", url.scheme(), &url[Position::BeforeHost..Position::AfterPath])
        }
        _ => "invalid URL".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_in_urls_are_not_shown() {
        let target = BackupTarget {
            url: "s3://key:hunter2@backups/ashlar".to_owned(),
            endpoint: "https://s3.example.com:9000/?token=hunter2#hunter2".to_owned(),
            ..BackupTarget::default()
        };
        let text = row(&target, Freshness::Fresh).into_string();
        assert!(!text.contains("hunter2"), "{text}");
        assert!(
            text.contains("s3://backups/ashlar") && text.contains("https://s3.example.com:9000"),
            "{text}"
        );
        assert_eq!(without_secrets("key:hunter2@s3.example.com"), "invalid URL");
        assert_eq!(without_secrets("/mnt/backups"), "/mnt/backups");
    }
}
