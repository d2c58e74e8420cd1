//! Decides whether a copy of a volume's data may be less protected than its source (CONTROL C70).
//!
//! Every way of making a copy calls [`Protection::check_copy`]: clones, restores, standbys, restores in place,
//! recoveries, backups and exports.

use std::collections::BTreeSet;

use super::BackupTarget;
use crate::hosts::Mechanism;
use crate::state::{Rejection, State};
use crate::volumes::Volume;

/// The settings that keep a volume's data from others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Protection {
    pub project: String,
    pub is_encrypted: bool,
    pub required_security: BTreeSet<Mechanism>,
    pub allows_any_host: bool,
}

/// Where a copy goes.
#[derive(Debug, Clone, Copy)]
pub enum CopyDestination<'a> {
    Volume(&'a Protection),
    /// It stores what the volume requires of hosts, for the restore.
    Target(&'a BackupTarget),
    /// The caller gets the data in plaintext.
    Caller,
}

/// The protection that a request can waive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Authority {
    /// None. This also applies to an administrator whose request does not state the settings of the copy.
    None,
    /// All but the project: an administrator that is limited to one.
    Project,
    /// All of it.
    Cluster,
}

/// How a copy would be less protected than its source. The text follows a name for the copy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Weakening {
    #[error("would be outside project {0}")]
    Project(String),
    #[error("would not be encrypted")]
    Encryption,
    #[error("would admit any host")]
    AnyHost,
    #[error("would not require authentication")]
    Authentication,
    #[error("would not require TLS")]
    Tls,
    #[error("would leave the cluster unprotected")]
    Export,
}

impl Protection {
    pub fn of(volume: &Volume) -> Self {
        Self {
            project: volume.project().to_owned(),
            is_encrypted: volume.encryption.is_some(),
            required_security: volume.spec.required_security.clone(),
            allows_any_host: volume.grants.allows_any_host(),
        }
    }

    /// Checks that data with this protection may be copied to `destination`.
    ///
    /// # Errors
    /// Returns the first protection that would be lost, and that `authority` cannot waive.
    pub fn check_copy(
        &self,
        destination: CopyDestination<'_>,
        authority: Authority,
    ) -> Result<(), Weakening> {
        let keeps_project = match destination {
            CopyDestination::Volume(copy) => copy.project == self.project,
            CopyDestination::Target(target) => target.is_open_to(&self.project),
            CopyDestination::Caller => true,
        };
        if !keeps_project && authority < Authority::Cluster {
            return Err(Weakening::Project(self.project.clone()));
        }
        if authority >= Authority::Project {
            return Ok(());
        }
        match destination {
            CopyDestination::Volume(copy) => self.check_settings(copy),
            CopyDestination::Target(target) if self.is_encrypted && target.key_id.is_none() => {
                Err(Weakening::Encryption)
            }
            CopyDestination::Target(_) => Ok(()),
            CopyDestination::Caller => Err(Weakening::Export),
        }
    }

    fn check_settings(&self, copy: &Self) -> Result<(), Weakening> {
        if self.is_encrypted && !copy.is_encrypted {
            return Err(Weakening::Encryption);
        }
        if copy.allows_any_host && !self.allows_any_host {
            return Err(Weakening::AnyHost);
        }
        match self.required_security.difference(&copy.required_security).next() {
            Some(Mechanism::Authentication) => Err(Weakening::Authentication),
            Some(Mechanism::Tls) => Err(Weakening::Tls),
            None => Ok(()),
        }
    }
}

/// Checks that a volume may be backed up to a target, if that exists. This cannot be waived (ENCRYPTION E14).
///
/// # Errors
/// Fails if only the volume is encrypted, or the target is for other projects.
pub fn check_backup_protection(state: &State, volume: &Volume, target: &str) -> Result<(), Rejection> {
    let Some(found) = state.backups.targets.get(target) else { return Ok(()) };
    let checked = Protection::of(volume).check_copy(CopyDestination::Target(found), Authority::None);
    checked.map_err(|weakening| {
        Rejection::Invalid(match weakening {
            Weakening::Project(project) => format!(
                "project {project} may not use backup target {target}; choose another, or change that with \
                 `ashlar backup target set --projects`"
            ),
            _ => format!(
                "volume {} is encrypted, but backup target {target} is not; add a target with --key-file",
                volume.name
            ),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strict() -> Protection {
        Protection {
            project: "shop".to_owned(),
            is_encrypted: true,
            required_security: [Mechanism::Authentication, Mechanism::Tls].into(),
            allows_any_host: false,
        }
    }

    #[test]
    fn each_protection_is_waived_only_with_enough_authority() {
        let requiring = |mechanism| Protection { required_security: [mechanism].into(), ..strict() };
        let elsewhere = Protection { project: "blog".to_owned(), ..strict() };
        let cases = [
            (Protection { is_encrypted: false, ..strict() }, Weakening::Encryption, Authority::Project),
            (Protection { allows_any_host: true, ..strict() }, Weakening::AnyHost, Authority::Project),
            (requiring(Mechanism::Tls), Weakening::Authentication, Authority::Project),
            (requiring(Mechanism::Authentication), Weakening::Tls, Authority::Project),
            (elsewhere, Weakening::Project("shop".to_owned()), Authority::Cluster),
        ];
        for (copy, weakening, needed) in cases {
            for authority in [Authority::None, Authority::Project, Authority::Cluster] {
                let expected = if authority < needed { Err(weakening.clone()) } else { Ok(()) };
                assert_eq!(strict().check_copy(CopyDestination::Volume(&copy), authority), expected);
            }
        }
    }

    #[test]
    fn anyone_may_keep_or_add_protection_but_not_export() {
        let open = Protection {
            is_encrypted: false,
            required_security: BTreeSet::new(),
            allows_any_host: true,
            ..strict()
        };
        for copy in [open.clone(), strict()] {
            assert_eq!(open.check_copy(CopyDestination::Volume(&copy), Authority::None), Ok(()));
        }
        assert_eq!(open.check_copy(CopyDestination::Caller, Authority::None), Err(Weakening::Export));
        assert_eq!(strict().check_copy(CopyDestination::Caller, Authority::Project), Ok(()));
    }
}
