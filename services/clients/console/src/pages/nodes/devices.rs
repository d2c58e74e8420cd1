//! The tables of devices and of blank disks, for all nodes or for one.

use ashlar_client::describe;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::{Device, DeviceHealth, Disk, Node, ScanDisksResponse};
use maud::{Html, html};

use super::summary::unknown;
use crate::cluster::{Freshness, Reading};
use crate::context::Context;
use crate::view::{
    ButtonStyle, Tone, action_link, callout, card, command, device_badge, empty_state, prose, reading, table,
    url, usage_bar,
};

/// Rows of each table, so that the page of a large cluster stays small. A node's page has the others.
const ROWS_MAX: usize = 200;

/// The nodes whose devices a table shows.
#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    All(&'a [Node]),
    One(&'a Node),
}

impl<'a> Scope<'a> {
    fn node(self, name: &str) -> Option<&'a Node> {
        match self {
            Self::All(nodes) => nodes.iter().find(|node| node.display_name == name),
            Self::One(node) => (node.display_name == name).then_some(node),
        }
    }

    fn is_all(self) -> bool {
        matches!(self, Self::All(_))
    }

    fn contains(self, name: &str) -> bool {
        self.is_all() || self.node(name).is_some()
    }

    /// Names the node of a row, unless all rows have the same.
    fn prefix(self, name: &str) -> Html {
        html! {
            @if self.is_all() {
                @match self.node(name) {
                    Some(node) => { a href=(url::node(&node.uid)) { (name) } }
                    None => { (name) }
                }
                ", "
            }
        }
    }
}

pub(super) fn devices(cx: &Context, scope: Scope<'_>, devices: &Reading<Vec<Device>>) -> Html {
    let body = reading(devices, "devices", |devices, freshness| {
        let mut shown = Vec::from_iter(devices.iter().filter(|device| scope.contains(&device.node)));
        if shown.is_empty() {
            let text =
                "Replicas are stored on devices. This command finds the blank disks that can be added.";
            return empty_state("No devices", text, command("ashlar device scan"));
        }
        // Problems come first, so that the limit never hides one.
        shown.sort_by_key(|&device| (device.health() == DeviceHealth::Healthy, &device.node, &device.path));
        let head = html! {
            th scope="col" { "Device" }
            th scope="col" { "Health" }
            th scope="col" { "Written" }
            th.num scope="col" { "Wear" }
            th.num scope="col" { "Temperature" }
            th scope="col" { "Model and serial" }
            (actions_header(cx))
        };
        let rows = html! {
            @for device in shown.iter().take(ROWS_MAX) {
                tr id={ "device-" (device.uid) } {
                    td {
                        div.mono.device-path { (device.path) }
                        div.muted { (scope.prefix(&device.node)) "pool " (device.pool) }
                    }
                    (device_cells(device, scope.node(&device.node), freshness))
                    @if cx.can_change() {
                        td.num {
                            @let target = url::action("replace-disk", &[("device", device.uid.as_str())]);
                            (action_link(cx, "Replace", &target, ButtonStyle::Plain))
                        }
                    }
                }
            }
        };
        html! {
            (table("Devices", head, rows))
            (omitted(shown.len()))
            @if shown.iter().any(|device| device.drive.as_ref().is_none_or(|drive| drive.smart.is_none())) {
                p.muted.small {
                    "Wear and temperature are known only for NVMe drives, on nodes that run with CAP_SYS_ADMIN."
                }
            }
        }
    });
    card("Devices", body)
}

fn actions_header(cx: &Context) -> Html {
    html! { @if cx.can_change() { th scope="col" { span.visually-hidden { "Actions" } } } }
}

fn omitted(count: usize) -> Html {
    html! {
        @if count > ROWS_MAX { p.muted.small { "Showing the first " (ROWS_MAX) " of " (count) "." } }
    }
}

fn device_cells(device: &Device, node: Option<&Node>, freshness: Freshness) -> Html {
    // The nodes are read more often than the devices, whose last report can predate the failure of their node.
    let is_unreachable = node.is_some_and(|node| node.unreachable);
    let health = if is_unreachable { DeviceHealth::Unspecified } else { device.health() };
    let drive = device.drive.as_ref();
    let smart = if is_unreachable { None } else { drive.and_then(|drive| drive.smart.as_ref()) };
    html! {
        td {
            (device_badge(health, freshness))
            @if !device.reason.is_empty() { div.muted { (prose(&device.reason)) } }
            @if device.non_atomic_writes { div.muted { "writes overwrites twice" } }
            @if let Some(bytes) = describe::device::bytes_to_move(device) {
                div.muted { "draining, " (format_bytes(bytes)) " left" }
            }
        }
        td.capacity-cell {
            @if describe::device::has_usage(device) {
                (usage_bar("Written", device.used_bytes, device.used_bytes.saturating_add(device.free_bytes)))
            } @else { (unknown()) }
        }
        td.num { @if let Some(smart) = smart { (smart.wear_percent) "%" } @else { (unknown()) } }
        td.num { @if let Some(smart) = smart { (smart.temperature_celsius) " °C" } @else { (unknown()) } }
        td { @if let Some(drive) = drive { (identity(&drive.model, &drive.serial)) } @else { (unknown()) } }
    }
}

