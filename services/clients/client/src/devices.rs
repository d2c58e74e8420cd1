//! Adds, removes and replaces devices.

use std::time::Duration;

use ashlar_proto::credential::Channel;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::{AddDeviceRequest, Device, DeviceHealth, RemoveDeviceRequest};
use tonic::{Code, Status};

use crate::api::is_outcome_unknown;

pub async fn add_device(channel: Channel, request: AddDeviceRequest) -> Result<Device, Status> {
    Ok(DeviceServiceClient::new(channel).add_device(request).await?.into_inner().device.unwrap_or_default())
}

/// Starts removing a device from its pool.
pub async fn remove_device(channel: Channel, uid: &str) -> Result<(), Status> {
    let request = RemoveDeviceRequest { name: format!("devices/{uid}") };
    DeviceServiceClient::new(channel).remove_device(request).await.map(drop)
}

/// The replacement of a device, which may be missing, by another disk of its node.
#[derive(Debug)]
pub struct Replacement<'a> {
    pub old: &'a Device,
    /// Its pool is ignored: the disk joins that of `old`.
    pub new: AddDeviceRequest,
    /// The devices before the replacement. A rollback removes none of them.
    pub devices: &'a [Device],
    /// The limit for each of the calls.
    pub call_timeout: Duration,
}

impl Replacement<'_> {
    /// The addition, the removal and the rollback.
    pub const CALLS_MAX: u32 = 3;

    /// Adds the new disk, starts removing the old device, and returns the new one.
    ///
    /// # Errors
    /// If the removal is refused, the new device is removed again, unless the old one is missing: the refused request
    /// has then begun to rebuild what it can. The message says what becomes of the new device.
    pub async fn start(self, channel: Channel) -> Result<Device, Status> {
        let Self { old, new, devices, call_timeout } = self;
        let request = AddDeviceRequest { pool: old.pool.clone(), ..new };
        let new = within(call_timeout, add_device(channel.clone(), request)).await?;
        if new.uid == old.uid {
            return Err(Status::invalid_argument("the new disk is the device that is to be replaced"));
        }
        let error = match within(call_timeout, remove_device(channel.clone(), &old.uid)).await {
            Ok(()) => return Ok(new),
            // A node gives up a device that is overdue as soon as its pool has another to rebuild on.
            Err(error) if error.code() == Code::NotFound => return Ok(new),
            Err(error) => error,
        };
        // Do not roll back if the response was lost: the removal may have started.
        let keep_new = is_outcome_unknown(&error)
            || old.health() == DeviceHealth::Missing
            || devices.iter().any(|device| device.uid == new.uid);
        let Device { path, pool, uid, .. } = &new;
        let state = if !keep_new && within(call_timeout, remove_device(channel, uid)).await.is_ok() {
            format!(
                "The new device {path} leaves pool {pool} again; keep it attached while `ashlar device list` shows it"
            )
        } else {
            format!("The new device {path} stays in pool {pool}, and may already hold replicas")
        };
        let message = format!("failed to remove the old device {}: {}. {state}", old.uid, error.message());
        Err(Status::with_details(error.code(), message, error.details().to_vec().into()))
    }
}

async fn within<T>(timeout: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let timed_out = |_| Status::deadline_exceeded(format!("no response within {timeout:?}"));
    tokio::time::timeout(timeout, call).await.map_err(timed_out)?
}
