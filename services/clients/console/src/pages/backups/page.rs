//! The handler of `/backups`, and the figures at its top.

use ashlar_client::units::format_count;
use ashlar_proto::v1::{BackupState, ListBackupsResponse, ListPoliciesResponse};
use axum::extract::Query;
use axum::response::Response;
use maud::{Html, html};
use serde::Deserialize;

use super::rows::Rows;
use super::{policies, recent, targets};
use crate::cluster::{Reading, query};
use crate::context::Context;
use crate::view::{Page, Section, stat};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Parameters {
    /// Shows only the backups whose `VOLUME@NAME` contains this.
    q: String,
    /// The section whose table is shown at full length.
    expand: String,
}

pub(super) async fn show(cx: Context, Query(parameters): Query<Parameters>) -> Response {
    // The cluster knows its own backups, so they are shown even while a target does not answer.
    let (targets, policies, own, all, volumes) = tokio::join!(
        cx.read(query::BackupTargets),
        cx.read(query::Policies),
        cx.read(query::OwnBackups),
        cx.read(query::Backups),
        cx.read(query::Volumes),
    );
    let rows = |id| Rows::new(id, &parameters.expand);
    let sources = recent::Sources { own: &own, all: &all, volumes: &volumes };
    let lacks_targets = targets.value().is_some_and(Vec::is_empty);
    let body = html! {
        div.stack {
            @if lacks_targets {
                (targets::section(&cx, &targets))
            } @else {
                (figures(&policies, &own))
                (recent::section(&cx, &sources, parameters.q.trim(), rows("recent")))
            }
            (policies::unprotected(&cx, &policies, &sources, &targets, rows("unprotected")))
            (policies::section(&cx, &policies, rows("policies")))
            @if !lacks_targets { (targets::section(&cx, &targets)) }
        }
    };
    Page::new(Section::Backups, "Backups", body).render(&cx).await
}

fn figure(label: &str, count: Option<usize>, detail: &str) -> Html {
    let value = count.map_or_else(|| "Unknown".to_owned(), |count| format_count(count as u64));
    stat(label, &value, html! { (detail) })
}

/// A figure such as "0 failed" reads as good news, so it is shown only while it is current and complete.
fn figures(policies: &Reading<ListPoliciesResponse>, own: &Reading<ListBackupsResponse>) -> Html {
    let policies = match policies {
        Reading::Fresh(policies) => Some(policies),
        _ => None,
    };
    let unprotected = policies.map(|all| all.volumes_without_backups as usize);
    let unprotected = figure("Unprotected volumes", unprotected, "not backed up by any policy");
    let behind = policies.map(|all| all.policies.iter().filter(|policy| policy.behind_count > 0).count());
    let behind = figure("Policies behind", behind, "late, or unable to run");
    let backups = match own {
        Reading::Fresh(own) if !recent::is_truncated(own) => Some(&own.backups),
        _ => None,
    };
    let count = |states: &[BackupState]| {
        Some(backups?.iter().filter(|backup| states.contains(&backup.state())).count())
    };
    let complete = figure("Complete backups", count(&[BackupState::Complete]), "made by this cluster");
    let broken = figure(
        "Failed backups",
        count(&[BackupState::Failed, BackupState::Damaged]),
        "including damaged ones",
    );
    html! { div.grid-4 { (unprotected) (behind) (complete) (broken) } }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn figures_are_unknown_unless_they_are_current() {
        let policies =
            Reading::Stale { value: Arc::default(), as_of: UNIX_EPOCH, reason: "no quorum".to_owned() };
        let text = figures(&policies, &Reading::Unknown { reason: "no quorum".to_owned() }).into_string();
        assert_eq!(text.matches(">Unknown<").count(), 4, "{text}");
    }
}
