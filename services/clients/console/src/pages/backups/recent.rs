//! The newest backups of all volumes, including deleted volumes and those of other clusters.

use std::cmp::Reverse;
use std::collections::HashMap;

use ashlar_client::naming::Naming;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::{Backup, BackupState, ListBackupsResponse, Volume};
use maud::{Html, html};

use super::rows::Rows;
use crate::cluster::{Freshness, Reading};
use crate::context::Context;
use crate::names::Names;
use crate::view::{
    ButtonStyle, Tone, action_link, backup_badge, callout, card_with, command, empty_state, prose, reading,
    table, time, url,
};

/// Keeps the page short if the storage of many targets fails at once.
const TARGET_ERRORS_MAX: usize = 5;

const TRUNCATED: &str = "There are too many backups to read them all, so this page leaves out some volumes. \
                         `ashlar backup list VOLUME` lists those of any volume.";

pub(super) struct Sources<'a> {
    /// The backups of this cluster, which needs no target to list them.
    pub(super) own: &'a Reading<ListBackupsResponse>,
    /// Also the foreign ones, which are read from the targets.
    pub(super) all: &'a Reading<ListBackupsResponse>,
    pub(super) volumes: &'a Reading<Vec<Volume>>,
}

impl<'a> Sources<'a> {
    pub(super) fn volumes_by_uid(&self) -> HashMap<&'a str, &'a Volume> {
        self.volumes.value().into_iter().flatten().map(|volume| (volume.uid.as_str(), volume)).collect()
    }

    /// Returns the backups whose `VOLUME@NAME` contains `search`, newest first.
    fn matching(&self, names: &Names, search: &str) -> Vec<&'a Backup> {
        let backups = |reading: &'a Reading<ListBackupsResponse>| {
            reading.value().into_iter().flat_map(|all| &all.backups)
        };
        let mut found =
            Vec::from_iter(backups(self.own).chain(backups(self.all).filter(|backup| backup.foreign)));
        if !search.is_empty() {
            let search = search.to_lowercase();
            found.retain(|backup| {
                let name = format!("{}/{}@{}", backup.project, backup.volume, backup.display_name);
                format!("{name} {}", names.apply(&name)).to_lowercase().contains(&search)
            });
        }
        found.sort_by_key(|backup| age_key(backup));
        found
    }

    /// Says if the targets could not be read.
    fn target_problems(&self) -> Html {
        match self.all {
            Reading::Fresh(all) => html! {
                @for error in all.target_errors.iter().take(TARGET_ERRORS_MAX) {
                    (callout(Tone::Warning, html! { strong { "A target cannot be read: " } (prose(error)) }))
                }
            },
            Reading::Stale { reason, .. }
            | Reading::Unknown { reason }
            | Reading::NotFound { reason }
            | Reading::Forbidden { reason } => html! {
                p.muted.small { "Backups of other clusters may be missing: " (prose(reason)) }
            },
        }
    }
}

pub(super) fn is_truncated(list: &ListBackupsResponse) -> bool {
    !list.next_page_token.is_empty()
}

/// Orders the newest backup first.
pub(super) fn age_key(backup: &Backup) -> Reverse<Option<(i64, i32)>> {
    Reverse(backup.create_time.map(|time| (time.seconds, time.nanos)))
}

pub(super) fn section(cx: &Context, sources: &Sources<'_>, search: &str, rows: Rows) -> Html {
    let rows = if search.is_empty() { rows } else { rows.expanded() };
    let body = reading(sources.own, "backups", |own, freshness| {
        let found = sources.matching(&cx.names, search);
        html! {
            @if is_truncated(own) || sources.all.value().is_some_and(is_truncated) {
                (callout(Tone::Warning, prose(TRUNCATED)))
            }
            @if !found.is_empty() {
                (backup_table(cx, sources, &found[..found.len().min(rows.limit)], freshness))
                (rows.footer(found.len()))
            } @else if search.is_empty() {
                @let text = "The first backup of a volume uploads its data, and later ones only the changes.";
                (empty_state("No backups yet", text, command("ashlar backup create VOLUME@first")))
            } @else {
                @let all = html! { a.button href="/backups" { "Show all backups" } };
                (empty_state("No matching backups", "No volume or backup has such a name.", all))
            }
            (sources.target_problems())
        }
    });
    let form = html! {
        form.toolbar method="get" action="/backups" role="search" data-filter {
            input type="search" name="q" value=(search) placeholder="Volume or backup" aria-label="Volume or backup";
            button.button.no-script type="submit" { "Search" }
        }
    };
    html! { div id=(rows.id) { (card_with("Recent backups", form, body)) } }
}

