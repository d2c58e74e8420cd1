//! Checks dashboards, rules, alerts and runbooks with `ops/scripts/check-monitoring`.

use std::path::Path;
use std::process::Command;

use ashlar_tests::built;
use ashlar_tests::command::succeed;

fn check(suites: &[&str]) {
    let ashlard = built::binary("ashlard").expect("build binary");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/scripts/check-monitoring");
    succeed(Command::new(script).arg(ashlard.parent().expect("path has a parent")).args(suites));
}

#[test]
fn dashboards_and_alerts_are_valid() {
    check(&["alerts", "dashboards", "status"]);
}

#[test]
#[ignore = "make test-long: takes three minutes"]
fn dashboards_alerts_and_runbooks_match_a_live_cluster() {
    check(&["cluster"]);
}
