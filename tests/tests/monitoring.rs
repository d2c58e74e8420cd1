//! Checks dashboards, rules, alerts and runbooks against a live cluster with `ops/scripts/check-monitoring`.

use std::path::Path;
use std::process::Command;

use ashlar_tests::built;
use ashlar_tests::command::succeed;

#[test]
fn dashboards_alerts_and_runbooks_match_a_live_cluster() {
    let ashlard = built::binary("ashlard").expect("build binary");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/scripts/check-monitoring");
    succeed(Command::new(script).arg(ashlard.parent().expect("path has a parent")));
}
