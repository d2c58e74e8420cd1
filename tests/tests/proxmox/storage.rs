//! The plugin's operations on a real cluster. The Proxmox nodes use the user-space host in place of the kernel's.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::time::Duration;

use ashlar_proto::credential::{Credential, connect_from};
use ashlar_proto::v1::attachment_service_client::AttachmentServiceClient;
use ashlar_proto::v1::{AttachVolumeRequest, Attachment, DetachVolumeRequest, Volume, VolumeSpec};
use ashlar_proxmox::{Access, DiskName, GuestRole, Node, SnapshotName, Storage, StorageId};
use ashlar_tests::cluster::{Cluster, NAMES, configuration, node};
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::ports::free_ports;
use ashlar_tests::relay::Relay;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tonic::{Code, Status};

const STORAGE: &str = "fast";

/// The size of an EFI disk, which is not a multiple of a MiB.
const EFI_BYTES: u64 = 528 << 10;

fn parse<T: FromStr<Err = String>>(text: &str) -> T {
    text.parse().expect("name is valid")
}

/// Returns the name in Ashlar of a disk or of a snapshot's view.
fn volume_name(disk: &DiskName, snapshot: Option<&SnapshotName>) -> String {
    parse::<StorageId>(STORAGE).device_path(disk, snapshot).replace("/dev/ashlar/", "")
}

/// A Proxmox node that has the same role for all guests.
struct TestNode {
    name: &'static str,
    credential: PathBuf,
    role: Cell<GuestRole>,
    /// The role that the node has once the plugin has read the current one.
    next_role: Cell<Option<GuestRole>>,
    /// By the name of the volume. As on a real node, an entry remains when the node is fenced.
    attachments: RefCell<BTreeMap<String, Attachment>>,
    /// The node refuses to attach until it has detached, as with a record that it cannot check.
    has_leftover: Cell<bool>,
    /// Each call goes to the next member, as those of the attacher do after a failure.
    calls: Cell<usize>,
}

impl Node for &TestNode {
    fn host_nqn(&self) -> Result<String, Status> {
        Ok(format!("nqn.2026-01.com.example:{}", self.name))
    }

    fn role(&self, _: u32) -> Result<GuestRole, Status> {
        let role = self.role.get();
        self.role.set(self.next_role.take().unwrap_or(role));
        Ok(role)
    }

    async fn attach(&self, volume: &Volume, access: Access) -> Result<(), Status> {
        if self.has_leftover.get() {
            return Err(Status::failed_precondition("an attached volume has the same name"));
        }
        let request = AttachVolumeRequest {
            name: volume.name.clone(),
            host_nqn: self.host_nqn()?,
            host_name: self.name.to_owned(),
            shared: true,
            read_only: access == Access::ReadOnly,
            authenticate: false,
        };
        let response = self.client().await.attach_volume(request).await?.into_inner();
        self.attachments
            .borrow_mut()
            .insert(volume.display_name.clone(), response.attachment.unwrap_or_default());
        Ok(())
    }

    async fn detach(&self, name: &str) -> Result<(), Status> {
        let request = DetachVolumeRequest { name: format!("volumes/{name}"), host_nqn: self.host_nqn()? };
        self.client().await.detach_volume(request).await?;
        self.attachments.borrow_mut().remove(name);
        self.has_leftover.set(false);
        Ok(())
    }

    fn device_bytes(&self, _: &Volume) -> Result<Option<u64>, Status> {
        Ok(None)
    }
}

impl TestNode {
    fn new(cluster: &Cluster, name: &'static str, role: GuestRole) -> Self {
        let credential = cluster.nodes[0].directory().join(name);
        succeed(
            cluster
                .command(&["credential", "create", name, "--role=admin", "--project=pve"])
                .arg(&credential),
        );
        Self {
            name,
            credential,
            role: Cell::new(role),
            next_role: Cell::new(None),
            attachments: RefCell::default(),
            has_leftover: Cell::new(false),
            calls: Cell::new(0),
        }
    }

    fn storage(&self, id: &str) -> Storage<&Self> {
        Storage::new(parse(id), self.credential.clone(), self)
    }

    async fn client(&self) -> AttachmentServiceClient {
        let first = self.calls.replace(self.calls.get() + 1);
        let connection = connect_from(&self.credential, Duration::from_secs(10), first, None).await;
        AttachmentServiceClient::new(connection.expect("connect to the API").channel(None))
    }

