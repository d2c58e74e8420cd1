//! The names of objects (`docs/reference/backup-format.md`).
//!
//! ```text
//! ashlar.json
//! names/6f1c….4.shop
//! volumes/db.6f1c…/manifests/0000000007.monday.json
//! volumes/db.6f1c…/owners/2000000.91ab…
//! volumes/db.6f1c…/settings/5
//! volumes/db.6f1c…/runs/3-0-3/index
//! volumes/db.6f1c…/runs/3-0-3/0
//! volumes/db.6f1c…/runs/3-1-4/changes
//! volumes/_shop_db.83d0…/…
//! ```

use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The object that marks a target as set up.
pub(crate) const MARKER: &str = "ashlar.json";

/// The directory of all series.
pub(crate) const VOLUMES: &str = "volumes";

/// The directory of all [`NameRecord`]s.
pub(crate) const NAMES: &str = "names";

/// Maximum length of a part of a name, as in a file system. The name of a series is copied for each of its backups.
const NAME_BYTES_MAX: usize = 255;

/// Returns whether an object is a chunk, whose name is its number.
pub(crate) fn is_chunk(name: &str) -> bool {
    name.rsplit('/').next().is_some_and(|last| last.parse::<usize>().is_ok())
}

/// Returns whether a name from a listing is safe in paths and on terminals.
fn is_plain(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Returns a volume name as part of an object name. `PROJECT/NAME` becomes `_PROJECT_NAME`, which is unambiguous
/// because no name starts with an underscore, and no project has one.
fn encode_volume(volume: &str) -> String {
    match volume.split_once('/') {
        Some((project, name)) => format!("_{project}_{name}"),
        None => volume.to_owned(),
    }
}

fn decode_volume(text: &str) -> Option<String> {
    let Some(qualified) = text.strip_prefix('_') else { return is_plain(text).then(|| text.to_owned()) };
    let (project, name) = qualified.split_once('_')?;
    (is_plain(project) && is_plain(name)).then(|| format!("{project}/{name}"))
}

/// The backups of one volume, to which one control plane at a time adds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeriesName {
    /// The volume's name when the series began, under which it is stored. Outside the default project, names
    /// have the form `PROJECT/NAME`.
    pub volume: String,
    /// A random ID.
    pub id: Uuid,
    /// The volume's latest name, if it has been renamed since.
    pub renamed_to: Option<String>,
}

impl SeriesName {
    /// Parses `VOLUME.ID`, the name of the directory of a series.
    pub fn parse(entry: &str) -> Option<Self> {
        let (volume, id) = entry.rsplit_once('.')?;
        Some(Self { volume: decode_volume(volume)?, id: id.parse().ok()?, renamed_to: None })
    }

    /// Returns what [`Self::parse`] parses.
    pub fn directory_name(&self) -> String {
        format!("{}.{}", encode_volume(&self.volume), self.id)
    }

    /// Returns the volume name that selects the series. A former name does not, as it may now be another volume's.
    pub fn display_name(&self) -> &str {
        self.renamed_to.as_ref().unwrap_or(&self.volume)
    }

    /// Returns whether a UID, a `VOLUME@NAME` or a volume name can select a backup of this series.
    pub fn may_match(&self, selector: &str) -> bool {
        selector.split('@').next() == Some(self.display_name())
            || selector.starts_with(&self.id.to_string())
            || self.number_in(selector).is_some()
    }

    /// Returns `NUMBER` if `selector` is `SERIES.NUMBER` with this series' ID, or at least its first group of digits.
    fn number_in(&self, selector: &str) -> Option<u64> {
        let (series, number) = selector.split_once('.')?;
        let id = self.id.to_string();
        let (first_group, _) = id.split_once('-')?;
        if series.starts_with(first_group) && id.starts_with(series) { number.parse().ok() } else { None }
    }

    pub(crate) fn directory(&self) -> String {
        format!("{VOLUMES}/{}", self.directory_name())
    }

    pub(crate) fn manifests(&self) -> String {
        format!("{}/manifests", self.directory())
    }

    pub(crate) fn owner_records(&self) -> String {
        format!("{}/owners", self.directory())
    }

    pub(crate) fn settings_records(&self) -> String {
        format!("{}/settings", self.directory())
    }

    pub(crate) fn settings_record(&self, revision: u64) -> String {
        format!("{}/{revision}", self.settings_records())
    }

    pub(crate) fn runs(&self) -> String {
        format!("{}/runs", self.directory())
    }

