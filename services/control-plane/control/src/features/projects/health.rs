//! Projects that are close to their quota, or to their share of a table or of metadata (CONTROL C66, C67, C90).

use super::metadata::{METADATA_REMEDY, node_metadata};
use super::{Share, SharedTable, queries, shares};
use crate::ClusterView;
use crate::health::{Condition, Kind, Object};
use crate::size::Size;

/// The part of a limit at which a condition is raised.
const NEAR_LIMIT_PERCENT: u128 = 90;

fn is_near(used: u64, limit: u64) -> bool {
    used > 0 && u128::from(used) * 100 >= u128::from(limit) * NEAR_LIMIT_PERCENT
}

pub(crate) fn check_health(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    let state = view.state;
    let usages = queries::usage_by_project(state);
    let tables = SharedTable::ALL.map(|table| (table, shares::table_shares(state, table)));
    let metadata = node_metadata(state);
    for (name, project) in queries::all_projects(state) {
        let used_bytes = usages.get(name).map_or(0, |usage| usage.bytes);
        if let Some(quota_bytes) = project.quota_bytes
            && is_near(used_bytes, quota_bytes)
        {
            found.push(Kind::ProjectQuotaLow.on(
                Object::Project(name.to_owned()),
                format!("it uses {} of its quota of {}", Size(used_bytes), Size(quota_bytes)),
                format!(
                    "delete volumes or snapshots, or raise the quota with `ashlar project set {name} --quota`"
                ),
            ));
        }
        let mut shares = tables.iter().map(|(table, shares)| (*table, shares.of(name)));
        let mut on_nodes = metadata.iter().map(|(node, metadata)| (*node, metadata.share(name)));
        if let Some((table, share)) = shares.find(|(_, share)| is_near(share.used, share.limit)) {
            found.push(limit_near(name, table, share));
        } else if let Some((node, share)) = on_nodes.find(|(_, share)| is_near(share.used, share.limit)) {
            let cause = format!(
                "it has {} KiB of metadata on node {}, and may have {} KiB; beyond that, policies take no additional \
                 snapshots",
                share.used / 1024,
                state.node_name(node),
                share.limit / 1024
            );
            found.push(Kind::ProjectLimitNear.on(Object::Project(name.to_owned()), cause, METADATA_REMEDY));
        }
    }
}

fn limit_near(project: &str, table: SharedTable, share: Share) -> Condition {
    let cause = format!("it has {} {}, and may have {}", share.used, table.noun(), share.limit);
    let remedy = if table == SharedTable::CsiNodes {
        "if it has far fewer workers, one may be compromised: replace the csi-node credential. Attachments still work, \
         and the registrations expire after 7 days"
    } else {
        "delete those that are unused"
    };
    Kind::ProjectLimitNear.on(Object::Project(project.to_owned()), cause, remedy)
}
