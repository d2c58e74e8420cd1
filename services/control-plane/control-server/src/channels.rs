//! Caches gRPC channels to other nodes, because connecting takes longer than most calls.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tonic::transport::{Channel, Error};

use crate::dialer::Dialer;
use crate::runtimes::{FailoverRuntime, WorkClass};

/// Maximum number of cached channels. The cache is cleared at the limit, which evicts stale addresses.
const CHANNELS_MAX: usize = 512;

/// gRPC channels by class and peer address. A connection is driven by the runtime that has created its channel.
#[derive(Debug)]
pub(crate) struct ChannelCache {
    dialer: Dialer,
    runtime: FailoverRuntime,
    channels: Mutex<BTreeMap<(WorkClass, String), Channel>>,
}

impl ChannelCache {
    pub(crate) fn new(dialer: Dialer, runtime: FailoverRuntime) -> Self {
        Self { dialer, runtime, channels: Mutex::default() }
    }

    /// Forgets all channels. An open one stays authenticated with the key that it was opened with.
    pub(crate) fn clear(&self) {
        self.channels.lock().clear();
    }

    /// Returns the caller's channel for `address`. It connects on first use and reconnects after a failure.
    pub(crate) fn get(&self, address: &str) -> Result<Channel, Error> {
        let key = (self.runtime.caller_class(), address.to_owned());
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        let channel = self.dialer.connect_lazy(address)?;
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        channels.insert(key, channel.clone());
        Ok(channel)
    }
}
