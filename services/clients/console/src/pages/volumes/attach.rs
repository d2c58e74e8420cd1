//! The commands that connect a host to a volume. Keys are never shown; the commands fetch them.

use ashlar_client::describe::volume::{activity, claim};
use ashlar_client::naming::argument;
use ashlar_proto::v1::Volume;
use maud::{Markup, html};

use crate::view;

pub(super) fn render(volume: &Volume) -> Markup {
    if let Some(activity) = activity(volume) {
        return html! { p.muted { "No host can attach the volume in its current state: " (activity) "." } };
    }
    if let Some(claim) = claim(volume) {
        let text = format!(
            "The volume belongs to the Kubernetes claim `{claim}`. The CSI plugin attaches it for each pod that \
             mounts the claim."
        );
        return html! { p { (view::prose(&text)) } };
    }
    let name = argument(volume);
    // A write-protected volume cannot be formatted.
    let option = if volume.read_only { "--read-only" } else { "--mkfs" };
    let attach = format!("ashlar volume attach {name} --mount /data {option}");
    let connect = format!("ashlar volume connect {name}");
    html! {
        div.stack.attach {
            div {
                h3 { "On a storage node" }
                p.muted {
                    "Run this as root. The volume is mounted again after a reboot."
                    @if !volume.read_only { " It is formatted only if it is blank." }
                }
                (view::command(&attach))
            }
            details #attach-host {
                summary { "On another Linux host" }
                p.muted {
                    (view::prose("On a node, create a credential for the host's NQN (`ashlar host nqn`):"))
                }
                (view::command(&format!("ashlar credential create HOST host.json --host NQN --volume {name}")))
                p.muted { "Copy the file to the host, and run there as root:" }
                (view::command(&format!("{attach} --api host.json")))
            }
            details #attach-nvme {
                summary { "With nvme-cli only" }
                @if !volume.allow_any_host {
                    p.muted { (view::prose("Grant access to the NQN in the host's `/etc/nvme/hostnqn`:")) }
                    (view::command(&format!("ashlar volume grant {name} NQN")))
                }
                p.muted { (view::prose("Print one `nvme connect` command for each path, and run those on the host:")) }
                @if volume.allow_any_host {
                    (view::command(&connect))
                } @else {
                    (view::command(&format!("{connect} --host NQN")))
                }
            }
        }
    }
}