    /// Builds an `ashlar io` command for the first 4 KiB of a volume, as the attachment that this node has.
    fn io(&self, verb: &str, volume: &str) -> Command {
        let attachment = self.attachments.borrow()[volume].clone();
        let volume = attachment.volume.unwrap_or_default();
        let mut command = ashlar();
        command.args(["io", verb, "--length=4k", "--reconnect=2s", "--host-nqn", &attachment.nqn]);
        command.args(["-n", &volume.subsystem_nqn, "-a", &volume.addresses.join(",")]);
        command
    }

    fn can_write(&self, volume: &str, letter: &str) -> bool {
        let file = self.credential.with_extension("data");
        std::fs::write(&file, letter.repeat(4096)).expect("write file");
        self.io("write", volume)
            .args(["--yes", "--from"])
            .arg(file)
            .output()
            .expect("run command")
            .status
            .success()
    }

    /// Nodes learn of a new attachment asynchronously, so the first attempt may be refused.
    fn write(&self, volume: &str, letter: &str) {
        wait_until("the write succeeds", || self.can_write(volume, letter));
    }

    /// Returns the letter with which the volume starts.
    fn read(&self, volume: &str) -> String {
        wait_until("a read succeeds", || {
            self.io("read", volume).output().is_ok_and(|read| read.status.success())
        });
        succeed(&mut self.io("read", volume))[..1].to_owned()
    }
}

fn start_cluster() -> Cluster {
    let cluster = Cluster::start(1);
    cluster.run(&["project", "create", "pve"]);
    cluster
}

fn one_replica() -> VolumeSpec {
    VolumeSpec { replica_count: 1, ..VolumeSpec::default() }
}

async fn allocate(storage: &Storage<&TestNode>, guest: u32) -> DiskName {
    parse(&storage.allocate(guest, None, EFI_BYTES, &one_replica()).await.expect("allocate disk").name)
}

#[tokio::test]
async fn restart_elsewhere_fences_the_old_node_and_live_migration_does_not() {
    let cluster = start_cluster();
    let first = TestNode::new(&cluster, "first", GuestRole::Owner);
    let second = TestNode::new(&cluster, "second", GuestRole::Other);
    let disk = allocate(&first.storage(STORAGE), 100).await;
    let volume = volume_name(&disk, None);
    first.storage(STORAGE).activate(&disk).await.expect("start the guest");
    first.write(&volume, "a");

    // The target starts while the source has the configuration, which then moves with its lock.
    first.role.set(GuestRole::Migrating);
    second.storage(STORAGE).activate(&disk).await.expect("activate on the target");
    first.storage(STORAGE).activate(&disk).await.expect("activate again on the source");
    first.role.set(GuestRole::Other);
    second.role.set(GuestRole::Migrating);
    second.storage(STORAGE).activate(&disk).await.expect("activate again on the target");
    assert!(first.can_write(&volume, "b"), "the source was fenced");
    assert_eq!(second.read(&volume), "b");
    first.storage(STORAGE).deactivate(&disk).await.expect("stop the source");
    second.role.set(GuestRole::Owner);
    second.storage(STORAGE).activate(&disk).await.expect("activate for a backup");
    assert!(second.can_write(&volume, "c"), "the owner fenced itself");

    // HA moves the configuration away from a node that still runs the guest.
    first.role.set(GuestRole::Owner);
    first.storage(STORAGE).activate(&disk).await.expect("restart the guest");
    assert!(!second.can_write(&volume, "d"), "the old node was not fenced");
    assert_eq!(first.read(&volume), "c");

    // An attachment that was left on the new owner does not spare the old one.
    second.role.set(GuestRole::Other);
    second.storage(STORAGE).activate(&disk).await.expect("leave the disk active");
    second.role.set(GuestRole::Owner);
    second.storage(STORAGE).activate(&disk).await.expect("restart the guest again");
    assert!(!first.can_write(&volume, "e"), "the old node was not fenced");

    // The guest migrates back to a node that could not clean up after it was fenced.
    first.role.set(GuestRole::Other);
    first.has_leftover.set(true);
    first.storage(STORAGE).activate(&disk).await.expect("activate despite the leftover");
    assert_eq!(first.read(&volume), "c");

    // HA moves the guest away while its start waits for the cluster.
    second.next_role.set(Some(GuestRole::Other));
    let refusal = second.storage(STORAGE).activate(&disk).await.expect_err("the guest has moved");
    assert_eq!(refusal.code(), Code::Aborted, "{refusal}");
}

