//! Conditions of the cluster CA (CONTROL C26).

use super::plan::describe;
use super::{CaGeneration, PkiView, queries};
use crate::health::{Condition, Kind, Object};

/// The age at which a rotation is reported. It normally takes about a second.
const STALLED_AFTER_MS: u64 = 60_000;

pub(crate) fn check_health(view: PkiView<'_>, now_ms: u64, found: &mut Vec<Condition>) {
    let holders = view.key_holders(CaGeneration::FIRST);
    if !holders.is_empty() && holders.iter().all(|holder| view.is_down(*holder)) {
        found.push(Kind::CaKeyUnavailable.on(
            Object::Cluster,
            format!("all holders of the CA key are down: {}", describe(view.state, &holders)),
            "start one of them; if they are lost, run `ashlar cluster remove` for each, then `ashlar credential \
             refresh` for all clients",
        ));
    }
    let started_ms = queries::current_ca(view.state).map(|(_, ca)| ca.created_ms);
    if view.is_reissuing()
        && started_ms.is_some_and(|started_ms| now_ms.saturating_sub(started_ms) >= STALLED_AFTER_MS)
    {
        let (cause, remedy) = view.blocker().map_or_else(
            || ("the leader has not taken the next step".to_owned(), "see the leader's log"),
            |blocker| (blocker.cause(view.state), blocker.remedy()),
        );
        let cause = format!("the previous CA is still trusted; {cause}");
        found.push(Kind::CaRotationStalled.on(Object::Cluster, cause, remedy));
    }
}
