//! Caches gRPC channels to other nodes, because connecting takes longer than most calls.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tonic::transport::{Channel, Error};

use crate::dialer::Dialer;

/// Maximum number of cached channels. The cache is cleared at the limit, which evicts stale addresses.
const CHANNELS_MAX: usize = 256;

/// gRPC channels by peer address.
#[derive(Debug)]
pub(crate) struct ChannelCache {
    dialer: Dialer,
    channels: Mutex<BTreeMap<String, Channel>>,
}

impl ChannelCache {
    pub(crate) fn new(dialer: Dialer) -> Self {
        Self { dialer, channels: Mutex::default() }
    }

    /// Forgets all channels. An open one stays authenticated with the key that it was opened with.
    pub(crate) fn clear(&self) {
        self.channels.lock().clear();
    }

    /// Returns the channel for `address`. It connects on first use and reconnects after a failure.
    pub(crate) fn get(&self, address: &str) -> Result<Channel, Error> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = self.dialer.connect_lazy(address)?;
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}