#[test]
#[ignore = "make test-long: waits for three warnings"]
fn activation_waits_for_the_cluster_its_quorum_and_the_volume() {
    let mut cluster = Cluster::start(3);
    cluster.run(&["project", "create", "pve"]);
    let host = TestNode::new(&cluster, "first", GuestRole::Owner);
    let plugin = |args: &[&str]| {
        let mut command = ashlar();
        command.args(["proxmox", "--storage", STORAGE, "--credential"]).arg(&host.credential);
        command.arg("--node-directory").arg(host.credential.with_file_name("")).args(args);
        command
    };
    succeed(&mut plugin(&["allocate", "--vmid=100", "--size=4096", "--replicas=1"]));
    let disk: DiskName = parse("vm-100-disk-0");
    let volume = format!("pve/{}", volume_name(&disk, None));
    cluster.wait_until_healthy(&volume);
    let primary = cluster.primary(&volume);
    // The command is stopped before it could attach anything to this machine.
    let first_warning = || {
        let mut child =
            plugin(&["activate", "vm-100-disk-0"]).stderr(Stdio::piped()).spawn().expect("run command");
        let mut lines = BufReader::new(child.stderr.take().expect("stderr is a pipe")).lines();
        let line = lines.next().and_then(Result::ok).unwrap_or_default();
        child.kill().expect("stop command");
        child.wait().expect("wait for command");
        assert!(line.contains("warning: waiting up to"), "{line}");
        line
    };

    for node in &mut cluster.nodes {
        node.crash().expect("cut the power");
    }
    assert!(first_warning().contains("failed to connect"));
    cluster.nodes[(primary + 1) % 3].restart().expect("start node");
    assert!(first_warning().contains("quorum"));
    cluster.nodes[(primary + 2) % 3].restart().expect("start node");
    wait_until("the wait is for the volume", || first_warning().contains("is unavailable"));

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("start runtime");
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.nodes[primary].restart().expect("start node"));
        runtime.block_on(host.storage(STORAGE).activate(&disk)).expect("activate once the volume is back");
    });
    host.write(&volume_name(&disk, None), "a");
}

#[tokio::test]
async fn guest_starts_while_the_first_member_of_the_credential_has_no_quorum() {
    let ports = free_ports(6).expect("reserve ports");
    let cut_off = Relay::to(ports[3]).expect("start relay");
    // Peers reach the first member through the relay, and the plugin connects directly.
    let first = ashlar_tests::node::Node::start(&[ports[0]], |directory| {
        let listen = format!("listen = \"{}\"\n", ports[3]);
        let text = configuration(directory, NAMES[0], ports[0], ports[3]);
        text.replace(&listen, &format!("{listen}advertise = \"{}\"\n", cut_off.address()))
    });
    let others = [1, 2].map(|index| node(index, ports[index], ports[3 + index]));
    let cluster = Cluster::form([first.expect("start process")].into_iter().chain(others).collect());
    cluster.run(&["project", "create", "pve"]);
    let host = TestNode::new(&cluster, "first", GuestRole::Owner);
    let mut credential = Credential::read(&host.credential).expect("read credential");
    credential.addresses = ports[3..].iter().map(ToString::to_string).collect();
    let text = serde_json::to_vec(&credential).expect("serialize credential");
    std::fs::write(&host.credential, text).expect("write credential");
    let spec = VolumeSpec { replica_count: 3, ..VolumeSpec::default() };
    let disk = host.storage(STORAGE).allocate(100, None, EFI_BYTES, &spec).await.expect("allocate disk");

    cut_off.cut();
    wait_until("only the other members have a quorum", || {
        let has_quorum = |index| {
            let output = cluster.command_on(index, &["cluster", "token", "--timeout", "2s"]).output();
            output.expect("run command").status.success()
        };
        !has_quorum(0) && has_quorum(1)
    });

    host.storage(STORAGE).activate(&parse(&disk.name)).await.expect("activate through another member");
}

