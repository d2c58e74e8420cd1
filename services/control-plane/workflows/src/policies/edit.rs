//! Changes only those settings of a policy that a request names.

use ashlar_control::ids::VolumeId;
use ashlar_control::policies::Policy;
use ashlar_control::state::State;
use ashlar_proto::v1;
use tonic::Status;

use super::{find_own, invalid, policy_to_proto, select};

const SCOPE_FIELDS: [&str; 3] = ["volumes", "labels", "cluster_default"];
const TIMING_FIELDS: [&str; 2] = ["interval_seconds", "cron"];
const OTHER_FIELDS: [&str; 9] = [
    "target",
    "time_zone",
    "window_seconds",
    "group_by",
    "keep",
    "keep.last",
    "keep.daily",
    "keep.weekly",
    "keep.monthly",
];

/// The paths of an update mask.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mask<'a>(&'a [String]);

impl<'a> Mask<'a> {
    pub(super) fn parse(paths: &'a [String]) -> Result<Self, Status> {
        let known = [&SCOPE_FIELDS[..], &TIMING_FIELDS, &OTHER_FIELDS].concat();
        match paths.iter().find(|path| !known.contains(&path.as_str())) {
            Some(path) => {
                Err(invalid(format!("update_mask: {path} cannot be changed; use {}", known.join(", "))))
            }
            None => Ok(Self(paths)),
        }
    }

    fn names(self, fields: &[&str]) -> bool {
        self.0.iter().any(|path| fields.contains(&path.as_str()))
    }

    pub(super) fn names_scope(self) -> bool {
        self.names(&SCOPE_FIELDS)
    }

    /// Returns the policy that a request changes, or `None` if it has all that is needed to create one.
    pub(super) fn find_edited<'s>(
        self,
        state: &'s State,
        volume: Option<VolumeId>,
        request: &v1::Policy,
    ) -> Result<Option<&'s Policy>, Status> {
        let v1::Policy { display_name, project, owner_volume, target, .. } = request;
        let name = match volume {
            Some(_) => format!("{owner_volume}@{display_name}"),
            None if project.is_empty() => display_name.clone(),
            None => format!("{project}/{display_name}"),
        };
        let found = match volume.and_then(|id| state.volumes.get(&id)) {
            Some(volume) => {
                select(find_own(volume, display_name), &name, self.names(&["target"]).then_some(target))?
            }
            None => state.policies.get(&name).map(|policy| &**policy),
        };
        if found.is_none() {
            self.check_complete(&name, volume.is_some())?;
        }
        Ok(found)
    }

    fn check_complete(self, name: &str, has_owner: bool) -> Result<(), Status> {
        let needs = [
            (
                has_owner || self.names_scope(),
                "its volumes (--volume, --label or --default, or the name VOLUME@NAME)",
            ),
            (self.names(&["target"]), "what it takes (--target or --snapshots)"),
            (self.names(&TIMING_FIELDS), "its times (--every, --at or --cron)"),
        ];
        let missing =
            Vec::from_iter(needs.into_iter().filter(|(is_given, _)| !is_given).map(|(_, text)| text));
        if missing.is_empty() {
            return Ok(());
        }
        Err(invalid(format!("policy {name} does not exist; to create it, specify {}", missing.join(" and "))))
    }

    /// Fills in what the request does not name from the `current` policy, except for the volumes that it selects.
    pub(super) fn merge(self, current: &Policy, request: v1::Policy) -> v1::Policy {
        let current = policy_to_proto(current, "");
        let pick = |fields: &[&str]| if self.names(fields) { &request } else { &current };
        let keep = |field: &str| pick(&["keep", field]).keep.unwrap_or_default();
        v1::Policy {
            target: pick(&["target"]).target.clone(),
            interval_seconds: pick(&TIMING_FIELDS).interval_seconds,
            cron: pick(&TIMING_FIELDS).cron.clone(),
            time_zone: pick(&["time_zone"]).time_zone.clone(),
            window_seconds: pick(&["window_seconds"]).window_seconds,
            group_by: pick(&["group_by"]).group_by.clone(),
            keep: Some(v1::Retention {
                last: keep("keep.last").last,
                daily: keep("keep.daily").daily,
                weekly: keep("keep.weekly").weekly,
                monthly: keep("keep.monthly").monthly,
            }),
            ..request.clone()
        }
    }
}
