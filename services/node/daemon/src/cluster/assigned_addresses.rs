//! Stores the addresses that `ashlar cluster init`, `join` or `listen` has assigned to the node.
//!
//! The file has one IP address per line. It is outside the control directory, so it outlasts a change of cluster.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::Path;

use ashlar_proto::CLUSTER_ADDRESSES_MAX;

use crate::state_directory::DirectoryError;

const FILE: &str = "addresses";

/// Temporary file for atomic replacement.
const NEW_FILE: &str = "addresses.new";

/// Returns the addresses in order of preference, or nothing if none were assigned.
pub(crate) fn load(state_directory: &Path) -> Result<Vec<IpAddr>, DirectoryError> {
    let path = state_directory.join(FILE);
    let addresses = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        text => text.and_then(|text| parse(&text)),
    };
    addresses.map_err(|source| DirectoryError::System { operation: "read", path, source })
}

fn parse(text: &str) -> io::Result<Vec<IpAddr>> {
    let is_valid = |ip: &IpAddr| !ip.is_unspecified() && !ip.is_loopback();
    let addresses: Option<Vec<_>> = text.lines().map(|line| line.parse().ok().filter(is_valid)).collect();
    addresses.filter(|addresses| addresses.len() <= CLUSTER_ADDRESSES_MAX).ok_or_else(|| {
        io::Error::other(
            "invalid list of addresses; delete the file, start ashlard and run `ashlar cluster listen`",
        )
    })
}

/// Replaces the addresses atomically and durably.
pub(super) fn save(state_directory: &Path, addresses: &[IpAddr]) -> Result<(), DirectoryError> {
    let path = state_directory.join(FILE);
    let write = || -> io::Result<()> {
        let new = state_directory.join(NEW_FILE);
        let mut file = File::create(&new)?;
        for address in addresses {
            writeln!(file, "{address}")?;
        }
        file.sync_all()?;
        fs::rename(&new, &path)?;
        File::open(state_directory)?.sync_all()
    };
    write().map_err(|source| DirectoryError::System { operation: "write", path, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_back_in_order_and_a_wildcard_is_refused() {
        let directory = tempfile::tempdir().expect("create directory");
        assert!(load(directory.path()).expect("the file is optional").is_empty());
        let addresses = [IpAddr::from([10, 1, 0, 1]), IpAddr::from([10, 0, 0, 1])];
        save(directory.path(), &addresses).expect("save addresses");
        assert_eq!(load(directory.path()).expect("load addresses"), addresses);
        fs::write(directory.path().join(FILE), "0.0.0.0\n").expect("write file");
        load(directory.path()).expect_err("the file has a wildcard");
    }
}