#[tokio::test]
async fn disk_keeps_its_contents_through_snapshots_templates_and_renames() {
    let cluster = start_cluster();
    let node = TestNode::new(&cluster, "first", GuestRole::Owner);
    let storage = node.storage(STORAGE);
    let disk = allocate(&storage, 100).await;
    let volume = volume_name(&disk, None);
    let snapshot: SnapshotName = parse("Before_Upgrade");
    storage.activate(&disk).await.expect("activate");
    node.write(&volume, "a");
    storage.create_snapshot(&disk, &snapshot).await.expect("take snapshot");
    node.write(&volume, "b");
    let repeated = storage.create_snapshot(&disk, &snapshot).await;
    assert_eq!(repeated.map_err(|status| status.code()), Err(Code::AlreadyExists));

    let view = volume_name(&disk, Some(&snapshot));
    storage.activate_snapshot(&disk, &snapshot).await.expect("activate snapshot");
    assert_eq!(node.read(&view), "a");
    assert!(!node.can_write(&view, "x"));
    assert_eq!(storage.list().await.expect("list").len(), 1, "the view is listed");
    storage.deactivate_snapshot(&disk, &snapshot).await.expect("deactivate snapshot");
    assert!(!cluster.run(&["volume", "list", "-o", "json"]).contains(&view));
    // This view is left behind, as by a backup that crashes.
    storage.activate_snapshot(&disk, &snapshot).await.expect("activate snapshot");

    assert_eq!(storage.resize(&disk, 8 << 20).await.expect("resize"), 8 << 20);
    storage.rollback(&disk, &snapshot).await.expect("roll back");
    storage.activate(&disk).await.expect("activate at once");
    assert_eq!(node.read(&volume), "a");

    let template: DiskName = parse(&storage.make_template(&disk).await.expect("make template").name);
    let clone = storage.clone_disk(&template, None, 101).await.expect("clone");
    assert_eq!(clone.volname, "base-100-disk-0/vm-101-disk-0");
    let renamed = storage.rename(&parse(&clone.name), 102, None).await.expect("rename");
    assert_eq!(renamed.volname, "base-100-disk-0/vm-102-disk-0");
    let clone: DiskName = parse(&renamed.name);
    storage.activate(&clone).await.expect("activate clone");
    assert_eq!(node.read(&volume_name(&clone, None)), "a");
    node.write(&volume_name(&clone, None), "c");
    storage.activate(&template).await.expect("activate template");
    assert_eq!(node.read(&volume_name(&template, None)), "a");
    assert!(!node.can_write(&volume_name(&template, None), "x"));

    let refusal = storage.free(&template).await.expect_err("the template has a clone");
    assert!(refusal.message().contains("vm-102-disk-0"), "{refusal}");
    for disk in [&clone, &template, &template] {
        storage.free(disk).await.expect("free");
    }
    assert!(!cluster.run(&["volume", "list", "-o", "json"]).contains("disk-0"));
    assert!(!cluster.run(&["snapshot", "list", "-o", "json"]).contains("disk-0"));
    assert!(cluster.run(&["trash", "list", "-o", "json"]).contains("vm-102-disk-0"));
}

#[tokio::test]
async fn linked_clones_and_sparse_disks_reserve_no_space() {
    let cluster = start_cluster();
    let node = TestNode::new(&cluster, "first", GuestRole::Owner);
    let storage = node.storage(STORAGE);
    let available = storage.capacity(&one_replica()).await.expect("get capacity").available;
    let bytes = available / 3 * 2;
    let disk: DiskName =
        parse(&storage.allocate(100, None, bytes, &one_replica()).await.expect("allocate").name);
    storage.allocate(100, None, bytes, &one_replica()).await.expect_err("a second reservation does not fit");

    let snapshot: SnapshotName = parse("monday");
    storage.create_snapshot(&disk, &snapshot).await.expect("take snapshot");
    storage.clone_disk(&disk, Some(&snapshot), 101).await.expect("clone the snapshot");
    let template: DiskName = parse(&storage.make_template(&disk).await.expect("make template").name);
    storage.clone_disk(&template, None, 102).await.expect("clone the template");
    let mut sparse = ashlar();
    sparse.args(["proxmox", "--storage", STORAGE, "--credential"]).arg(&node.credential);
    succeed(sparse.args(["allocate", "--vmid=103", "--replicas=1", "--thin", "--size", &bytes.to_string()]));
}

async fn volnames(storage: &Storage<&TestNode>) -> Vec<String> {
    let mut names = Vec::from_iter(storage.list().await.expect("list").into_iter().map(|disk| disk.volname));
    names.sort();
    names
}

