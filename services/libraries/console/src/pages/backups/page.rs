//! The handler of `/backups`, and the figures at its top.

use ashlar_client::units::{format_bytes, format_count};
use ashlar_proto::v1::{BackupState, ListBackupsResponse, ListPoliciesResponse};
use axum::extract::Query;
use axum::response::Response;
use maud::{Markup, html};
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
        cx.read(query::Backups { volume: None }),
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
            (policies::section(&cx, &policies, &targets, rows("policies")))
            @if !lacks_targets { (targets::section(&cx, &targets)) }
        }
    };
    Page::new(Section::Backups, "Backups", body).render(&cx).await
}

/// A figure such as "0 failed" reads as good news, so it is shown only while it is current.
fn figure<T>(label: &str, reading: &Reading<T>, detail: &str, value: impl FnOnce(&T) -> String) -> Markup {
    match reading {
        Reading::Fresh(current) => stat(label, &value(current), html! { (detail) }),
        _ => stat(label, "unknown", html! { (detail) }),
    }
}

fn figures(policies: &Reading<ListPoliciesResponse>, own: &Reading<ListBackupsResponse>) -> Markup {
    let unprotected = figure("Unprotected volumes", policies, "not backed up by any policy", |all| {
        format_count(all.volumes_without_backups.into())
    });
    let behind = figure("Policies behind", policies, "late, or unable to run", |all| {
        format_count(all.policies.iter().filter(|policy| policy.behind_count > 0).count() as u64)
    });
    let count = |all: &ListBackupsResponse, states: &[BackupState]| {
        format_count(all.backups.iter().filter(|backup| states.contains(&backup.state())).count() as u64)
    };
    let uploaded_bytes =
        own.value().into_iter().flat_map(|all| &all.backups).map(|backup| backup.stored_bytes);
    let detail = match own {
        Reading::Fresh(_) => {
            format!("{} uploaded", format_bytes(uploaded_bytes.fold(0, u64::saturating_add)))
        }
        _ => "made by this cluster".to_owned(),
    };
    let complete = figure("Complete backups", own, &detail, |all| count(all, &[BackupState::Complete]));
    let broken = figure("Failed backups", own, "failed or damaged", |all| {
        count(all, &[BackupState::Failed, BackupState::Damaged])
    });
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
        assert_eq!(text.matches(">unknown<").count(), 4, "{text}");
    }
}
