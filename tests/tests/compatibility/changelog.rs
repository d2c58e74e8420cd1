//! The rule for deliberate breaks: each has a row in a "Before you upgrade" table of a later release.
//!
//! The first cell of the row has the exact name in backticks, and the second has the upgrade step. A name anywhere else
//! does not count, because it may be that of a new feature or of a replacement.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};

const HEADING: &str = "### Before you upgrade";

/// What separates a name from a part of it, such as an option, a field, an item, a label or a value.
const SEPARATORS: [char; 5] = [' ', '.', '[', '{', '='];

/// The major, minor and patch numbers of a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version([u32; 3]);

impl Version {
    /// Parses the start of a text such as `0.6`, `0.7.0 (unreleased)` or `1.0.0-rc1`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split([' ', '-']).next()?.split('.').map(|number| number.parse().ok());
        Some(Self([numbers.next()??, numbers.next()??, numbers.next().unwrap_or(Some(0))?]))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}

/// Something that a release has offered, and that is gone or has changed.
#[derive(Debug)]
pub(super) struct Break {
    /// How the changelog must name it.
    pub(super) name: String,
    /// A sentence that says what has happened to it.
    pub(super) problem: String,
}

impl Break {
    fn is_part_of(&self, other: &Break) -> bool {
        self.name.strip_prefix(&other.name).is_some_and(|rest| rest.starts_with(SEPARATORS))
    }
}

/// Returns the names that have an upgrade step in a release after `release`.
fn announced(changelog: &str, release: Version) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    let mut is_later = false;
    let mut is_under_heading = false;
    for line in changelog.lines() {
        if let Some(title) = line.strip_prefix("## ") {
            is_later = Version::parse(title).is_some_and(|version| version > release);
            is_under_heading = false;
        } else if line.starts_with("### ") {
            is_under_heading = line.trim_end() == HEADING;
        } else if is_later
            && is_under_heading
            && let ["", old, step, ..] = Vec::from_iter(line.split('|').map(str::trim))[..]
            && !step.is_empty()
        {
            names.extend(old.split('`').skip(1).step_by(2));
        }
    }
    names
}

/// Checks that the changelog names all breaks since `release`. The error says what to write.
pub(super) fn check(changelog: &str, release: Version, breaks: &[Break]) -> Result<(), String> {
    let announced = announced(changelog, release);
    let mut problems = String::new();
    let mut rows = BTreeSet::new();
    for found in breaks {
        // The row of a command that is gone also stands for its options.
        let is_implied = breaks.iter().any(|other| found.is_part_of(other));
        if !is_implied && !announced.contains(found.name.as_str()) {
            writeln!(problems, "  `{}`: {}", found.name, found.problem).expect("write to string");
            rows.insert(format!("| `{}` | |\n", found.name));
        }
    }
    if rows.is_empty() {
        return Ok(());
    }
    Err(format!(
        "this breaks programs that were written for Ashlar {release}:\n{problems}\n\
         Restore these. If users gain from the change, instead add these rows to CHANGELOG.md, under \"{HEADING}\" \
         of the next release, and put the upgrade step in the empty cell:\n\n\
         | before | now |\n|---|---|\n{}",
        String::from_iter(rows)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPTION: &str = "ashlar volume create --size";
    const ROW: &str = "| `ashlar volume create --size` | Use `--capacity`. |";

    fn check_gone(changelog: &str, names: &[&str]) -> Result<(), String> {
        let gone = |name: &&str| Break { name: (*name).to_owned(), problem: "It is gone.".to_owned() };
        check(changelog, Version([0, 6, 0]), &Vec::from_iter(names.iter().map(gone)))
    }

    fn next_release(text: &str) -> String {
        format!("# Changelog\n\n## 0.7.0 (unreleased)\n\n{HEADING}\n\n{text}\n\n## 0.6.0\n")
    }

    #[test]
    fn row_in_any_later_release_permits_a_break() {
        for title in ["0.6.1", "0.7.0 (unreleased)", "0.10.0", "1.0.0-rc1"] {
            let changelog = format!("## 2.0.0\n\n## {title}\n\n{HEADING}\n\n{ROW}\n");
            assert_eq!(check_gone(&changelog, &[OPTION]), Ok(()), "{title}");
        }
    }

    #[test]
    fn row_can_name_several_breaks() {
        let changelog = next_release("| `scrub.rate`, `scrub.enabled` | Use `ashlar scrub set`. |");
        assert_eq!(check_gone(&changelog, &["scrub.enabled", "scrub.rate"]), Ok(()));
        assert!(check_gone(&changelog, &["scrub.enabled", "scrub.interval_h"]).is_err());
    }

    #[test]
    fn row_in_the_recorded_release_or_an_earlier_one_does_not_count() {
        for title in ["0.6.0", "0.5.9", "Earlier versions"] {
            let changelog = format!("## 0.7.0\n\n{HEADING}\n\n## {title}\n\n{HEADING}\n\n{ROW}\n");
            assert!(check_gone(&changelog, &[OPTION]).is_err(), "{title}");
        }
    }

    #[test]
    fn row_under_another_heading_does_not_count() {
        for headings in ["### Added", "## 0.7.0"] {
            let changelog = format!("## 0.8.0\n\n{HEADING}\n\n{headings}\n\n{ROW}\n");
            assert!(check_gone(&changelog, &[OPTION]).is_err(), "{headings}");
        }
    }

    #[test]
    fn only_the_exact_name_with_an_upgrade_step_counts() {
        for text in [
            "| `ashlar volume create --size-limit` | Omit it. |",
            "| `ashlar volume create --size 1G` | Omit it. |",
            "| `--size` | Omit it. |",
            "| `ashlar volume create` | It asks first. |",
            "| ashlar volume create --size | Omit it. |",
            "| `ashlar volume new` | Use `ashlar volume create --size`. |",
            "| `ashlar volume create --size` | |",
            "- `ashlar volume create --size` now accepts fractions.",
        ] {
            assert!(check_gone(&next_release(text), &[OPTION]).is_err(), "{text}");
        }
    }

    #[test]
    fn row_of_a_removed_command_covers_its_options_but_not_a_longer_name() {
        let changelog = next_release("| `ashlar volume create` | Use `ashlar volume new`. |");
        assert_eq!(check_gone(&changelog, &["ashlar volume create", OPTION]), Ok(()));
        assert!(check_gone(&changelog, &["ashlar volume create", "ashlar volume create-many"]).is_err());
    }

    #[test]
    fn rows_of_the_error_pass_once_they_have_a_step() {
        let gone = [OPTION, "ashlar_volume_info{name}"];
        let message = check_gone(&next_release(""), &gone).expect_err("the changelog is empty");
        assert!(check_gone(&next_release(&message), &gone).is_err());
        assert_eq!(check_gone(&next_release(&message.replace("| |", "| Omit it. |")), &gone), Ok(()));
    }
}