fn backup_table(cx: &Context, sources: &Sources<'_>, backups: &[&Backup], freshness: Freshness) -> Html {
    let volumes = sources.volumes_by_uid();
    let naming = cx.user.project.as_deref().map_or_else(Naming::default, Naming::within);
    let head = html! {
        th scope="col" { "Volume and backup" }
        th scope="col" { "State" }
        th.wide-only scope="col" { "Created" }
        th.wide-only scope="col" { "Target" }
        th.num.wide-only scope="col" { "Uploaded" }
        @if cx.can_change() { th scope="col" { span.visually-hidden { "Actions" } } }
    };
    let rows = html! {
        @for backup in backups {
            tr id={ "backup-" (backup.target) "-" (backup.uid) } {
                td {
                    @let name = cx.names.apply(&naming.name(&backup.project, &backup.volume));
                    @if volumes.contains_key(backup.volume_uid.as_str()) {
                        a href=(url::volume(&backup.volume_uid)) { (name) }
                    } @else {
                        (name)
                        @if !backup.foreign && matches!(sources.volumes, Reading::Fresh(_)) {
                            " " span.tag { "deleted" }
                        }
                    }
                    div.muted {
                        (backup.display_name)
                        @if !backup.display_name.starts_with(&backup.policy) { ", by policy " (backup.policy) }
                    }
                }
                td {
                    (state(backup, if backup.foreign { sources.all.freshness() } else { freshness }))
                    @if let Some(created) = &backup.create_time { div.muted.backup-age { (time(cx, created)) } }
                }
                td.wide-only { @if let Some(created) = &backup.create_time { (time(cx, created)) } }
                td.wide-only { (backup.target) }
                td.num.wide-only { (format_bytes(backup.stored_bytes)) }
                @if cx.can_change() {
                    td.num {
                        @if backup.state() == BackupState::Complete {
                            @let form = url::action("restore-backup", &[("backup", backup.name.as_str())]);
                            (action_link(cx, "Restore", &form, ButtonStyle::Plain))
                        }
                        @if !backup.foreign {
                            @let form = url::action("delete-backup", &[("backup", backup.name.as_str())]);
                            " " (action_link(cx, "Delete", &form, ButtonStyle::Plain))
                        }
                    }
                }
            }
        }
    };
    table("Backups, newest first", head, rows)
}

fn state(backup: &Backup, freshness: Freshness) -> Html {
    html! {
        (backup_badge(backup, freshness))
        @if !backup.error.is_empty() { div.muted.backup-error { (prose(&backup.error)) } }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use prost_types::Timestamp;

    use super::*;

    fn backup(volume: &str, seconds: i64) -> Backup {
        Backup {
            volume: volume.to_owned(),
            create_time: Some(Timestamp { seconds, nanos: 0 }),
            ..Backup::default()
        }
    }

    fn fresh(backups: Vec<Backup>) -> Reading<ListBackupsResponse> {
        Reading::Fresh(Arc::new(ListBackupsResponse { backups, ..ListBackupsResponse::default() }))
    }

    fn names(sources: &Sources<'_>, search: &str) -> Vec<String> {
        Vec::from_iter(sources.matching(&Names::default(), search).iter().map(|backup| backup.volume.clone()))
    }

    #[test]
    fn own_backups_are_listed_while_a_target_does_not_answer() {
        let own = fresh(vec![backup("db", 1)]);
        let all = Reading::Unknown { reason: "timed out".to_owned() };
        let sources = Sources { own: &own, all: &all, volumes: &Reading::Fresh(Arc::default()) };
        assert_eq!(names(&sources, ""), ["db"]);
        assert!(sources.target_problems().into_string().contains("timed out"));
    }

    #[test]
    fn foreign_backups_are_merged_by_age_and_searched() {
        let own = fresh(vec![backup("db", 1), backup("logs", 3)]);
        let all = fresh(vec![backup("db", 1), Backup { foreign: true, ..backup("old-db", 2) }]);
        let sources = Sources { own: &own, all: &all, volumes: &Reading::Fresh(Arc::default()) };
        assert_eq!(names(&sources, ""), ["logs", "old-db", "db"]);
        assert_eq!(names(&sources, "DB"), ["old-db", "db"]);
    }
}
