//! The host registry. It holds the hosts with keys, and lets the CSI controller plugin reject unknown node IDs.

use crate::hosts::queries::admission;
use crate::hosts::queries::registrations::{self, REGISTRATION_EXPIRY_MS};
use crate::hosts::{Host, Registration};
use crate::projects::{self, QualifiedName, SharedTable};
use crate::state::{Rejection, State};

/// Removes the registrations of CSI node plugins that have expired.
fn expire(state: &mut State) {
    let now_ms = state.now_ms;
    state.registered_hosts.retain(|_, registration| match registration {
        Registration::CsiNode(renewed_ms) => now_ms.saturating_sub(*renewed_ms) < REGISTRATION_EXPIRY_MS,
        Registration::Keyed(_) => true,
    });
}

/// Adds a host with keys.
pub(crate) fn add_host(state: &mut State, nqn: &str, host: Host) -> Result<(), Rejection> {
    projects::check_room(state, SharedTable::Hosts, &host.project)?;
    projects::require(state, &host.project)?;
    state.registered_hosts.insert(nqn.to_owned(), Registration::Keyed(host));
    Ok(())
}

/// Adds or renews the registration of a CSI node plugin. A project whose share is full needs none (CONTROL C67).
pub(super) fn register(state: &mut State, name: &str) -> Result<(), Rejection> {
    if admission::find_host(state, name).is_some() {
        return Err(Rejection::AlreadyExists(format!("host {name}")));
    }
    let node = QualifiedName::parse(name);
    projects::require(state, node.project)?;
    expire(state);
    if registrations::csi_node_renewed_ms(state, node).is_some()
        || !registrations::knows_csi_node(state, node)
    {
        state.registered_hosts.insert(node.to_string(), Registration::CsiNode(state.now_ms));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::credentials::Secret;
    use crate::hosts::apply::keys;
    use crate::hosts::queries::registrations;
    use crate::hosts::{HostChange, KeySet, KeyType};
    use crate::projects::KUBERNETES_PROJECT;

    fn worker(name: &str) -> QualifiedName<'_> {
        QualifiedName::new(KUBERNETES_PROJECT, name)
    }

    fn flooded() -> State {
        let mut state = State::new(Uuid::nil());
        register(&mut state, "kubernetes/good").expect("register");
        for number in 2..SharedTable::CsiNodes.rows_max() / 2 {
            state.registered_hosts.insert(format!("kubernetes/x{number}"), Registration::CsiNode(0));
        }
        assert!(!registrations::knows_csi_node(&state, worker("new")));
        register(&mut state, "kubernetes/x1").expect("fill the share");
        state
    }

    #[test]
    fn flood_of_registrations_blocks_nothing() {
        let mut state = flooded();
        let rows = state.registered_hosts.len();
        assert!(!registrations::needs_registration(&state, worker("new"), 0));
        register(&mut state, "kubernetes/new").expect("register beyond the share");
        assert_eq!(state.registered_hosts.len(), rows);
        assert!(
            registrations::knows_csi_node(&state, worker("new"))
                && registrations::knows_csi_node(&state, worker("good"))
        );
        assert!(
            !registrations::knows_csi_node(&state, QualifiedName::parse("good")),
            "other projects keep their check"
        );
        register(&mut state, "good").expect("register in another project");
        assert_eq!(state.registered_hosts.len(), rows + 1);
        let keys = KeySet::from([(KeyType::Host, Secret("secret".to_owned()))]);
        keys::create(&mut state, worker("nqn.2014-08.org.example:a"), &keys, true).expect("create host");
    }

    #[test]
    fn registrations_end_when_they_expire_or_are_deleted() {
        let mut state = flooded();
        keys::change(&mut state, "kubernetes/x1", &HostChange::Delete).expect("delete registration");
        assert!(!registrations::knows_csi_node(&state, worker("x1")));
        state = flooded();
        state.now_ms = REGISTRATION_EXPIRY_MS - 1;
        assert!(
            registrations::needs_registration(&state, worker("good"), 0)
                && !registrations::needs_registration(&state, worker("new"), 0)
        );
        register(&mut state, "kubernetes/good").expect("renew at the limit");
        state.now_ms += 1;
        assert!(registrations::needs_registration(&state, worker("new"), 0));
        register(&mut state, "kubernetes/new").expect("register after the others have expired");
        assert_eq!(Vec::from_iter(state.registered_hosts.keys()), ["kubernetes/good", "kubernetes/new"]);
    }
}
