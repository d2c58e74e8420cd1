//! Divides the API connections of a node among projects and credentials (CONTROL C77).
//!
//! One machine can have many addresses, so the limit for each address does not keep it from taking all connections.
//! As with NVMe connections, a holder may have all but a reserve, or half of what the others leave if that is more.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::connection_limits::CLIENT_CONNECTIONS_MAX;

/// What the first holder must leave to the others.
const RESERVE: usize = CLIENT_CONNECTIONS_MAX / 16;

/// How long a refusal is reported.
const SHORTAGE_HOLD_DOWN: Duration = Duration::from_mins(1);

/// Whose share a connection uses.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Holder {
    Project(String),
    /// A credential that is not limited to a project.
    Credential(String),
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Project(name) => write!(f, "project {name}"),
            Self::Credential(name) => write!(f, "credential {name}"),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct ClientShares {
    /// The number of connections of each holder that has any.
    open: Mutex<HashMap<Holder, usize>>,
    last_refusal: Mutex<Option<(Instant, Holder)>>,
}

/// Counts a connection against its holder's share until dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    shares: Arc<ClientShares>,
    holder: Holder,
}

impl ClientShares {
    /// Counts a connection, unless `holder` has used up its share.
    pub(crate) fn charge(self: &Arc<Self>, holder: Holder, now: Instant) -> Option<Charge> {
        let mut open = self.open.lock();
        let free = CLIENT_CONNECTIONS_MAX.saturating_sub(open.values().sum());
        let held = open.get(&holder).copied().unwrap_or(0);
        if free <= RESERVE && held >= free {
            *self.last_refusal.lock() = Some((now, holder));
            return None;
        }
        open.insert(holder.clone(), held + 1);
        Some(Charge { shares: Arc::clone(self), holder })
    }

    /// Returns why a connection has recently been refused, if one has.
    pub(crate) fn shortage(&self, now: Instant) -> Option<String> {
        let (refused_at, holder) = self.last_refusal.lock().clone()?;
        (now.duration_since(refused_at) < SHORTAGE_HOLD_DOWN).then(|| {
            format!("{holder} has used up its share of the {CLIENT_CONNECTIONS_MAX} API connections")
        })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut open = self.shares.open.lock();
        if let Some(count) = open.remove(&self.holder)
            && count > 1
        {
            open.insert(self.holder.clone(), count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    fn flood(shares: &Arc<ClientShares>, project: &str, now: Instant) -> Vec<Charge> {
        from_fn(|| shares.charge(Holder::Project(project.to_owned()), now)).collect()
    }

    #[test]
    fn project_cannot_take_the_api_connections_of_another() {
        let shares = Arc::<ClientShares>::default();
        let now = Instant::now();
        assert_eq!(shares.shortage(now), None);
        let open = ["lab", "shop", "web"].map(|project| flood(&shares, project, now));
        assert_eq!(open.each_ref().map(Vec::len), [3840, 128, 64]);
        let shortage = shares.shortage(now).expect("connections were refused");
        assert_eq!(shortage, "project web has used up its share of the 4096 API connections");
        assert_eq!(shares.shortage(now + SHORTAGE_HOLD_DOWN), None);
        drop(open);
        assert!(shares.open.lock().is_empty());
    }
}
