//! The policies, and the volumes that none of them backs up.

use std::collections::HashMap;

use ashlar_client::describe::policy as describe;
use ashlar_client::display::counted;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::{Backup, BackupState, BackupTarget, ListPoliciesResponse, Policy};
use maud::{Html, html};

use super::recent::{Sources, age_key, is_truncated};
use super::rows::Rows;
use crate::cluster::{Freshness, Reading};
use crate::context::Context;
use crate::view::{
    ButtonStyle, Tone, action_link, badge, card, card_with, empty_state, reading, table, time, url,
};

fn add_button(cx: &Context, style: ButtonStyle) -> Html {
    action_link(cx, "Add policy", url::action("add-policy", &[]), style)
}

pub(super) fn section(cx: &Context, policies: &Reading<ListPoliciesResponse>, rows: Rows) -> Html {
    let body = reading(policies, "policies", |all, freshness| {
        if all.policies.is_empty() {
            let text =
                "A policy takes backups or snapshots of many volumes periodically, and deletes the old ones.";
            return empty_state("No policies", text, add_button(cx, ButtonStyle::Plain));
        }
        let mut sorted = Vec::from_iter(&all.policies);
        // Those that are behind come first, so that the limit never hides one.
        sorted.sort_by_key(|policy| policy.behind_count == 0);
        let head = html! {
            th scope="col" { "Policy" }
            th scope="col" { "State" }
            th.wide-only scope="col" { "Selects" }
            th scope="col" { "Takes" }
            th.wide-only scope="col" { "Keeps" }
            th.wide-only scope="col" { "Next run" }
        };
        let body = html! {
            @for policy in sorted.iter().take(rows.limit) {
                tr {
                    td { strong { (cx.names.apply(&describe::full_name(policy))) } }
                    td { (state_badge(policy, freshness)) }
                    td.wide-only {
                        (cx.names.apply(&describe::scope(policy)))
                        div.muted { (counted(policy.volume_count as usize, "volume")) }
                    }
                    td { (describe::action(policy)) div.muted { (describe::timing(policy)) } }
                    td.wide-only { (describe::retention(policy)) }
                    td.wide-only { @if let Some(next) = &policy.next_time { (time(cx, next)) } @else { "unknown" } }
                }
            }
        };
        html! { (table("Policies", head, body)) (rows.footer(sorted.len())) }
    });
    let has_policies = policies.value().is_some_and(|all| !all.policies.is_empty());
    let tools = html! { @if has_policies { (add_button(cx, ButtonStyle::Plain)) } };
    html! { div id=(rows.id) { (card_with("Policies", tools, body)) } }
}

fn state_badge(policy: &Policy, freshness: Freshness) -> Html {
    if policy.behind_count > 0 {
        badge(
            Tone::Warning,
            &format!("behind for {}", counted(policy.behind_count as usize, "volume")),
            freshness,
        )
    } else if policy.volume_count == 0 {
        badge(Tone::Neutral, "no volumes", freshness)
    } else {
        badge(Tone::Good, "on time", freshness)
    }
}

/// The newest backup that can be restored, by the UID of its volume.
fn newest_complete(backups: &[Backup]) -> HashMap<&str, &Backup> {
    let mut newest = HashMap::<&str, &Backup>::new();
    for backup in backups.iter().filter(|backup| backup.state() == BackupState::Complete) {
        let entry = newest.entry(backup.volume_uid.as_str()).or_insert(backup);
        if age_key(backup) < age_key(entry) {
            *entry = backup;
        }
    }
    newest
}

pub(super) fn unprotected(
    cx: &Context,
    policies: &Reading<ListPoliciesResponse>,
    sources: &Sources<'_>,
    targets: &Reading<Vec<BackupTarget>>,
    rows: Rows,
) -> Html {
    let body = reading(policies, "policies", |all, _| {
        if all.volumes_without_backups == 0 {
            return html! { p.muted { "None. A policy backs up every writable volume." } };
        }
        let volumes = sources.volumes_by_uid();
        let newest =
            sources.own.value().filter(|own| !is_truncated(own)).map(|own| newest_complete(&own.backups));
        let has_target = targets.value().is_some_and(|all| all.iter().any(|target| !target.read_only));
        let can_back_up = cx.can_change() && has_target;
        let head = html! {
            th scope="col" { "Volume" }
            th scope="col" { "Size" }
            th scope="col" { "Last backup" }
            @if can_back_up { th scope="col" { span.visually-hidden { "Actions" } } }
        };
        let body = html! {
            @for object in all.unprotected_volumes.iter().take(rows.limit) {
                @let uid = object.uid.as_str();
                tr id={ "unprotected-" (uid) } {
                    td { a href=(url::volume(uid)) { (cx.names.apply(&object.display_name)) } }
                    td.nowrap { @if let Some(volume) = volumes.get(uid) { (format_bytes(volume.size_bytes)) } }
                    td {
                        @match newest.as_ref().map(|newest| newest.get(uid).and_then(|backup| backup.create_time)) {
                            Some(Some(created)) => { (time(cx, &created)) }
                            Some(None) => { "never" }
                            None => { span.muted { "unknown" } }
                        }
                    }
                    @if can_back_up {
                        @let form = url::action("back-up", &[("volume", uid)]);
                        @let policy = url::action("add-policy", &[("volume", uid)]);
                        td.num {
                            (action_link(cx, "Back up", &form, ButtonStyle::Plain)) " "
                            (action_link(cx, "Add policy", &policy, ButtonStyle::Plain))
                        }
                    }
                }
            }
        };
        html! {
            (table("Volumes that no policy backs up", head, body))
            (rows.footer(all.volumes_without_backups as usize))
        }
    });
    html! { div id=(rows.id) { (card("Unprotected volumes", body)) } }
}

#[cfg(test)]
mod tests {
    use prost_types::Timestamp;

    use super::*;

    #[test]
    fn failed_backup_is_not_the_last_backup() {
        let backup = |seconds, state: BackupState| Backup {
            volume_uid: "v".to_owned(),
            create_time: Some(Timestamp { seconds, nanos: 0 }),
            state: state.into(),
            ..Backup::default()
        };
        let all = [
            backup(1, BackupState::Complete),
            backup(2, BackupState::Complete),
            backup(3, BackupState::Failed),
        ];
        assert_eq!(newest_complete(&all).get("v").copied(), Some(&all[1]));
    }
}
