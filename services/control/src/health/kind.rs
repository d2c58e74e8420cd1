//! The table of condition kinds. Their names are part of the API and of the metrics, and never change.

use super::Severity;

macro_rules! kinds {
    ($($(#[doc = $doc:literal])+ $name:ident: $severity:ident,)+) => {
        /// The type of a health condition.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            $($(#[doc = $doc])+ $name,)+
        }

        impl Kind {
            /// Every kind.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// Returns the name, such as `NodeDown`.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)+
                }
            }

            /// Returns the severity of conditions of this kind.
            pub fn severity(self) -> Severity {
                match self {
                    $(Self::$name => Severity::$severity,)+
                }
            }

            /// Returns the description for the reference documentation.
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$name => concat!($($doc),+).trim_start(),)+
                }
            }
        }
    };
}

kinds! {
    /// A device is absent, or was detached after I/O errors.
    DeviceMissing: Warning,
    /// Part of an attached device is unusable.
    DeviceDamaged: Warning,
    /// A device is much slower than the others of its class. The replicas in its pool are avoided.
    DeviceSlow: Warning,
    /// A node is starved of CPU time. It is avoided as primary and as replica.
    NodeSlow: Warning,
    /// One or more links of a node are much slower than other links, or lose packets. They are avoided.
    NetworkSlow: Warning,
    /// A node's state directory is full or cannot be written. The node is avoided as primary.
    StateDiskFull: Warning,
    /// Less than 10% of a pool is physically free.
    PoolNearFull: Warning,
    /// Less than 3% of a pool is physically free, and its volumes can still write more than that.
    PoolFull: Critical,
}
