//! Policies, which take snapshots or backups periodically and delete old ones (BACKUP B19).
//!
//! A policy belongs to the cluster (`nightly`), to a project (`shop/nightly`) or to one volume (`db@nightly`). The
//! first two kinds are *shared*, and are stored in a table. A volume's record has a copy of each policy that covers it,
//! so a control plane that is recovered from the devices has its policies again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The key and value of the label that keeps a volume from all policies that do not name it.
pub const OPT_OUT_LABEL: [&str; 2] = ["policies", "none"];

/// When which volumes get a snapshot or backup, and how many are kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// 1 to 32 bytes. With the target, it identifies what the policy has made, and may therefore delete.
    pub name: String,
    /// The project that has the policy, and whose volumes it selects from. `None` for a policy of the whole cluster
    /// or of one volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    pub scope: PolicyScope,
    /// The name of the backup target, or `None` for snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    pub timing: Timing,
    /// The IANA time zone of a cron expression, and of the days, weeks and months of the retention.
    pub time_zone: String,
    /// Each volume or group runs a constant time after the policy's, which is less than this many seconds.
    pub window_s: u32,
    pub retention: Retention,
    /// The key of a label. Volumes that have the same value for it form a group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_by: Option<String>,
    /// Increases with each change, so that a recovery can tell which copy is the newest. The state machine sets it.
    pub updated_ms: u64,
}

/// The volumes that a policy selects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyScope {
    /// The volume that the policy belongs to. Only that volume's record has it, so it follows a rename and ends with a
    /// purge. It takes the place of a shared policy with the same name and target.
    Own,
    /// The volumes with these names. The set follows their renames.
    Volumes(BTreeSet<String>),
    /// The volumes that have all these labels.
    Labels(BTreeMap<String, String>),
    /// The volumes that have no other kind of policy for the same target, or for snapshots. A default policy has this
    /// scope if it was last set before [`FeatureLevel::V0_7`](crate::FeatureLevel::V0_7).
    Default,
    /// All volumes.
    All,
}

/// The times at which a policy runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Timing {
    /// The multiples of this many seconds since the Unix epoch.
    Interval(u32),
    /// The local times that match an expression with five fields.
    Cron(String),
}

/// What a policy keeps. Periods without a snapshot or backup do not count, so nothing expires while none is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Retention {
    /// The number of newest ones.
    pub last: u32,
    /// The number of days whose last one is kept.
    pub daily: u32,
    /// Likewise for weeks, which begin on Monday.
    pub weekly: u32,
    /// Likewise for months.
    pub monthly: u32,
}

/// A policy that covers a volume. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Assignment {
    pub policy: Arc<Policy>,
    /// The time before which the policy owes the volume nothing.
    pub since_ms: u64,
    /// When the last snapshot became ready or the last backup was started. Initially `since_ms`.
    pub last_ms: u64,
}

impl Policy {
    /// Returns whether the policy has this name and target. At most one policy of a volume does.
    pub fn is(&self, name: &str, target: Option<&str>) -> bool {
        self.name == name && self.target.as_deref() == target
    }

    /// Returns the key of a shared policy in its table: `PROJECT/NAME`, or `NAME` for one of the whole cluster.
    pub fn key(&self) -> String {
        match &self.project {
            Some(project) => format!("{project}/{}", self.name),
            None => self.name.clone(),
        }
    }

    /// Returns whether the policy can select volumes of `project`.
    pub fn reaches(&self, project: &str) -> bool {
        self.project.as_ref().is_none_or(|own| own == project)
    }

    /// Returns the name by which operators select the policy, given the stored name of a volume that it covers.
    pub fn full_name(&self, volume_name: &str) -> String {
        match self.scope {
            PolicyScope::Own => format!("{volume_name}@{}", self.name),
            _ => self.key(),
        }
    }

    /// Returns the label value that a volume with these labels shares with its group, unless it runs alone.
    pub fn group_of<'a>(&self, labels: &'a BTreeMap<String, String>) -> Option<&'a str> {
        labels.get(self.group_by.as_ref()?).map(String::as_str)
    }
}

impl Retention {
    /// Returns the most that these rules keep of a series without faults.
    pub fn total(&self) -> u64 {
        [self.last, self.daily, self.weekly, self.monthly].into_iter().map(u64::from).sum()
    }

    /// Returns whether any rule keeps less than in `other`.
    pub fn keeps_less_than(&self, other: &Self) -> bool {
        self.last < other.last
            || self.daily < other.daily
            || self.weekly < other.weekly
            || self.monthly < other.monthly
    }
}
