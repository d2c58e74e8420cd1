//! Keep-alive rounding and association expiry (NVME N6, N7).

use super::*;
use crate::limits;

fn fixture_with(kind: ControllerKind, kato_ms: u32) -> Fixture {
    Fixture::new(kind, inventory([subsystem(SUBSYSTEM, [namespace(1)])], 1), kato_ms)
}

fn granted(kato_ms: u32) -> u32 {
    let fixture = fixture_with(ControllerKind::Io, kato_ms);
    fixture.enable();
    let current = fixture.get(FeatureId::KeepAliveTimer, Select::Current).dw0;
    assert_eq!(fixture.controller.kato_ms(), current);
    current
}

#[test]
fn get_features_returns_rounded_up_kato() {
    for (requested, expected) in [(0, 0), (1, 1000), (1000, 1000), (1001, 2000), (15_000, 15_000)] {
        assert_eq!(granted(requested), expected);
        let fixture = Fixture::io();
        assert_eq!(fixture.set(FeatureId::KeepAliveTimer, requested).status, Status::SUCCESS);
        assert_eq!(fixture.get(FeatureId::KeepAliveTimer, Select::Current).dw0, expected);
    }
    // The maximum timeout cannot be rounded up, so it is rounded down.
    assert_eq!(granted(u32::MAX), 4_294_967_000);
}

#[test]
fn traffic_on_any_core_keeps_the_association() {
    let fixture = fixture_with(ControllerKind::Io, 5000);
    fixture.enable();
    let interval = Duration::from_secs(5);
    let start = now();
    assert_eq!(fixture.controller.expires_at(), Some(start + 2 * interval));
    advance(interval);
    for core in [0, 1] {
        advance(Duration::from_secs(1));
        fixture.controller.shared().traffic(CoreId(core)).expect("core exists").record(now());
        assert_eq!(fixture.controller.expires_at(), Some(now() + 2 * interval));
    }
    fixture.controller.end();
    assert_eq!(fixture.controller.expires_at(), None);
}

#[test]
fn zero_kato_expires_only_idle_discovery_controllers() {
    let io = fixture_with(ControllerKind::Io, 0);
    io.enable();
    assert_eq!(io.controller.expires_at(), None);
    let discovery = fixture_with(ControllerKind::Discovery, 0);
    discovery.enable();
    assert_eq!(discovery.controller.expires_at(), Some(now() + limits::DISCOVERY_IDLE_TIMEOUT));
    let persistent = fixture_with(ControllerKind::Discovery, 30_000);
    persistent.enable();
    assert_eq!(persistent.controller.expires_at(), Some(now() + Duration::from_secs(60)));
}

#[test]
fn disabled_association_expires_after_two_minutes_despite_traffic() {
    for stop in [CC_ENABLE & !1, CC_ENABLE | 1 << 14] {
        let fixture = fixture_with(ControllerKind::Io, 0);
        // The timeout also applies before the first enable.
        assert_eq!(fixture.controller.expires_at(), Some(now() + limits::DISABLED_ASSOCIATION_TIMEOUT));
        fixture.enable();
        advance(Duration::from_secs(1000));
        fixture.set_cc(stop).expect("stop controller");
        let end = now() + limits::DISABLED_ASSOCIATION_TIMEOUT;
        assert_eq!(fixture.controller.expires_at(), Some(end));
        advance(Duration::from_secs(60));
        fixture.controller.shared().traffic(CoreId(0)).expect("core exists").record(now());
        // Writing CC again does not restart the timeout either.
        fixture.set_cc(stop).expect("rewrite CC");
        assert_eq!(fixture.controller.expires_at(), Some(end));
        if stop & 1 == 1 {
            fixture.set_cc(0).expect("disabled after shutdown");
            assert_eq!(fixture.controller.expires_at(), Some(end));
        }
        fixture.enable();
        assert_eq!(fixture.controller.expires_at(), None);
    }
}
