//! Registers and looks up the hosts that run a CSI node plugin.

use ashlar_control::Command;
use ashlar_control::apply::HOST_RENEWAL_MS;
use ashlar_control::state::Registration;
use ashlar_control_server::clock::now_ms;
use ashlar_proto::names::{LABEL_VALUE_BYTES_MAX, check_label};
use ashlar_proto::reason::Reason;
use tonic::Status;

use crate::context::Api;

impl Api {
    /// Registers a host. Plugins call this often, so it commits only if the registration is missing or old.
    pub(crate) async fn renew_host(&self, name: String) -> Result<(), Status> {
        check_label(&name, LABEL_VALUE_BYTES_MAX)
            .map_err(|reason| Reason::InvalidField.status(format!("host: {reason}")))?;
        let key = name.clone();
        let age_ms = self.plane.read_local(move |state| {
            let Registration::CsiNode(renewed_ms) = state.registered_hosts.get(&key)? else { return None };
            Some(now_ms().max(state.now_ms).saturating_sub(*renewed_ms))
        });
        if age_ms.await?.is_some_and(|age_ms| age_ms < HOST_RENEWAL_MS) {
            return Ok(());
        }
        self.workflows().submit(Command::RegisterHost { name }).await
    }

    pub(crate) async fn check_host_is_registered(&self, name: String) -> Result<(), Status> {
        let key = name.clone();
        let is_registered = self
            .plane
            .read(move |state| matches!(state.registered_hosts.get(&key), Some(Registration::CsiNode(_))));
        if is_registered.await? {
            return Ok(());
        }
        Err(Reason::NoSuchResource.status(format!(
            "host {name} is not registered; check that the CSI node plugin runs there and can reach the cluster"
        )))
    }
}
