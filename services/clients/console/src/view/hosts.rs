//! What a host runs to use a volume.

use ashlar_client::naming::argument;
use ashlar_proto::v1::Volume;

pub(crate) fn attach_command(volume: &Volume) -> String {
    // A write-protected volume cannot be formatted.
    let option = if volume.read_only { "--read-only" } else { "--mkfs" };
    format!("ashlar volume attach {} --mount /data {option}", argument(volume))
}
