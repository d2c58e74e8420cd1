//! What this system does about an exclusive attachment that another boot holds (CONTROL C89).
//!
//! The cluster refuses the connections of all but one boot, whatever the hosts do. A host queries the API only to
//! explain a refusal, and so that a copy of a machine does not detach the volume from the original.

use std::time::{Duration, Instant};

use ashlar_proto::v1::{Attachment, BootRole, VolumeHealth};
use tonic::{Code, Status};

use super::reconcile::Standing;
use super::{Attacher, Cluster, Record, with_hint};
use crate::host::Host;
use crate::paths;

/// Why a new boot is not connected yet.
pub(super) const AWAITING_TAKEOVER: &str =
    "waiting until the previous boot of this host has been disconnected from the available volume for 30 s";

/// How long a command waits to become the holder: several times the cluster's delay,
/// which a change of the primary restarts.
const TAKEOVER_TIMEOUT: Duration = Duration::from_mins(2);

/// Delay between its attempts.
const TAKEOVER_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Another system holds an attachment, and this one will not get it by waiting.
#[derive(Debug)]
pub(super) struct Refusal {
    /// This boot has held the attachment before.
    pub(super) is_fenced: bool,
    /// Says who holds it, and how to take it over.
    pub(super) message: String,
}

impl Refusal {
    /// Returns `None` if the caller holds the attachment, or can become its holder.
    pub(super) fn of(attachment: &Attachment) -> Option<Self> {
        let holder = attachment.holder.as_ref()?;
        let role = holder.caller_role();
        let cause = match role {
            BootRole::Unspecified | BootRole::Holder => return None,
            BootRole::Successor if !attachment.connected => return None,
            BootRole::Successor => "has the identity of this system, so one is a copy of the other",
            BootRole::Fenced => "has taken it over while this system was disconnected",
            BootRole::OtherMachine => "has another machine ID or firmware UUID than this system",
        };
        let volume = attachment.volume.as_ref().map_or("VOLUME", |volume| &volume.display_name);
        let host = &holder.host_name;
        let address = &holder.address;
        let state = if attachment.connected { "connected" } else { "not connected" };
        let message = format!(
            "the volume is held by host {host} at {address} ({state}), which {cause}. To leave it there, run `ashlar \
             volume detach {volume}` here. To take it over and fail the holder's I/O, run `ashlar volume revoke \
             {volume} {host}` on a node, and attach it here again"
        );
        Some(Self { is_fenced: role == BootRole::Fenced, message })
    }

    pub(super) fn into_status(self) -> Status {
        Status::failed_precondition(self.message)
    }
}

/// Returns whether the caller is a new boot of the machine that holds an attachment.
pub(super) fn is_successor(attachment: &Attachment) -> bool {
    attachment.holder.as_ref().is_some_and(|holder| holder.caller_role() == BootRole::Successor)
}

/// Returns why the caller cannot become the holder of an attachment yet, if that is only a matter of time.
fn reason_to_wait(attachment: &Attachment) -> Option<&'static str> {
    let is_unavailable =
        attachment.volume.as_ref().is_some_and(|volume| volume.health() == VolumeHealth::Unavailable);
    if is_unavailable && !attachment.shared && attachment.holder.is_none() {
        return Some("waiting until the volume is available");
    }
    is_successor(attachment).then_some(AWAITING_TAKEOVER)
}

impl<H: Host, C: Cluster> Attacher<H, C> {
    /// Fails if this host has a record of `volume` whose attachment another system holds.
    pub(super) async fn check_not_refused(&self, volume: &str) -> Result<(), Status> {
        let Some(record) = self.store.find(volume, self.project.as_deref())? else { return Ok(()) };
        match self.standing(&record.api, &record).await {
            Standing::Refused(refusal) => Err(refusal.into_status()),
            Standing::Current(_) | Standing::Ended | Standing::Unknown(_) => Ok(()),
        }
    }

    /// Lets a new boot detach only what it has taken over. It may be an exact copy of a holder that is about to
    /// reconnect.
    pub(super) async fn take_over_to_detach(&self, record: &Record) -> Result<(), Status> {
        let Standing::Current(response) = self.standing(&record.api, record).await else { return Ok(()) };
        if !response.attachment.as_ref().is_some_and(is_successor) {
            return Ok(());
        }
        match self.take_over(record).await {
            Err(status) if status.code() == Code::Unavailable => {
                Err(with_hint(&status, "try again, or add --force"))
            }
            // After a refusal, the detach affects only this system.
            _ => Ok(()),
        }
    }

    /// Waits while the cluster cannot make this boot the holder yet. It does that only while the boot tries to connect.
    pub(super) async fn take_over(&self, record: &Record) -> Result<(), Status> {
        let start = Instant::now();
        loop {
            let attachment = match self.standing(&record.api, record).await {
                Standing::Current(response) => response.attachment.unwrap_or_default(),
                Standing::Refused(refusal) => return Err(refusal.into_status()),
                Standing::Ended | Standing::Unknown(_) => return Ok(()),
            };
            let Some(wait) = reason_to_wait(&attachment) else { return Ok(()) };
            if start.elapsed() > TAKEOVER_TIMEOUT {
                return Err(Status::unavailable(format!("timed out {wait}")));
            }
            let controllers = paths::of_attachment(&self.host, record.volume, &record.nqn)?;
            let missing = paths::missing(&controllers, &record.addresses);
            paths::hide_controllers(&self.host)?;
            paths::connect(&self.host, &record.connect_params(&self.host), missing).await;
            tokio::time::sleep(TAKEOVER_RETRY_DELAY).await;
        }
    }
}
