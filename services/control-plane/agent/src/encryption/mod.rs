//! The keys of encrypted volumes.
//!
//! | module | contents |
//! |---|---|
//! | `keyring` | `MasterKeys`: this node's master keys and their rotation |
//! | `unlock` | `Unlocker`: gives the data cores the key of an open volume |

pub(crate) mod keyring;
pub(crate) mod unlock;
