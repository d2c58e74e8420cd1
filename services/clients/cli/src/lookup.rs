//! Selects an object of a listing by its name, its ID or a short ID, as the API does in other requests.

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_proto::short_id;
use ashlar_proto::v1::Node;

/// Returns the whole ID if `text` is a short one among `ids`, and otherwise `text`.
pub(crate) fn whole_id<'a>(
    action: &str,
    text: &'a str,
    ids: impl IntoIterator<Item = &'a str>,
) -> Outcome<&'a str> {
    let found = short_id::expand(text, ids).map_err(|error| Failure::usage(action, error))?;
    Ok(found.unwrap_or(text))
}

/// Returns the node with this name or ID.
pub(crate) fn find_node<'a>(action: &str, nodes: &'a [Node], name_or_id: &str) -> Outcome<&'a Node> {
    if let Some(node) = nodes.iter().find(|node| node.display_name == name_or_id) {
        return Ok(node);
    }
    let uid = whole_id(action, name_or_id, nodes.iter().map(|node| node.uid.as_str()))?;
    nodes.iter().find(|node| node.uid == uid).ok_or_else(|| {
        Failure::new(Exit::NotFound, action, "node not found").hint("run `ashlar node list` to see all nodes")
    })
}
