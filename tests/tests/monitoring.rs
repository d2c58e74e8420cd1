//! Dashboards, rules, alerts and runbooks fit what a cluster tells: `ops/scripts/check-monitoring` tries each of them.

use std::path::Path;
use std::process::Command;

use ashlar_tests::built;
use ashlar_tests::command::succeed;

#[test]
fn dashboards_alerts_and_runbooks_fit_a_cluster() {
    let ashlard = built::program("ashlard").expect("it builds");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/scripts/check-monitoring");
    succeed(Command::new(script).arg(ashlard.parent().expect("it is in a folder")));
}
