//! Scenarios of the storage engine without a control plane.

mod lane;
mod mirror;
mod replica_device;

pub(crate) use lane::Lanes;
pub(crate) use mirror::Mirror;
