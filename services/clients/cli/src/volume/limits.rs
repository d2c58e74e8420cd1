//! The I/O limit options of `ashlar volume create|set`.

use ashlar_client::units::{parse_count, parse_size};
use ashlar_proto::v1::IoLimits;
use clap::Args;

#[derive(Debug, Clone, Args)]
pub(super) struct LimitArgs {
    /// Maximum commands per second, such as 10k, reads and writes combined. 0 means unlimited
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    iops_limit: Option<u64>,
    /// Number of unused commands that can accumulate and then exceed the IOPS limit
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    iops_burst: Option<u64>,
    /// Maximum bytes per second, such as 200M, reads and writes combined. At least 256K, or 0 for unlimited
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    bandwidth_limit: Option<u64>,
    /// Number of unused bytes that can accumulate and then exceed the bandwidth limit
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    bandwidth_burst: Option<u64>,
}

impl LimitArgs {
    pub(super) fn limits(&self) -> IoLimits {
        IoLimits {
            iops: self.iops_limit.unwrap_or_default(),
            burst_ios: self.iops_burst.unwrap_or_default(),
            bytes_per_second: self.bandwidth_limit.unwrap_or_default(),
            burst_bytes: self.bandwidth_burst.unwrap_or_default(),
        }
    }

    /// Returns the update mask path of each option that was given.
    pub(super) fn fields(&self) -> [Option<&'static str>; 4] {
        [
            self.iops_limit.map(|_| "io_limits.iops"),
            self.iops_burst.map(|_| "io_limits.burst_ios"),
            self.bandwidth_limit.map(|_| "io_limits.bytes_per_second"),
            self.bandwidth_burst.map(|_| "io_limits.burst_bytes"),
        ]
    }
}
