//! Adds disks to nodes, and replaces devices.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ashlar_client::devices::{Replacement, add_device};
use ashlar_client::units::format_bytes;
use ashlar_proto::device_path::DevicePath;
use ashlar_proto::v1::{AddDeviceRequest, Device, DeviceHealth, Node, ScanDisksResponse};
use maud::{Html, html};
use tonic::Response;

use super::action::{Action, Done, Source};
use super::command::Command;
use super::form::{Choice, Confirmation, Field, Form, Link};
use super::problem::Problem;
use super::values::Values;
use crate::cluster::{Reading, query};
use crate::context::Context;
use crate::view::{self, Section, url};

/// The limit for each call of a replacement. An addition and a removal fit into the time that [`Context::call`] allows.
const REPLACEMENT_CALL_TIMEOUT: Duration = Duration::from_secs(28);

const FORMATTING: &str =
    "A blank disk is formatted for Ashlar. A disk that is in use or has other data is refused.";

fn path_field(label: &'static str) -> Field {
    Field::required("path", label)
        .with_help("Choose a blank disk above, or give a path on the node, preferably in `/dev/disk/by-id`.")
}

/// Returns `NODE:PATH`. A path alone would apply to whichever node the console happens to query.
fn disk_argument(node: &str, values: &Values) -> String {
    DevicePath::from_fields(node, values.get_or("path", "/PATH")).to_string()
}

fn checked_disk(node: &str, values: &Values) -> Result<String, Problem> {
    if !values.get("path").starts_with('/') {
        return Err(Problem::invalid("path", "The path must be absolute, and must not name a node"));
    }
    Ok(disk_argument(node, values))
}

/// Lists the blank disks of `nodes`, each with a link to the form that `form_url` fills in with its node and path.
fn blank_disks(
    scan: &Reading<ScanDisksResponse>,
    nodes: &[Node],
    form_url: impl Fn(&Node, &str) -> String,
) -> Html {
    let list = |scan: &ScanDisksResponse, _| {
        let node_named = |name: &str| nodes.iter().find(|node| node.display_name == name);
        let blank = scan.disks.iter().filter(|disk| disk.usable);
        let disks = Vec::from_iter(blank.filter_map(|disk| Some((node_named(&disk.node)?, disk))));
        html! {
            @if disks.is_empty() {
                p.muted { (view::prose("None found. `ashlar device scan --all` shows why a disk is not usable.")) }
            } @else {
                ul.action-disks {
                    @for (node, disk) in disks {
                        li {
                            a.mono href=(form_url(node, &disk.path)) { (disk.node) ":" (disk.path) }
                            span.muted { (format_bytes(disk.size_bytes)) " " (disk.medium) " " (disk.model) }
                        }
                    }
                }
            }
            @for missed in &scan.unscanned_nodes {
                @if node_named(&missed.node).is_some() {
                    p.muted { "Node " (missed.node) " could not be scanned: " (missed.reason) }
                }
            }
        }
    };
    html! {
        h2 { "Blank disks" }
        (view::reading(scan, "blank disks", list))
    }
}

pub(super) struct Add {
    nodes: Arc<Vec<Node>>,
    scan: Reading<ScanDisksResponse>,
}

impl Add {
    fn chosen_node(&self, values: &Values) -> Option<&Node> {
        self.nodes.iter().find(|node| node.uid == values.get("node"))
    }
}

impl Action for Add {
    const SECTION: Section = Section::Nodes;

