//! The host registry. It holds the hosts with keys, and lets the CSI controller plugin reject unknown node IDs.

use super::Rejection;
use crate::state::{Registration, State};

/// Age at which a registration is worth a commit to renew it.
pub const HOST_RENEWAL_MS: u64 = 24 * 3600 * 1000;

/// Age at which a CSI node plugin's registration expires. Nothing reports that a host has been removed.
const HOST_EXPIRY_MS: u64 = 7 * HOST_RENEWAL_MS;

/// Maximum number of registrations: several times the size of the largest Kubernetes cluster.
const REGISTERED_HOSTS_MAX: usize = 16_384;

/// Adds or replaces a registration, and removes those of CSI node plugins that have expired.
pub(super) fn insert(state: &mut State, name: &str, registration: Registration) -> Result<(), Rejection> {
    let now_ms = state.now_ms;
    let is_current = |registration: &Registration| match registration {
        Registration::CsiNode(renewed_ms) => now_ms.saturating_sub(*renewed_ms) < HOST_EXPIRY_MS,
        Registration::Keyed(_) => true,
    };
    let others = state.registered_hosts.iter().filter(|(other, entry)| *other != name && is_current(entry));
    if others.count() >= REGISTERED_HOSTS_MAX {
        return Err(Rejection::Invalid(format!(
            "cannot register host {name}: the limit of {REGISTERED_HOSTS_MAX} hosts is reached; the \
             registrations of removed hosts expire after 7 days"
        )));
    }
    state.registered_hosts.retain(|_, entry| is_current(entry));
    state.registered_hosts.insert(name.to_owned(), registration);
    Ok(())
}

pub(super) fn register(state: &mut State, name: &str) -> Result<(), Rejection> {
    if state.host(name).is_some() {
        return Err(Rejection::AlreadyExists(format!("host {name}")));
    }
    insert(state, name, Registration::CsiNode(state.now_ms))
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn registrations_are_limited_and_expire_unless_renewed() {
        let mut state = State::new(Uuid::nil());
        for number in 0..REGISTERED_HOSTS_MAX {
            state.registered_hosts.insert(number.to_string(), Registration::CsiNode(0));
        }
        state.now_ms = HOST_EXPIRY_MS - 1;
        assert!(register(&mut state, "new").is_err());
        register(&mut state, "7").expect("renew at the limit");
        state.now_ms += 1;
        register(&mut state, "new").expect("register after the others have expired");
        assert_eq!(Vec::from_iter(state.registered_hosts.keys()), ["7", "new"]);
    }
}
