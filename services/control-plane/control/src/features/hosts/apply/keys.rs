//! The lifecycle of host keys, and the copies of their versions in volumes (CONTROL C24).

use std::collections::BTreeMap;

use ashlar_nvme::redact_host_nqn;

use super::grants::update_key_versions;
use super::registry;
use crate::credentials::Secret;
use crate::hosts::queries::{admission, registrations};
use crate::hosts::{Host, HostChange, KeySet, KeyType, KeyVersion, Keys, Registration};
use crate::ids::VolumeId;
use crate::projects::{DEFAULT_PROJECT, QualifiedName};
use crate::state::{EventKind, HostKeyChange, Rejection, State};

/// Number of revoked keys that are remembered (about 400 kB). The project with the most loses its oldest.
const REVOKED_KEYS_MAX: usize = 4096;

/// Applies a change to the host with the qualified name `name`.
pub(super) fn change(state: &mut State, name: &str, change: &HostChange) -> Result<(), Rejection> {
    let name = QualifiedName::parse(name);
    let is_csi_node = registrations::csi_node_renewed_ms(state, name).is_some();
    if is_csi_node && *change == HostChange::Delete {
        state.registered_hosts.remove(&name.to_string());
        return Ok(());
    }
    let event = event_for(change, admission::find_host(state, name.name).map(|host| &host.keys));
    apply_change(state, name, change)?;
    if let Some(change) = event {
        let host = QualifiedName::new(name.project, &redact_host_nqn(name.name)).to_string();
        state.record_event(EventKind::Host { host, change });
    }
    Ok(())
}

/// Returns the event for an accepted change to `keys`. Retries have none.
fn event_for(change: &HostChange, keys: Option<&Keys>) -> Option<HostKeyChange> {
    match (change, keys) {
        (HostChange::Create(_), _) => Some(HostKeyChange::Created),
        (HostChange::Rotate(_), Some(Keys::Active(_))) => Some(HostKeyChange::RotationStarted),
        (HostChange::Rotate(_), _) => Some(HostKeyChange::Replaced),
        (HostChange::FinishRotation, Some(Keys::Rotating { .. })) => Some(HostKeyChange::RotationFinished),
        (HostChange::FinishRotation, _) | (HostChange::Revoke, Some(Keys::Revoked)) => None,
        (HostChange::Revoke, _) => Some(HostKeyChange::Revoked),
        (HostChange::Delete, _) => Some(HostKeyChange::Deleted),
    }
}

fn apply_change(
    state: &mut State,
    qualified: QualifiedName<'_>,
    change: &HostChange,
) -> Result<(), Rejection> {
    let QualifiedName { project, name: nqn } = qualified;
    // Rejections are stored and audited, and the NQN of a host without keys is enough to gain access.
    let name = format!("host {}", redact_host_nqn(nqn));
    let existing = admission::find_host(state, nqn).filter(|host| host.project == project).cloned();
    let existing = existing.ok_or_else(|| Rejection::NotFound(name.clone()));
    match change {
        HostChange::Create(_) if existing.is_ok() => Err(Rejection::AlreadyExists(name)),
        HostChange::Create(keys) => create(state, qualified, keys, false),
        HostChange::Rotate(new) => {
            let host = existing?;
            check_not_revoked(state, new)?;
            let keys = rotated(&name, host.clone(), new)?;
            replace_keys(state, nqn, &host, keys);
            Ok(())
        }
        HostChange::FinishRotation => {
            let host = existing?;
            if let Keys::Rotating { current, .. } = &host.keys {
                replace_keys(state, nqn, &host, Keys::Active(current.clone()));
            }
            Ok(())
        }
        HostChange::Revoke => {
            let host = existing?;
            record_revoked(state, &host);
            replace_keys(state, nqn, &host, Keys::Revoked);
            Ok(())
        }
        HostChange::Delete => {
            existing?;
            if let Some(volume) = admission::volume_listing(state, nqn) {
                // The caller may be limited to the host's project.
                let volume = if volume.project() == project {
                    format!("volume {}", volume.name)
                } else {
                    "a volume of another project".to_owned()
                };
                return Err(Rejection::InUse(format!(
                    "{name} could then connect to {volume} without a key; run `ashlar volume revoke` first"
                )));
            }
            state.registered_hosts.remove(&nqn.to_owned());
            Ok(())
        }
    }
}

