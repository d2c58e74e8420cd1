//! The settings of a new volume that gets the data of another: a clone, a restore or a standby (CONTROL C70).

use ashlar_control::backups::{Authority, CopyDestination, Protection, Weakening};
use ashlar_control::hosts::ANY_HOST;
use ashlar_control::projects::{self, KUBERNETES_PROJECT, QualifiedName};
use ashlar_control::state::State;
use ashlar_control::volumes::{NewVolume, Source};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::CreateVolumeRequest;
use tonic::Status;

use super::spec::validate_create;
use crate::scope::Scope;

/// Returns the least protection that a new volume will have. The cluster's default may add encryption.
pub(crate) fn protection_of(state: &State, new: &NewVolume) -> Protection {
    Protection {
        project: QualifiedName::parse(&new.name).project.to_owned(),
        is_encrypted: new.is_encrypted == Some(true),
        required_security: new.resolve_spec(state).required_security,
        allows_any_host: new.hosts.contains(ANY_HOST),
    }
}

/// Converts the refusal of a copy that someone with more authority could make. `copy` describes it.
pub(crate) fn weakening_status(copy: &str, weakening: &Weakening) -> Status {
    let who = if matches!(weakening, Weakening::Project(_)) { "a cluster" } else { "an" };
    Reason::NotAllowed.status(format!(
        "{copy} {weakening}, unlike its source; only {who} administrator may make such a copy"
    ))
}

/// A validated request for a copy.
#[derive(Debug, Clone)]
pub(crate) struct CopyRequest {
    pub(crate) volume: NewVolume,
    authority: Authority,
    /// Whether the caller has named or selected a project, or is limited to one.
    sets_project: bool,
}

impl CopyRequest {
    pub(crate) fn parse(
        scope: &Scope,
        mut request: CreateVolumeRequest,
        authority: Authority,
    ) -> Result<Self, Status> {
        let sets_project = scope.project().is_some() || request.display_name.contains('/');
        if request.allow_any_host {
            // Any host can be admitted only if they need not prove anything.
            request.spec_mut().required_security.get_or_insert_default();
        }
        let mut volume = validate_create(scope, request)?;
        if authority == Authority::None {
            // A StorageClass always has this setting, so for a caller without authority it can only add requirements.
            volume.spec.required_security.retain(|_, is_required| *is_required);
        }
        Ok(Self { volume, authority, sets_project })
    }

    /// Puts the copy in the project of its source, unless the request says otherwise. A foreign backup can be of a
    /// project that this cluster does not have.
    pub(crate) fn inherit_project(&mut self, state: &State, project: &str) {
        if !self.sets_project
            && (project == KUBERNETES_PROJECT || projects::find_project(state, project).is_some())
        {
            let name = QualifiedName::parse(&self.volume.name).name;
            self.volume.name = QualifiedName::new(project, name).to_string();
        }
    }

    /// Returns the request for a copy of `source`, which has `protection`. Only an explicit setting can lower that.
    ///
    /// # Errors
    /// Fails if the request lowers it without the authority.
    pub(crate) fn copy_of(
        &self,
        state: &State,
        source: Source,
        protection: &Protection,
    ) -> Result<NewVolume, Status> {
        let mut volume = NewVolume { source, ..self.volume.clone() };
        if protection.is_encrypted {
            volume.is_encrypted.get_or_insert(true);
        }
        let copy = protection_of(state, &volume);
        let checked = protection.check_copy(CopyDestination::Volume(&copy), self.authority);
        checked.map_err(|weakening| weakening_status(&format!("volume {}", volume.name), &weakening))?;
        Ok(volume)
    }
}

#[cfg(test)]
mod tests {

    use ashlar_control::backups::Restore;
    use ashlar_control::hosts::Mechanism;
    use ashlar_control::ids::SeriesId;
    use ashlar_control::volumes::VolumeSpec;
    use ashlar_proto::v1::RequiredSecurity;
    use tonic::Code;
    use uuid::Uuid;

    use super::*;

    fn source() -> Protection {
        Protection {
            project: "shop".to_owned(),
            is_encrypted: true,
            required_security: [Mechanism::Authentication].into(),
            allows_any_host: false,
        }
    }

    fn restore() -> Restore {
        let goal = serde_json::json!({
            "number": 1, "name": "b", "chain_bytes": 0, "bytes": 4096, "created_ms": 0,
            "head": { "chain": 1, "position": 0, "attempt": 1, "digest": "" }
        });
        let goal = serde_json::from_value(goal).expect("valid goal");
        Restore::new("target".to_owned(), "db".to_owned(), SeriesId(Uuid::nil()), goal)
    }

    fn copy(request: CreateVolumeRequest, authority: Authority) -> Result<Protection, Code> {
        let request = CreateVolumeRequest { display_name: "copy".to_owned(), ..request };
        let parsed = CopyRequest::parse(&Scope::Selected("shop".to_owned()), request, authority);
        let state = State::new(Uuid::nil());
        let inherited = VolumeSpec { required_security: source().required_security, ..VolumeSpec::default() };
        let backup = Source::Backup {
            restore: Box::new(restore()),
            inherited: Box::new(inherited),
            grants: [].into(),
        };
        let volume = parsed.expect("the request is valid").copy_of(&state, backup, &source());
        volume.map(|volume| protection_of(&state, &volume)).map_err(|status| status.code())
    }

    #[test]
    fn copy_inherits_what_the_request_omits() {
        for authority in [Authority::None, Authority::Project, Authority::Cluster] {
            assert_eq!(copy(CreateVolumeRequest::default(), authority), Ok(source()));
        }
    }

    #[test]
    fn only_an_administrator_lowers_protection() {
        let plain = CreateVolumeRequest { encrypted: Some(false), ..Default::default() };
        let open = CreateVolumeRequest { allow_any_host: true, ..Default::default() };
        for request in [plain, open] {
            assert_eq!(copy(request.clone(), Authority::None), Err(Code::PermissionDenied));
            assert_ne!(copy(request, Authority::Project).expect("an administrator may"), source());
        }
        let mut lax = CreateVolumeRequest::default();
        lax.spec_mut().required_security = Some(RequiredSecurity::default());
        assert_eq!(copy(lax.clone(), Authority::None), Ok(source()));
        assert!(copy(lax, Authority::Project).expect("an administrator may").required_security.is_empty());
    }
}
