//! Lists the configuration keys, metrics, health conditions, StorageClass parameters and chart values.
//!
//! A list comes from a document only if another test fails when the document has more or less than the product.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{read, repository_path};
use crate::documents::{configuration_keys_of, read_document};

/// Where the chart's schema describes the parameters of a StorageClass.
const PARAMETERS_POINTER: &str = "/properties/storageClasses/items/properties/parameters";

fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Asks the daemon for the keys of each table. `every_key_of_the_configuration_is_documented` checks the tables.
pub(super) fn configuration_keys() -> BTreeSet<String> {
    let document = read_document("reference/configuration.md");
    let mut lines = BTreeSet::new();
    for table in document.lines().filter(|line| line.starts_with("## `[")).flat_map(code_spans) {
        let name = table.trim_matches(['[', ']']);
        lines.extend(configuration_keys_of(table).iter().map(|key| format!("{name}.{key}")));
        lines.insert(table.to_owned());
    }
    lines
}

/// Relies on `every_metric_is_documented_with_its_labels_and_every_documented_metric_exists`.
pub(super) fn metrics() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for row in read_document("reference/metrics.md").lines().filter(|line| line.starts_with("| `ashlar_")) {
        let ["", name, kind, labels, ..] = Vec::from_iter(row.split('|').map(str::trim))[..] else {
            panic!("a metric lacks its type or its labels: {row}");
        };
        let name = name.trim_matches('`');
        lines.extend([name.to_owned(), format!("{name} ({kind})")]);
        lines.extend(code_spans(labels).map(|label| format!("{name}{{{label}}}")));
    }
    lines
}

/// Returns the kinds of conditions, which alerts and scripts match. `reference_lists_every_kind` generates the table.
pub(super) fn health_conditions() -> BTreeSet<String> {
    let document = read_document("reference/health.md");
    let (_, table) = document.split_once("| Kind | Severity | Meaning |").expect("find table");
    table.lines().filter_map(|row| code_spans(row).next()).map(str::to_owned).collect()
}

/// Returns the schema with which Helm rejects unknown values.
fn chart_schema() -> Value {
    serde_json::from_str(&read(&repository_path("ops/helm/ashlar/values.schema.json"))).expect("parse schema")
}

/// Adds the properties and enumerated values that `schema` allows at `path`. `root` resolves references.
fn add_values(root: &Value, schema: &Value, path: &str, lines: &mut BTreeSet<String>) {
    if let Some(reference) = schema["$ref"].as_str() {
        let definition = root.pointer(reference.trim_start_matches('#')).expect("resolve reference");
        add_values(root, definition, path, lines);
    }
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        add_values(root, property, &path, lines);
        lines.insert(path);
    }
    if let Some(items) = schema.get("items") {
        add_values(root, items, &format!("{path}[]"), lines);
    }
    for value in schema["enum"].as_array().into_iter().flatten() {
        lines.insert(format!("{path}={}", value.to_string().trim_matches('"')));
    }
}

/// The plugin accepts exactly the parameters of the chart: see `storage_class_parameters_of_the_chart_are_accepted`
/// and `all_parameters_are_in_chart_schema_and_documentation`.
pub(super) fn storage_class_parameters() -> BTreeSet<String> {
    let schema = chart_schema();
    let mut lines = BTreeSet::new();
    add_values(&schema, schema.pointer(PARAMETERS_POINTER).expect("find parameters"), "", &mut lines);
    lines
}

pub(super) fn chart_values() -> BTreeSet<String> {
    let mut schema = chart_schema();
    // These have their own list, and one break needs only one row in the changelog.
    schema.pointer_mut(PARAMETERS_POINTER).expect("find parameters").take();
    let mut lines = BTreeSet::new();
    add_values(&schema, &schema, "", &mut lines);
    lines
}
