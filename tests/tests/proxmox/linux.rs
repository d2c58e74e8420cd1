//! The plugin on an emulated Debian node with udev, LVM and md.

use std::error::Error;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use ashlar_tests::built;
use ashlar_tests::cluster::{Cluster, NAMES, configuration};
use ashlar_tests::command::succeed;
use ashlar_tests::guest::{Guest, HOST_ADDRESS, Kernel};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;

/// A run takes a few minutes, and several times longer on a loaded machine.
const GUEST_TIMEOUT: Duration = Duration::from_mins(30);

#[test]
#[ignore = "make test-long: boots a Debian system"]
fn guest_disks_are_hidden_from_the_node() -> Result<(), Box<dyn Error>> {
    let ports = free_ports(2)?;
    let listen = format!("listen = \"{}\"\n", ports[0]);
    let advertise = format!("{listen}advertise = \"{HOST_ADDRESS}:{}\"\n", ports[0].port());
    let node = Node::start(&[ports[0]], |directory| {
        configuration(directory, NAMES[0], ports[0], ports[1]).replace(&listen, &advertise)
    })?;
    let cluster = Cluster::form(vec![node]);

    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let root = directory.path().join("root");
    fs::create_dir(&root)?;
    succeed(Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/deb/debian")).arg(&root));
    succeed(Command::new("strip").arg(built::binary("ashlar")?).arg("-o").arg(root.join("usr/bin/ashlar")));
    let credential = root.join("pve.json");
    cluster.run(&["project", "create", "pve"]);
    succeed(
        cluster.command(&["credential", "create", "pve", "--role=admin", "--project=pve"]).arg(&credential),
    );
    fs::write(&credential, fs::read_to_string(&credential)?.replace("127.0.0.1", HOST_ADDRESS))?;
    fs::write(
        root.join("linux.sh"),
        [include_str!("../../src/guest/prelude.sh"), include_str!("linux.sh")].concat(),
    )?;
    let disk = directory.path().join("disk");
    File::create(&disk)?.set_len(2 << 30)?;
    succeed(Command::new("/sbin/mkfs.ext4").args(["-q", "-b", "4096", "-d"]).arg(&root).arg(&disk));

    let script = "
        modprobe -a nvme nvme-tcp ext4 loop dm-mod raid1
        eventually 'the system disk appears' mount /dev/nvme0n1 /mnt
        for directory in dev proc sys run tmp; do mount --rbind /$directory /mnt/$directory; done
        chroot /mnt /bin/sh -eu /linux.sh";
    let guest = Guest::builder(Kernel::V6_12, "proxmox").disk(&disk).memory_mib(1024).script(script);
    guest.start()?.finish(GUEST_TIMEOUT, |words| panic!("unexpected {words:?}"))?;
    Ok(())
}
