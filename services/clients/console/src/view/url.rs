//! Paths of the console's pages. Every part that comes from the cluster is percent-encoded.

use ::url::form_urlencoded::{Serializer, byte_serialize};

pub(crate) fn volume(uid: &str) -> String {
    format!("/volumes/{}", segment(uid))
}

pub(crate) fn node(uid: &str) -> String {
    format!("/nodes/{}", segment(uid))
}

pub(crate) fn action(name: &str, parameters: &[(&str, &str)]) -> String {
    with_query(&format!("/actions/{}", segment(name)), parameters)
}

/// Appends the parameters that have a value to `path`.
pub(crate) fn with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let given = parameters.iter().filter(|(_, value)| !value.is_empty());
    let query = Serializer::new(String::new()).extend_pairs(given).finish();
    if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") }
}

fn segment(text: &str) -> String {
    // A plus sign stands for a space only in a query.
    String::from_iter(byte_serialize(text.as_bytes())).replace('+', "%20")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_cannot_leave_their_part_of_the_url() {
        assert_eq!(volume("a/b c?d#e+"), "/volumes/a%2Fb%20c%3Fd%23e%2B");
        let url = action("add-disk", &[("node", ""), ("path", "/dev/a&node=b")]);
        assert_eq!(url, "/actions/add-disk?path=%2Fdev%2Fa%26node%3Db");
    }
}
