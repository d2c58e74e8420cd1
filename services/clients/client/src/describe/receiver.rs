//! Where a receiver's notifications go, and whether they arrive.

use ashlar_proto::v1::Receiver;

use crate::display::counted;

pub fn destination(receiver: &Receiver) -> String {
    match &receiver.mail {
        Some(mail) => format!("{} via {}", mail.to_address, mail.server_url),
        None => receiver.webhook_origin.clone(),
    }
}

pub fn state(receiver: &Receiver) -> String {
    let outcome = if receiver.error.is_empty() { "ok" } else { "failing" };
    match receiver.pending_count {
        0 => outcome.to_owned(),
        count => format!("{outcome}, {} pending", counted(count as usize, "notice")),
    }
}