#[tokio::test]
async fn restored_cloned_and_imported_volumes_are_disks() {
    let cluster = start_cluster();
    let run = |line: &str| cluster.run(&Vec::from_iter(line.split(' ').chain(["--project=pve"])));
    let directory = tempfile::tempdir().expect("create directory");
    let image = directory.path().join("image");
    let target = directory.path().join("backups");
    std::fs::write(&image, "a".repeat(1 << 20)).expect("write image");
    std::fs::create_dir(&target).expect("create directory");
    cluster.run(&["backup", "target", "add", "nas", &target.to_string_lossy(), "--projects=pve"]);
    let node = TestNode::new(&cluster, "first", GuestRole::Owner);
    let fast = node.storage(STORAGE);
    let slow = node.storage("slow");
    let original = allocate(&fast, 100).await;
    let volume = volume_name(&original, None);
    fast.activate(&original).await.expect("activate");
    node.write(&volume, "a");
    run(&format!("backup create {volume}@monday"));
    fast.create_snapshot(&original, &parse("monday")).await.expect("take snapshot");
    node.write(&volume, "b");

    assert!(run(&format!("backup restore {volume}@monday other")).contains("other vm-VMID-disk-N"));
    assert!(run(&format!("backup restore {volume}@monday vm-101-disk-0")).contains("fast:vm-101-disk-0"));
    run(&format!("backup restore {volume}@monday vm-100-disk-0"));
    run(&format!("volume clone {volume}@pve.monday vm-101-disk-1"));
    run(&format!("volume import vm-101-disk-2 {} --replicas=1", image.display()));
    let all = ["vm-100-disk-0", "vm-101-disk-0", "vm-101-disk-1", "vm-101-disk-2"];
    assert_eq!(volnames(&fast).await, all);
    assert_eq!(volnames(&slow).await, all[2..], "only a restored backup has the label of an entry");
    assert_eq!(allocate(&fast, 101).await, parse("vm-101-disk-3"));
    let duplicate = fast.allocate(101, Some(&parse(all[1])), EFI_BYTES, &one_replica()).await;
    assert_eq!(duplicate.map_err(|status| status.code()), Err(Code::AlreadyExists));

    for (disk, letter) in all.map(parse::<DiskName>).iter().zip(["b", "a", "a", "a"]) {
        fast.activate(disk).await.expect("activate");
        assert_eq!(node.read(&volume_name(disk, None)), letter, "{disk}");
    }
    assert!(volnames(&slow).await.is_empty());

    // The backup that has waited under the original's name takes its place.
    fast.free(&original).await.expect("free");
    fast.activate(&original).await.expect("activate");
    assert_eq!(node.read(&volume), "a");
}

#[tokio::test]
async fn entries_see_only_their_own_disks_and_concurrent_allocations_get_distinct_names() {
    let cluster = start_cluster();
    let node = TestNode::new(&cluster, "first", GuestRole::Owner);
    let fast = node.storage(STORAGE);
    let disks = join_all((0..4).map(|_| allocate(&fast, 100))).await;
    assert_eq!(BTreeSet::from_iter(disks.iter().map(DiskName::to_string)).len(), 4);

    let command = |credential: &Path, args: &[&str]| {
        let mut command = ashlar();
        command.args(["proxmox", "--storage=slow", "--credential"]).arg(credential).args(args);
        command
    };
    let slow = |args: &[&str]| -> Value {
        serde_json::from_str(&succeed(&mut command(&node.credential, args))).expect("parse JSON")
    };
    assert_eq!(slow(&["check"]), json!({ "project": "pve" }));
    assert_eq!(slow(&["list"]), json!([]));
    node.storage("slow").free(&disks[0]).await.expect("free a disk that only the other entry has");
    assert_eq!(fast.list().await.expect("list").len(), 4);

    let name = "vm-100-state-Before_Upgrade";
    slow(&["allocate", "--vmid=100", "--name", name, "--size=540672", "--replicas=1"]);
    let listed = json!({ "volname": name, "name": name, "vmid": 100, "size": EFI_BYTES, "parent": null, "used": null });
    assert_eq!(slow(&["list"]), json!([listed]));
    assert_eq!(slow(&["status", "--replicas=1"])["used"], EFI_BYTES);

    let unlimited = node.credential.with_extension("unlimited");
    succeed(cluster.command(&["credential", "create", "root", "--role=admin"]).arg(&unlimited));
    let refusal = command(&unlimited, &["check"]).output().expect("run command");
    assert!(String::from_utf8_lossy(&refusal.stderr).contains("limited to a project"), "{refusal:?}");
}
