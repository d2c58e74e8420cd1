//! Access to the `VolumeSpec` that a message embeds, which Protobuf makes optional.

use std::sync::LazyLock;

use crate::v1::{CreateVolumeRequest, Volume, VolumeSpec};

static EMPTY: LazyLock<VolumeSpec> = LazyLock::new(VolumeSpec::default);

impl Volume {
    /// Returns the settings, or empty ones if they are unset.
    pub fn spec(&self) -> &VolumeSpec {
        self.spec.as_ref().unwrap_or(&EMPTY)
    }

    /// Returns the settings, after inserting empty ones if they are unset.
    pub fn spec_mut(&mut self) -> &mut VolumeSpec {
        self.spec.get_or_insert_default()
    }
}

impl CreateVolumeRequest {
    /// Returns the settings, or empty ones if they are unset.
    pub fn spec(&self) -> &VolumeSpec {
        self.spec.as_ref().unwrap_or(&EMPTY)
    }

    /// Returns the settings, after inserting empty ones if they are unset.
    pub fn spec_mut(&mut self) -> &mut VolumeSpec {
        self.spec.get_or_insert_default()
    }
}