fn check(keys: &KeySet) -> Result<(), Rejection> {
    let problem = match (keys.get(&KeyType::Host), keys.get(&KeyType::Controller)) {
        _ if keys.is_empty() => "a host needs at least one key",
        (None, Some(_)) => "a controller key requires a host key",
        // Equal secrets would allow a reflection attack.
        (Some(host), Some(controller)) if host == controller => "the host and controller keys must differ",
        _ => return Ok(()),
    };
    Err(Rejection::Invalid(problem.to_owned()))
}

/// Identifies the secret in `PREFIX:HH:BASE64:`. The other fields are ignored, because anyone can change them.
fn fingerprint(Secret(text): &Secret) -> String {
    blake3::hash(text.split(':').nth(2).unwrap_or(text).as_bytes()).to_hex().to_string()
}

fn record_revoked(state: &mut State, host: &Host) {
    for secret in host.keys.valid().flat_map(KeySet::values) {
        let key = QualifiedName::new(&host.project, &fingerprint(secret)).to_string();
        state.revoked_host_keys.insert(key, state.now_ms);
    }
    while state.revoked_host_keys.len() > REVOKED_KEYS_MAX {
        let mut by_project = BTreeMap::<&str, Vec<(u64, &String)>>::new();
        for (key, revoked_ms) in &state.revoked_host_keys {
            by_project.entry(QualifiedName::parse(key).project).or_default().push((*revoked_ms, key));
        }
        let oldest = by_project.into_values().max_by_key(Vec::len).and_then(|keys| keys.into_iter().min());
        let Some(oldest) = oldest.map(|(_, key)| key.clone()) else { break };
        state.revoked_host_keys.remove(&oldest);
    }
}

fn check_not_revoked(state: &State, keys: &KeySet) -> Result<(), Rejection> {
    let revoked = keys.iter().find(|(_, secret)| is_revoked(state, &fingerprint(secret)));
    let name = match revoked {
        None => return Ok(()),
        Some((KeyType::Host, _)) => "host",
        Some((KeyType::Controller, _)) => "controller",
        Some((KeyType::Tls, _)) => "TLS",
    };
    Err(Rejection::Invalid(format!(
        "the {name} key was revoked and cannot be imported again; import another key, or use `--generate`"
    )))
}

fn is_revoked(state: &State, hash: &str) -> bool {
    state.revoked_host_keys.keys().any(|key| key.ends_with(hash))
}

/// Returns the rejection of an NQN that belongs to `holder`, which is not the project of the request.
pub(crate) fn foreign_host(nqn: &str, holder: &str) -> Rejection {
    Rejection::ForeignHost { nqn: redact_host_nqn(nqn), project: holder.to_owned() }
}

/// Registers a host that its project does not have yet.
pub(super) fn create(
    state: &mut State,
    name: QualifiedName<'_>,
    keys: &KeySet,
    is_ephemeral: bool,
) -> Result<(), Rejection> {
    let QualifiedName { project, name: nqn } = name;
    check(keys)?;
    check_not_revoked(state, keys)?;
    // The keys would apply to the other project's volumes, and lock its host out.
    let owner =
        admission::find_host(state, nqn).map(|host| host.project.as_str()).filter(|owner| *owner != project);
    if let Some(holder) = owner.or_else(|| admission::other_project_listing(state, nqn, project)) {
        return Err(foreign_host(nqn, holder));
    }
    let version = KeyVersion { changed_ms: state.now_ms, is_ephemeral, uses_tls: false };
    registry::add_host(state, nqn, host_with(project, version, Keys::Active(keys.clone())))?;
    update_volumes_of(state, nqn);
    Ok(())
}

/// Gives an ephemeral host whose keys were lost these keys.
pub(super) fn replace_lost(
    state: &mut State,
    name: QualifiedName<'_>,
    keys: &KeySet,
) -> Result<(), Rejection> {
    let own = admission::find_host(state, name.name).filter(|host| host.project == name.project);
    let lost = own.filter(|host| host.version.is_ephemeral && host.keys == Keys::Lost);
    let Some(host) = lost.cloned() else { return Ok(()) };
    check(keys)?;
    check_not_revoked(state, keys)?;
    replace_keys(state, name.name, &host, Keys::Active(keys.clone()));
    Ok(())
}

