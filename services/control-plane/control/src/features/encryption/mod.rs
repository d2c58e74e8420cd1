//! Master keys, and the keys that they wrap (`docs/design/encryption.md`).

mod apply;
mod command;
mod health;
mod queries;
mod state;

pub(crate) use apply::{
    adopt_default, adopt_rotation, apply, check_receiver, check_target, of_new_volume, set_default,
};
pub use command::EncryptionCommand;
pub(crate) use health::{check_health, locked_condition};
pub use queries::master_keys_in_use;
pub use state::{EncryptionSettings, KeyUsage, VolumeEncryption};
