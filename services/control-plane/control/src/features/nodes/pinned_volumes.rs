//! The pinned volumes that prevent an operation (CONTROL C75).

use std::cmp::Reverse;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::volumes::Volume;

/// Maximum number of volumes that a message names.
const NAMED_MAX: usize = 20;

/// At least one pinned volume, in an order in which they can be unpinned: clones before their sources.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PinnedVolumes {
    first: String,
    /// The next names, up to a total of `NAMED_MAX`.
    next: Vec<String>,
    /// The number of further volumes.
    unnamed: usize,
}

impl PinnedVolumes {
    /// Returns `None` if there are no volumes.
    pub(crate) fn new<'a>(volumes: impl Iterator<Item = &'a Volume>) -> Option<Self> {
        let mut volumes = Vec::from_iter(volumes);
        volumes.sort_by_cached_key(|volume| (Reverse(volume.depth()), volume.name.clone()));
        let mut names = volumes.iter().take(NAMED_MAX).map(|volume| volume.name.clone());
        let first = names.next()?;
        Some(Self { first, next: names.collect(), unnamed: volumes.len().saturating_sub(NAMED_MAX) })
    }

    /// Says how to unpin the volumes. The name in the command is qualified, so it works from any project.
    pub fn remedy(&self) -> String {
        let command = format!("`ashlar volume set {} --unpin`", self.first);
        if self.next.is_empty() {
            format!("unpin it with {command}")
        } else {
            format!("unpin them in that order, starting with {command}")
        }
    }
}

impl fmt::Display for PinnedVolumes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.next.is_empty() { "" } else { "s" };
        write!(f, "pinned volume{plural} {}", self.first)?;
        for name in &self.next {
            write!(f, ", {name}")?;
        }
        if self.unnamed > 0 {
            write!(f, " and {} more", self.unnamed)?;
        }
        Ok(())
    }
}
