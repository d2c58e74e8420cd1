//! Connections to other nodes are kept: to make one takes longer than most of what is asked over it.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tonic::transport::{Channel, Error};

use crate::dial::Dialer;

/// Nodes to which connections are kept. If there are more, those that nobody needs any more must be among them.
const KEPT_MAX: usize = 256;

/// See the module.
#[derive(Debug)]
pub(crate) struct Channels {
    dialer: Dialer,
    kept: Mutex<BTreeMap<String, Channel>>,
}

impl Channels {
    pub(crate) fn new(dialer: Dialer) -> Self {
        Self { dialer, kept: Mutex::default() }
    }

    /// A connection to whoever has this address. It is made when something is asked over it, and again after it broke.
    pub(crate) fn to(&self, address: &str) -> Result<Channel, Error> {
        let mut kept = self.kept.lock();
        if let Some(channel) = kept.get(address) {
            return Ok(channel.clone());
        }
        let channel = self.dialer.lazily(address)?;
        if kept.len() >= KEPT_MAX {
            kept.clear();
        }
        kept.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}
