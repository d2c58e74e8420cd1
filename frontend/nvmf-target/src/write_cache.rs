//! The Volatile Write Cache feature (NVMe Base 2.0 §5.27.1.4).

/// Whether a controller's volatile write cache is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteCache {
    /// Writes may be acknowledged before they are durable, if the backend has a cache.
    Enabled,
    /// Every write is durable before it is acknowledged (NVME N16).
    Disabled,
}
