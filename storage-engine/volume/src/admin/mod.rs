//! Changes to the devices and pools of a node that the agent requests. They persist across restarts.

mod device_admin;
mod pool_import;
mod rebuilds;

pub use device_admin::{DeviceAdmin, OnOtherPool};
pub use pool_import::{ImportedPool, PoolImports};
pub use rebuilds::Rebuilds;