fn identity(model: &str, serial: &str) -> Html {
    html! {
        @if model.is_empty() { (unknown()) } @else { (model) }
        @if !serial.is_empty() { div.mono.muted { (serial) } }
    }
}

pub(super) fn blank_disks(cx: &Context, scope: Scope<'_>, scan: &Reading<ScanDisksResponse>) -> Html {
    let body = reading(scan, "blank disks", |scan, _| {
        let disks =
            Vec::from_iter(scan.disks.iter().filter(|disk| disk.usable && scope.contains(&disk.node)));
        let unscanned = Vec::from_iter(scan.unscanned_nodes.iter().filter(|node| scope.contains(&node.node)));
        let head = html! {
            th scope="col" { "Disk" }
            th.num scope="col" { "Size" }
            th.wide-only scope="col" { "Medium" }
            th.wide-only scope="col" { "Model and serial" }
            (actions_header(cx))
        };
        let rows = html! { @for disk in disks.iter().take(ROWS_MAX) { (disk_row(cx, scope, disk)) } };
        html! {
            @for node in &unscanned {
                @let text = format!("The disks of node {} are unknown: {}", node.node, node.reason);
                (callout(Tone::Unknown, prose(&text)))
            }
            @if !disks.is_empty() {
                (table("Blank disks", head, rows))
                (omitted(disks.len()))
            } @else if unscanned.is_empty() {
                p.muted {
                    "None found. A new disk appears here within a minute. To see why the others cannot be added:"
                }
                (command("ashlar device scan --all"))
            }
        }
    });
    card("Blank disks", body)
}

fn disk_row(cx: &Context, scope: Scope<'_>, disk: &Disk) -> Html {
    html! {
        tr {
            td {
                div.mono.device-path { (disk.path) }
                div.muted { (scope.prefix(&disk.node)) (disk.kernel_path) }
            }
            td.num { (format_bytes(disk.size_bytes)) }
            td.wide-only { @if disk.medium.is_empty() { (unknown()) } @else { (disk.medium) } }
            td.wide-only { (identity(&disk.model, &disk.serial)) }
            @if cx.can_change() {
                td.num {
                    @if let Some(node) = scope.node(&disk.node) {
                        @let query = [("node", node.uid.as_str()), ("path", disk.path.as_str())];
                        (action_link(cx, "Add", url::action("add-disk", &query), ButtonStyle::Plain))
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::{Drive, Smart};

    use super::*;

    fn nvme_device() -> Device {
        let smart = Smart { wear_percent: 7, temperature_celsius: 41, ..Smart::default() };
        let drive = Drive { model: "<b>PM9A3".to_owned(), smart: Some(smart), ..Drive::default() };
        Device {
            health: DeviceHealth::Healthy.into(),
            free_bytes: 1 << 40,
            drive: Some(drive),
            ..Device::default()
        }
    }

    fn render(device: &Device, node: &Node) -> String {
        device_cells(device, Some(node), Freshness::Fresh).into_string()
    }

    #[test]
    fn drive_reports_are_shown_and_escaped() {
        let text = render(&nvme_device(), &Node::default());
        for expected in ["Healthy", ">7%<", "41 °C", "&lt;b&gt;PM9A3"] {
            assert!(text.contains(expected), "{expected} in {text}");
        }
    }

    #[test]
    fn device_of_an_unreachable_node_is_not_healthy() {
        let text = render(&nvme_device(), &Node { unreachable: true, ..Node::default() });
        assert!(!text.contains("Healthy") && !text.contains("°C"), "{text}");
    }

    #[test]
    fn missing_device_has_no_zeros() {
        let text =
            render(&Device { health: DeviceHealth::Missing.into(), ..Device::default() }, &Node::default());
        assert_eq!(
            text.matches(&unknown().into_string()).count(),
            4,
            "capacity, wear, temperature, model: {text}"
        );
    }
}