/// Returns a host whose `uses_tls` matches its keys. Without valid keys, it keeps the value in `version`.
fn host_with(project: &str, version: KeyVersion, keys: Keys) -> Host {
    let uses_tls = keys.current().map_or(version.uses_tls, |keys| keys.contains_key(&KeyType::Tls));
    Host { version: KeyVersion { uses_tls, ..version }, keys, project: project.to_owned() }
}

fn rotated(name: &str, host: Host, new: &KeySet) -> Result<Keys, Rejection> {
    match host.keys {
        _ if host.version.is_ephemeral => Err(Rejection::InUse(format!(
            "{name} belongs to one attachment; detach and attach the volume to replace its keys"
        ))),
        Keys::Rotating { .. } => Err(Rejection::InUse(format!(
            "the keys of {name} are already being rotated; run `ashlar host rotate NQN --finish` first"
        ))),
        Keys::Active(previous) => {
            let current: KeySet = previous.clone().into_iter().chain(new.clone()).collect();
            check(&current).map(|()| Keys::Rotating { current, previous })
        }
        Keys::Revoked | Keys::Lost if host.version.uses_tls && !new.contains_key(&KeyType::Tls) => {
            Err(Rejection::Invalid(format!(
                "{name} had a TLS key, and could connect unencrypted without one; add `--tls-key-file` or \
                 `--generate tls`"
            )))
        }
        Keys::Revoked | Keys::Lost => check(new).map(|()| Keys::Active(new.clone())),
    }
}

fn replace_keys(state: &mut State, nqn: &str, old: &Host, keys: Keys) {
    let changed_ms = state.now_ms.max(old.version.changed_ms.saturating_add(1));
    store(state, nqn, host_with(&old.project, KeyVersion { changed_ms, ..old.version }, keys));
}

fn store(state: &mut State, nqn: &str, host: Host) {
    state.registered_hosts.insert(nqn.to_owned(), Registration::Keyed(host));
    update_volumes_of(state, nqn);
}

fn update_volumes_of(state: &mut State, nqn: &str) {
    let listing = state.volumes.iter().filter(|(_, volume)| volume.grants.lists(nqn));
    for id in Vec::from_iter(listing.map(|(id, _)| *id)) {
        update_key_versions(state, id);
    }
}

/// Marks keys as lost if a newly adopted volume shows that they have changed since this state was current.
pub(crate) fn adopt_keys(state: &mut State, id: VolumeId) {
    let Some(volume) = state.volumes.get(&id) else { return };
    let project = volume.project().to_owned();
    let grants = volume.grants.clone();
    for (nqn, version) in grants.keyed_hosts() {
        share_if_foreign(state, nqn, &project);
        let known = admission::find_host(state, nqn);
        if known.is_none_or(|host| host.version.changed_ms < version.changed_ms) {
            let project = known.map_or(&project, |host| &host.project).clone();
            store(state, nqn, Host { version, keys: Keys::Lost, project });
        }
    }
    update_key_versions(state, id);
}

