//! Unpacks what a release has stored, and checks the contents of its volumes.

use std::path::Path;
use std::process::Command;

use ashlar_tests::command::succeed;
use ashlar_tests::node::Node;

use super::images::MIB;

/// The size of the volumes in the archives.
const VOLUME_BYTES: usize = 8 * MIB;

/// Offset, length and fill byte.
pub(super) type Write = (usize, usize, u8);

/// Extracts an archive in `tests/data`.
pub(super) fn unpack(archive: &str, directory: &Path) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("data").join(archive);
    let options = ["--extract", "--zstd", "--no-same-owner", "--file"];
    succeed(Command::new("tar").args(options).arg(archive).current_dir(directory));
}

/// Builds a command from the words of `line`, to run in the node's directory.
pub(super) fn command(node: &Node, line: &str) -> Command {
    let mut command = node.cli(&Vec::from_iter(line.split_whitespace()));
    command.current_dir(node.directory());
    command
}

/// Runs a command with a timeout that tolerates a loaded machine.
pub(super) fn run(node: &Node, line: &str) -> String {
    succeed(&mut command(node, &format!("{line} --timeout 4m")))
}

/// Waits until a volume is available, and returns its contents or those of its snapshot.
pub(super) fn export(node: &Node, name: &str) -> Vec<u8> {
    let volume = name.split('@').next().unwrap_or(name);
    run(node, &format!("volume wait {volume} --for available"));
    let output = command(node, &format!("volume export {name} -")).output().expect("run command");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Checks that a volume or snapshot has only zeros, apart from `writes`.
#[track_caller]
pub(super) fn assert_contents(node: &Node, name: &str, writes: &[Write]) {
    let mut expected = vec![0; VOLUME_BYTES];
    for &(offset, length, byte) in writes {
        expected[offset..][..length].fill(byte);
    }
    assert!(export(node, name) == expected, "{name} has other contents");
}