    pub(crate) fn run(&self, id: RunId) -> String {
        let RunId { chain, position, attempt } = id;
        format!("{}/{chain}-{position}-{attempt}", self.runs())
    }

    pub(crate) fn index(&self, run: RunId) -> String {
        format!("{}/index", self.run(run))
    }

    pub(crate) fn changes(&self, run: RunId) -> String {
        format!("{}/changes", self.run(run))
    }

    pub(crate) fn chunk(&self, id: ChunkId) -> String {
        format!("{}/{}", self.run(id.run), id.number)
    }
}

/// An object that gives a series a new volume name. The one with the highest revision applies.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NameRecord {
    pub(crate) series: Uuid,
    pub(crate) revision: u64,
    pub(crate) volume: String,
}

impl NameRecord {
    pub(crate) fn parse(entry: &str) -> Option<Self> {
        let (series, rest) = entry.split_once('.')?;
        let (revision, volume) = rest.split_once('.')?;
        Some(Self {
            series: series.parse().ok()?,
            revision: revision.parse().ok()?,
            volume: decode_volume(volume)?,
        })
    }

    pub(crate) fn path(&self) -> String {
        format!("{NAMES}/{}.{}.{}", self.series, self.revision, encode_volume(&self.volume))
    }
}

/// One backup of one volume. It is displayed as `VOLUME@NAME`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    pub series: SeriesName,
    /// Its position in the series. Never reused.
    pub number: u64,
    /// The name that the user or a policy has given it.
    pub name: String,
}

impl BackupName {
    pub(crate) fn parse(series: &SeriesName, entry: &str) -> Option<Self> {
        let (number, name) = entry.strip_suffix(".json")?.split_once('.')?;
        if !is_plain(name) {
            return None;
        }
        Some(Self { series: series.clone(), number: number.parse().ok()?, name: name.to_owned() })
    }

    /// Returns the name of its manifest in the target.
    pub fn manifest(&self) -> String {
        format!("{}/{:010}.{}.json", self.series.manifests(), self.number, self.name)
    }

    /// Returns the identifier `SERIES.NUMBER`, which is never reused.
    pub fn uid(&self) -> String {
        format!("{}.{}", self.series.id, self.number)
    }

    /// Returns whether `selector` is this backup's UID, which may be short, or its `VOLUME@NAME`.
    pub fn matches(&self, selector: &str) -> bool {
        selector.split_once('@') == Some((self.series.display_name(), &self.name))
            || self.series.number_in(selector) == Some(self.number)
    }

    /// Like [`Self::matches`], but also accepts the volume's name, which stands for its newest backup.
    pub fn is_candidate(&self, selector: &str) -> bool {
        selector == self.series.display_name() || self.matches(selector)
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.series.display_name(), self.name)
    }
}

/// Identifies a run within its series. No two uploads share an attempt, so no object is ever replaced (BACKUP B2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RunId {
    /// The attempt that began the chain.
    pub chain: u64,
    /// The number of earlier runs in the chain.
    pub position: u64,
    /// The attempt that wrote this run.
    pub attempt: u64,
}

/// Identifies a chunk within its series.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkId {
    pub run: RunId,
    /// The chunk's position in the index of the run, from 0.
    pub number: usize,
}

impl RunId {
    pub(crate) fn parse(entry: &str) -> Option<Self> {
        let (chain, rest) = entry.split_once('-')?;
        let (position, attempt) = rest.split_once('-')?;
        Some(Self {
            chain: chain.parse().ok()?,
            position: position.parse().ok()?,
            attempt: attempt.parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_different_projects_never_share_a_directory() {
        let id = Uuid::from_u128(7);
        for (volume, stored) in [("a_b.c", "a_b.c"), ("a/b.c", "_a_b.c"), ("a/b_c", "_a_b_c")] {
            let series = SeriesName { volume: volume.to_owned(), id, renamed_to: None };
            assert_eq!(series.directory_name(), format!("{stored}.{id}"));
            assert_eq!(SeriesName::parse(&series.directory_name()), Some(series));
            let record = NameRecord { series: id, revision: 3, volume: volume.to_owned() };
            assert_eq!(record.path(), format!("names/{id}.3.{stored}"));
            assert_eq!(NameRecord::parse(&format!("{id}.3.{stored}")), Some(record));
        }
        for invalid in ["_a", "__a", "_a_", "_a_..", "a/b", "_a_b/c"] {
            assert_eq!(SeriesName::parse(&format!("{invalid}.{id}")), None, "{invalid}");
        }
    }
}