/// Moves a host to the default project, without its keys, if a recovered volume shows that it is not its owner's alone.
/// The records of volumes do not say who owned a host, so the first that is recovered has been assumed to.
pub(crate) fn share_if_foreign(state: &mut State, nqn: &str, project: &str) {
    let Some(host) = admission::find_host(state, nqn) else { return };
    if host.project != project && host.project != DEFAULT_PROJECT {
        let shared = Host { version: host.version, keys: Keys::Lost, project: DEFAULT_PROJECT.to_owned() };
        store(state, nqn, shared);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, id};
    use crate::hosts::apply::{grants, registry};
    use crate::hosts::queries::admission;
    use crate::hosts::{ANY_HOST, Admission, GrantHost, Mechanism};
    use crate::recovery::Backup;

    const NQN: &str = "nqn.2014-08.org.example:host";

    fn volume() -> VolumeId {
        VolumeId(id(1))
    }

    fn keys(text: &str) -> KeySet {
        [(KeyType::Host, Secret(text.to_owned()))].into()
    }

    /// Returns a cluster whose volume lists only [`NQN`], which has the key `first-secret`.
    fn keyed_cluster() -> State {
        let mut state = cluster(1);
        grants::set_hosts(&mut state, volume(), &[NQN.to_owned()].into()).expect("set hosts");
        change(&mut state, NQN, &HostChange::Create(keys("first-secret"))).expect("create host");
        state
    }

    fn admission(state: &State, applied: Option<&Admission>) -> Admission {
        admission::admission(state, &state.volumes[&volume()], applied)
    }

    /// Returns the host's valid secrets, or `None` if it is not on the allow list.
    fn accepted(admission: &Admission) -> Option<String> {
        let sets = admission.keys.get(NQN).into_iter().flat_map(|host| host.keys.valid());
        let secrets = Vec::from_iter(sets.map(|set| set[&KeyType::Host].0.as_str()));
        admission.hosts.contains(NQN).then(|| secrets.join(" "))
    }

    #[test]
    fn every_key_change_reaches_the_volume() {
        let mut state = keyed_cluster();
        for (step, expected) in [
            (HostChange::Rotate(keys("second")), Some("second first-secret")),
            (HostChange::FinishRotation, Some("second")),
            (HostChange::Revoke, None),
            (HostChange::Rotate(keys("third")), Some("third")),
        ] {
            let before = state.clone();
            let applied = admission(&state, None);
            change(&mut state, NQN, &step).expect("change host");
            assert_eq!(state.changed_volumes(&before), [volume()].into());
            assert_eq!(accepted(&admission(&state, Some(&applied))).as_deref(), expected);
        }
    }

    #[test]
    fn each_key_change_records_one_event() {
        const UUID_NQN: &str = "nqn.2014-08.org.nvmexpress:uuid:01234567-89ab-cdef-0123-456789abcdef";
        let mut state = State::new(id(1));
        for step in [
            HostChange::Create(keys("first")),
            HostChange::Rotate(keys("second")),
            HostChange::FinishRotation,
            HostChange::FinishRotation,
            HostChange::Revoke,
            HostChange::Revoke,
            HostChange::Rotate(keys("third")),
            HostChange::Delete,
        ] {
            change(&mut state, UUID_NQN, &step).expect("change host");
        }
        assert!(change(&mut state, UUID_NQN, &HostChange::Delete).is_err());
        let redacted = redact_host_nqn(UUID_NQN);
        let texts = state.events.values().map(|event| event.kind.to_string().replace(&redacted, "H"));
        let expected = [
            "host H was created",
            "key rotation of host H started",
            "key rotation of host H finished",
            "keys of host H were revoked",
            "keys of host H were replaced",
            "host H was deleted",
        ];
        assert_eq!(Vec::from_iter(texts), expected);
    }

    #[test]
    fn changes_that_would_drop_a_key_are_rejected() {
        let mut state = keyed_cluster();
        change(&mut state, NQN, &HostChange::Rotate(keys("second"))).expect("rotate keys");
        let before = state.clone();
        for step in [HostChange::Create(keys("other")), HostChange::Rotate(keys("other")), HostChange::Delete]
        {
            assert!(change(&mut state, NQN, &step).is_err(), "{step:?}");
        }
        assert!(registry::register(&mut state, NQN).is_err());
        assert_eq!(state, before);
        let record = state.volumes.get_mut(&volume()).expect("volume exists");
        record.spec.required_security.insert(Mechanism::Authentication);
        assert!(grants::set_hosts(&mut state, volume(), &[ANY_HOST.to_owned()].into()).is_err());
    }

    #[test]
    fn replacement_of_revoked_or_lost_keys_must_keep_tls() {
        let tls = |text: &str| KeySet::from([(KeyType::Tls, Secret(text.to_owned()))]);
        let mut revoked = keyed_cluster();
        change(&mut revoked, NQN, &HostChange::Rotate(tls("old"))).expect("add TLS key");
        let mut lost = revoked.clone();
        admission::omit_host_keys(&mut lost);
        change(&mut revoked, NQN, &HostChange::Revoke).expect("revoke keys");
        for mut state in [revoked, lost] {
            assert!(change(&mut state, NQN, &HostChange::Rotate(keys("second"))).is_err());
            change(&mut state, NQN, &HostChange::Rotate(tls("new"))).expect("replace keys");
        }
    }

    #[test]
    fn controller_key_is_replaced_without_the_host_key() {
        let controller = |text: &str| KeySet::from([(KeyType::Controller, Secret(text.to_owned()))]);
        let mut state = keyed_cluster();
        for step in [HostChange::Rotate(controller("old")), HostChange::FinishRotation] {
            change(&mut state, NQN, &step).expect("add controller key");
        }
        let rotate = HostChange::Rotate(controller("new"));
        for step in [rotate, HostChange::FinishRotation] {
            change(&mut state, NQN, &step).expect("replace controller key");
        }
        let expected = keys("first-secret").into_iter().chain(controller("new")).collect();
        assert_eq!(admission(&state, None).keys[NQN].keys, Keys::Active(expected));
    }

    #[test]
    fn revoked_keys_cannot_be_imported_again() {
        let mut state = keyed_cluster();
        change(&mut state, NQN, &HostChange::Rotate(keys("DHHC-1:01:second:"))).expect("rotate keys");
        change(&mut state, NQN, &HostChange::Revoke).expect("revoke keys");
        let bytes = Backup { incarnation: 1, state }.encode().expect("encode backup");
        let mut state = Backup::decode(&bytes).expect("decode backup").state;
        let mut deleted = state.clone();
        grants::revoke(&mut deleted, volume(), NQN).expect("revoke host");
        change(&mut deleted, NQN, &HostChange::Delete).expect("delete host");
        for text in ["first-secret", "DHHC-1:01:second:", "DHHC-1:00:second:"] {
            let rotated = change(&mut state, NQN, &HostChange::Rotate(keys(text)));
            for result in [rotated, change(&mut deleted, NQN, &HostChange::Create(keys(text)))] {
                assert!(result.expect_err(text).to_string().contains("host key was revoked"), "{text}");
            }
        }
        change(&mut state, NQN, &HostChange::Rotate(keys("DHHC-1:01:third:"))).expect("import a new key");
    }

    #[test]
    fn ephemeral_host_exists_only_while_it_is_attached() {
        const POD: &str = "nqn.2014-08.org.example:pod";
        let mut state = keyed_cluster();
        let attach = |is_exclusive, secret| GrantHost {
            is_exclusive,
            keys: keys(secret),
            ..GrantHost::new(volume(), POD)
        };
        assert!(grants::grant(&mut state, &attach(true, "rejected")).is_err());
        for secret in ["kept", "retry"] {
            grants::grant(&mut state, &attach(false, secret)).expect("attach host");
        }
        assert_eq!(admission(&state, None).keys[POD].keys, Keys::Active(keys("kept")));
        let attached = state.volumes[&volume()].clone();
        for nqn in [POD, NQN] {
            grants::revoke(&mut state, volume(), nqn).expect("revoke host");
        }
        assert_eq!(Vec::from_iter(admission::all_hosts(&state).map(|(nqn, _)| nqn)), [NQN]);
        assert!(
            !admission::admission(&state, &attached, None).hosts.contains(POD),
            "an older volume must fail closed"
        );
    }

    #[test]
    fn restore_fails_closed_but_keeps_running_exports() {
        let live = keyed_cluster();
        let bytes = Backup { incarnation: 1, state: live.clone() }.encode().expect("encode backup");
        assert!(!String::from_utf8_lossy(&bytes).contains("first-secret"));
        assert!(!format!("{live:?}").contains("first-secret"));
        let mut rotated = live.clone();
        change(&mut rotated, NQN, &HostChange::Rotate(keys("second"))).expect("rotate keys");
        // A backup, a backup that predates the host, and a member that missed the rotation.
        let restored = Backup::decode(&bytes).expect("decode backup").state;
        for (mut state, newest) in [(restored, &live), (cluster(1), &live), (live.clone(), &rotated)] {
            state.volumes.insert(volume(), newest.volumes[&volume()].clone());
            adopt_keys(&mut state, volume());
            assert_eq!(admission::find_host(&state, NQN).map(|host| &host.keys), Some(&Keys::Lost));
            assert_eq!(accepted(&admission(&state, None)), None);
            let applied = admission(newest, None);
            assert_eq!(admission(&state, Some(&applied)), applied);
            change(&mut state, NQN, &HostChange::Rotate(keys("imported"))).expect("import keys");
            assert_eq!(accepted(&admission(&state, Some(&applied))).as_deref(), Some("imported"));
        }
    }
}
