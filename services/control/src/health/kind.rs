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
    /// Less than 10% of a pool is physically free.
    PoolNearFull: Warning,
    /// Less than 3% of a pool is physically free, and its volumes can still write more than that.
    PoolFull: Critical,
}
