//! The commands that connect a host to a volume. Keys are never shown; the commands fetch them.

use ashlar_client::describe::volume::{activity, claim};
use ashlar_client::naming::argument;
use ashlar_proto::v1::Volume;
use maud::{Html, html};

use crate::view;

pub(super) fn render(volume: &Volume) -> Html {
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
    let connect = format!("ashlar volume connect {}", argument(volume));
    html! {
        div.stack.attach {
            div {
                p.muted {
                    "Run this as root on a storage node, or on a host with a credential for the volume. The volume is "
                    "mounted again after a reboot."
                    @if !volume.read_only { " It is formatted only if it is blank." }
                }
                (view::command(&view::attach_command(volume)))
            }
            details #attach-nvme {
                summary { "With nvme-cli only" }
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