    async fn load(source: &mut Source<'_>, _values: &Values) -> Result<Self, Problem> {
        Ok(Self { nodes: source.require(query::Nodes).await?, scan: source.optional(query::Disks).await })
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        let choices = self.nodes.iter().map(|node| Choice::new(&node.uid, &node.display_name)).collect();
        vec![
            Field::select("node", "Node", choices),
            path_field("Path"),
            Field::optional("pool", "Pool")
                .with_help("It is created if needed. By default, the disks of one medium share a pool."),
        ]
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let node = self.chosen_node(values).map(|node| node.display_name.as_str());
        let form_url =
            |node: &Node, path: &str| url::action("add-disk", &[("node", &node.uid), ("path", path)]);
        Form {
            title: "Add a disk".to_owned(),
            parent: Link::new("Nodes", "/nodes"),
            summary: "The disk joins a pool of its node, and stays there across restarts.".to_owned(),
            status: Some(blank_disks(&self.scan, &self.nodes, form_url)),
            confirmation: Some(Confirmation {
                consequences: vec![
                    FORMATTING.to_owned(),
                    "The cluster starts to store data on it. To get the disk back, run `ashlar device remove`."
                        .to_owned(),
                ],
                subject: "the name of the node",
                expected: node.unwrap_or_default().to_owned(),
            }),
            button: "Format and add disk",
            command: Command::new("device add")
                .argument(&disk_argument(node.unwrap_or("NODE"), values))
                .option("--pool", values.get("pool")),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let node = self.chosen_node(values).ok_or_else(|| Problem::invalid("node", "Choose a node"))?;
        let request = AddDeviceRequest {
            path: checked_disk(&node.display_name, values)?,
            pool: values.get("pool").to_owned(),
            ..AddDeviceRequest::default()
        };
        let device =
            cx.call(|channel| async { add_device(channel, request).await.map(Response::new) }).await?;
        let message = format!("The disk was added to pool {} of node {}.", device.pool, node.display_name);
        Ok(Done::new(url::node(&node.uid), message))
    }
}

pub(super) struct Replace {
    old: Device,
    node: Node,
    devices: Arc<Vec<Device>>,
    scan: Reading<ScanDisksResponse>,
}

impl Action for Replace {
    const SECTION: Section = Section::Nodes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let uid = values.identifier("device")?;
        let not_found = || Problem::NotFound(format!("There is no device with the ID {uid}"));
        let devices = source.require(query::Devices).await?;
        let old = devices.iter().find(|device| device.uid == uid).cloned().ok_or_else(not_found)?;
        let nodes = source.require(query::Nodes).await?;
        let node = nodes.iter().find(|node| node.display_name == old.node).cloned().ok_or_else(not_found)?;
        Ok(Self { old, node, devices, scan: source.optional(query::Disks).await })
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        vec![path_field("Path of the new disk")]
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let old = &self.old;
        let form_url =
            |_: &Node, path: &str| url::action("replace-disk", &[("device", &old.uid), ("path", path)]);
        Form {
            title: format!("Replace device {} of node {}", old.path, old.node),
            parent: Link::new(&old.node, &url::node(&self.node.uid)),
            summary: format!(
                "The new disk is added to pool `{}` first, and then the old one is removed. If the removal is \
                 refused, the new disk is removed again, unless the old one is missing.",
                old.pool
            ),
            status: Some(blank_disks(&self.scan, std::slice::from_ref(&self.node), form_url)),
            confirmation: Some(Confirmation {
                consequences: vec![FORMATTING.to_owned(), removal_consequence(old)],
                subject: "the name of the node",
                expected: old.node.clone(),
            }),
            button: "Replace device",
            command: Command::new("device replace")
                .argument(&old.uid)
                .argument(&disk_argument(&old.node, values))
                .flag("--no-wait"),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let path = checked_disk(&self.old.node, values)?;
        let replacement = Replacement {
            old: &self.old,
            new: AddDeviceRequest { path, ..AddDeviceRequest::default() },
            devices: &self.devices,
            call_timeout: REPLACEMENT_CALL_TIMEOUT,
        };
        let new = cx.call(|channel| async { replacement.start(channel).await.map(Response::new) }).await?;
        let message = format!(
            "Device {} was added to pool {}, and the removal of device {} has started.",
            new.path, new.pool, self.old.path
        );
        Ok(Done::new(url::node(&self.node.uid), message))
    }
}

fn removal_consequence(old: &Device) -> String {
    let mut device = format!("The old device at `{}`", old.path);
    if let Some(drive) = &old.drive
        && !drive.serial.is_empty()
    {
        device += &format!(" (serial number {})", drive.serial);
    }
    if old.health() == DeviceHealth::Missing {
        format!(
            "{device} is missing. It is removed at once, and its data is rebuilt from other replicas. The data on it \
             is never used again, even if it returns."
        )
    } else {
        format!(
            "{device} is drained in the background, and then is removed from its pool. Do not unplug it until it has \
             disappeared from the node's page."
        )
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::Disk;

    use super::*;

    #[test]
    fn only_blank_disks_of_the_given_nodes_are_offered() {
        let disk = |node: &str, path: &str| Disk {
            node: node.to_owned(),
            path: path.to_owned(),
            usable: path != "/used",
            ..Disk::default()
        };
        let disks = vec![disk("a", "/blank"), disk("a", "/used"), disk("b", "/remote")];
        let scan = Reading::Fresh(Arc::new(ScanDisksResponse { disks, ..ScanDisksResponse::default() }));
        let nodes = [Node { display_name: "a".to_owned(), ..Node::default() }];
        let list = blank_disks(&scan, &nodes, |_, path| format!("/form{path}")).into_string();
        assert!(list.contains("href=\"/form/blank\""), "{list}");
        assert_eq!(list.matches("href=").count(), 1, "{list}");
    }

    #[test]
    fn path_cannot_select_another_node() {
        let disk = |path| checked_disk("a", &Values::of(&[("path", path)])).ok();
        assert_eq!(disk("/dev/disk/by-path/pci-0:1").as_deref(), Some("a:/dev/disk/by-path/pci-0:1"));
        assert_eq!(disk("b:/dev/sdb"), None);
        assert_eq!(disk("sdb"), None);
    }

    #[test]
    fn missing_device_is_not_described_as_drained() {
        let missing = Device { health: DeviceHealth::Missing.into(), ..Device::default() };
        assert!(removal_consequence(&missing).contains("never used again"));
        assert!(removal_consequence(&Device::default()).contains("is drained"));
    }
}
