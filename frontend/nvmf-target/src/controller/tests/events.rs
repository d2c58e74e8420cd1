//! Asynchronous events, Abort.

use ashlar_nvme::admin::{AbortCommand, RetainEvent, async_event_request};
use ashlar_nvme::event::AsyncEvent;
use ashlar_nvme::feature::AsyncEventConfig;

use super::*;
use crate::limits;

type PendingRequest = Pin<Box<dyn Future<Output = AdminReply>>>;

fn request(fixture: &Fixture, cid: u16) -> PendingRequest {
    let controller = Rc::clone(&fixture.controller);
    Box::pin(async move { controller.execute(&async_event_request(CommandId(cid)), &[]).await })
}

/// Polls a request and returns its event if it has completed.
fn event(waiting: &mut PendingRequest) -> Option<AsyncEvent> {
    match poll_once(waiting.as_mut()) {
        Poll::Ready(reply) => {
            assert_eq!(reply.status, Status::SUCCESS);
            Some(AsyncEvent::from_dw0(reply.dw0).expect("decode event"))
        }
        Poll::Pending => None,
    }
}

/// Returns a controller with all events enabled.
fn with_events_enabled() -> Fixture {
    let fixture = Fixture::io();
    let all = AsyncEventConfig(0).with_namespace_attribute(true).with_ana_change(true);
    assert_eq!(fixture.set(FeatureId::AsyncEventConfiguration, all.0).status, Status::SUCCESS);
    fixture
}

/// Changes the size of namespace 1.
fn resize(fixture: &Fixture, blocks: u64) {
    let mut resized = namespace(1);
    resized.blocks = blocks;
    fixture.set_inventory(&inventory([subsystem(SUBSYSTEM, [resized, namespace(2)])], blocks));
}

/// Changes the ANA state of namespace 1 and nothing else.
fn set_ana_state(fixture: &Fixture, ana_state: AnaState) {
    let mut moved = namespace(1);
    moved.ana_state = ana_state;
    fixture.set_inventory(&inventory([subsystem(SUBSYSTEM, [moved, namespace(2)])], 9));
}

fn read(fixture: &Fixture, lid: LogId, rae: RetainEvent) {
    let command = GetLogPageCommand { rae, ..GetLogPageCommand::new(lid, 0, 16) };
    fixture.data(&command.to_sqe(CommandId(99), Nsid::BROADCAST));
}

const CHANGED: LogId = LogId::ChangedNamespaces;
const ATTRIBUTE: Option<AsyncEvent> = Some(AsyncEvent::NamespaceAttributeChanged);

#[test]
fn request_completes_with_event_and_log_id() {
    let fixture = with_events_enabled();
    let mut first = request(&fixture, 1);
    assert_eq!(event(&mut first), None);
    resize(&fixture, 10);
    match poll_once(first.as_mut()) {
        Poll::Ready(reply) => assert_eq!((reply.status, reply.dw0), (Status::SUCCESS, 0x0004_0002)),
        Poll::Pending => panic!("the event was not reported"),
    }
}

#[test]
fn pending_event_is_reported_immediately() {
    let fixture = with_events_enabled();
    resize(&fixture, 10);
    assert_eq!(event(&mut request(&fixture, 1)), ATTRIBUTE);
}

#[test]
fn an_event_stays_masked_until_its_log_is_read_with_rae_0() {
    let fixture = with_events_enabled();
    resize(&fixture, 10);
    assert_eq!(event(&mut request(&fixture, 1)), ATTRIBUTE);
    let mut second = request(&fixture, 2);
    resize(&fixture, 20);
    assert_eq!(event(&mut second), None);
    read(&fixture, CHANGED, RetainEvent::Retain);
    assert_eq!(event(&mut second), None);
    read(&fixture, LogId::Ana, RetainEvent::Clear);
    assert_eq!(event(&mut second), None);
    read(&fixture, CHANGED, RetainEvent::Clear);
    // The log that was just read already included the second change.
    assert_eq!(event(&mut second), None);
    resize(&fixture, 30);
    assert_eq!(event(&mut second), ATTRIBUTE);
}

#[test]
fn a_change_while_the_log_is_read_in_pieces_is_reported_again() {
    let fixture = with_events_enabled();
    resize(&fixture, 10);
    assert_eq!(event(&mut request(&fixture, 1)), ATTRIBUTE);
    read(&fixture, CHANGED, RetainEvent::Retain);
    resize(&fixture, 20);
    let mut second = request(&fixture, 2);
    assert_eq!(event(&mut second), None);
    read(&fixture, CHANGED, RetainEvent::Clear);
    assert_eq!(event(&mut second), ATTRIBUTE);
}

#[test]
fn burst_of_changes_is_coalesced() {
    let fixture = with_events_enabled();
    for blocks in 10..50 {
        resize(&fixture, blocks);
    }
    assert_eq!(event(&mut request(&fixture, 1)), ATTRIBUTE);
    let mut second = request(&fixture, 2);
    read(&fixture, CHANGED, RetainEvent::Clear);
    assert_eq!(event(&mut second), None);
}

#[test]
fn an_ana_change_does_not_wait_for_the_changed_list_to_be_read() {
    let fixture = with_events_enabled();
    resize(&fixture, 0x1_0000 + 1);
    assert_eq!(event(&mut request(&fixture, 1)), ATTRIBUTE);
    let mut second = request(&fixture, 2);
    let mut moved = namespace(1);
    moved.blocks = 0x1_0000 + 1;
    moved.ana_state = AnaState::Inaccessible;
    fixture.set_inventory(&inventory([subsystem(SUBSYSTEM, [moved, namespace(2)])], 9));
    assert_eq!(event(&mut second), Some(AsyncEvent::AnaChange));
}

#[test]
fn ana_change_between_log_read_and_event_enable_is_reported() {
    let config = AsyncEventConfig(0).with_ana_change(true).0;
    let enable_and_poll = |fixture: &Fixture| {
        assert_eq!(fixture.set(FeatureId::AsyncEventConfiguration, config).status, Status::SUCCESS);
        event(&mut request(fixture, 1))
    };
    let fixture = Fixture::io();
    read(&fixture, LogId::Ana, RetainEvent::Clear);
    assert_eq!(enable_and_poll(&fixture), None, "log is unchanged since the host read it");
    let fixture = Fixture::io();
    read(&fixture, LogId::Ana, RetainEvent::Clear);
    set_ana_state(&fixture, AnaState::Transition);
    assert_eq!(enable_and_poll(&fixture), Some(AsyncEvent::AnaChange));
    read(&fixture, LogId::Ana, RetainEvent::Clear);
    assert_eq!(enable_and_poll(&fixture), None, "host has reread the log");
}

#[test]
fn ana_change_does_not_raise_attribute_event() {
    let fixture = with_events_enabled();
    set_ana_state(&fixture, AnaState::Transition);
    assert_eq!(event(&mut request(&fixture, 1)), Some(AsyncEvent::AnaChange));
    assert_eq!(event(&mut request(&fixture, 2)), None);
    assert_eq!(fixture.log(CHANGED, 0, 4).data, Some(vec![0; 4]));
}

#[test]
fn added_and_removed_namespaces_are_changes() {
    let fixture = with_events_enabled();
    fixture.set_inventory(&inventory([subsystem(SUBSYSTEM, [namespace(1), namespace(2), namespace(3)])], 2));
    assert_eq!(event(&mut request(&fixture, 1)), ATTRIBUTE);
    assert_eq!(fixture.log(CHANGED, 0, 4).data, Some(vec![3, 0, 0, 0]));
    fixture.set_inventory(&inventory([subsystem(SUBSYSTEM, [namespace(2), namespace(3)])], 3));
    assert_eq!(event(&mut request(&fixture, 2)), ATTRIBUTE);
    assert_eq!(fixture.log(CHANGED, 0, 4).data, Some(vec![1, 0, 0, 0]));
}

#[test]
fn change_to_other_subsystem_raises_no_event() {
    let fixture = with_events_enabled();
    let mut waiting = request(&fixture, 1);
    let other = subsystem("nqn.2026-01.example:two", [namespace(9)]);
    fixture.set_inventory(&inventory([subsystem(SUBSYSTEM, [namespace(1), namespace(2)]), other], 2));
    assert_eq!(event(&mut waiting), None);
}

#[test]
fn disabled_events_are_not_reported() {
    let fixture = Fixture::io();
    let mut waiting = request(&fixture, 1);
    resize(&fixture, 10);
    assert_eq!(event(&mut waiting), None);
    // The changed-namespace list is maintained regardless.
    assert_eq!(fixture.log(CHANGED, 0, 4).data, Some(vec![1, 0, 0, 0]));
    let fixture = with_events_enabled();
    resize(&fixture, 10);
    assert_eq!(fixture.set(FeatureId::AsyncEventConfiguration, 0).status, Status::SUCCESS);
    assert_eq!(event(&mut request(&fixture, 1)), None);
}

#[test]
fn subsystem_removal_or_host_removal_revokes_access() {
    let fixture = with_events_enabled();
    assert_eq!(fixture.controller.inventory_changed(&inventory([], 2)), Access::Revoked);
    let fixture = with_events_enabled();
    let mut denied = subsystem(SUBSYSTEM, [namespace(1), namespace(2)]);
    denied.hosts = HostAccess::default();
    assert_eq!(fixture.controller.inventory_changed(&inventory([denied], 2)), Access::Revoked);
}

#[test]
fn event_requests_above_limit_are_rejected() {
    let fixture = with_events_enabled();
    let mut outstanding: Vec<_> =
        (0..limits::ASYNC_EVENTS_MAX as u16).map(|cid| request(&fixture, cid)).collect();
    for waiting in &mut outstanding {
        assert_eq!(event(waiting), None);
    }
    let extra_request = |fixture: &Fixture| fixture.execute(&async_event_request(CommandId(50)));
    assert_eq!(extra_request(&fixture).status, Status::ASYNC_EVENT_LIMIT_EXCEEDED);
    // An event completes exactly one request, which frees a slot.
    resize(&fixture, 10);
    let completed = outstanding.iter_mut().filter_map(event).count();
    assert_eq!(completed, 1);
    let mut next = request(&fixture, 51);
    assert_eq!(event(&mut next), None);
    assert_eq!(extra_request(&fixture).status, Status::ASYNC_EVENT_LIMIT_EXCEEDED);
    drop(next);
    let mut after_drop = request(&fixture, 52);
    assert_eq!(event(&mut after_drop), None);
}

fn poll_status(waiting: &mut PendingRequest) -> Option<Status> {
    match poll_once(waiting.as_mut()) {
        Poll::Ready(reply) => Some(reply.status),
        Poll::Pending => None,
    }
}

#[test]
fn abort_completes_only_the_specified_request() {
    let fixture = with_events_enabled();
    let mut first = request(&fixture, 1);
    let mut second = request(&fixture, 2);
    assert_eq!(poll_status(&mut first), None);
    assert_eq!(poll_status(&mut second), None);
    let abort = |cid| AbortCommand { sqid: Qid::ADMIN, cid: CommandId(cid) }.to_sqe(CommandId(9));
    assert_eq!(fixture.execute(&abort(3)).dw0, AbortCommand::DW0_NOT_ABORTED);
    assert_eq!(fixture.execute(&abort(2)).dw0, AbortCommand::DW0_ABORTED);
    assert_eq!(poll_status(&mut first), None);
    assert_eq!(poll_status(&mut second), Some(Status::ABORT_REQUESTED));
    assert_eq!(fixture.execute(&abort(2)).dw0, AbortCommand::DW0_NOT_ABORTED);
}

#[test]
fn abort_of_io_command_is_forwarded_to_its_queue() {
    let fixture = with_events_enabled();
    fixture.connect_queue(4).expect("admit queue");
    let abort = |qid| AbortCommand { sqid: Qid(qid), cid: CommandId(77) }.to_sqe(CommandId(9));
    assert_eq!(fixture.execute(&abort(4)).dw0, AbortCommand::DW0_ABORTED);
    assert_eq!(fixture.execute(&abort(5)).dw0, AbortCommand::DW0_NOT_ABORTED);
    assert_eq!(*fixture.queues.0.borrow(), [(Qid(4), CommandId(77))]);
}

#[test]
fn aborts_above_limit_are_rejected() {
    struct StalledQueues;
    impl Queues for StalledQueues {
        fn abort(&self, _: Qid, _: CommandId) -> AbortFuture {
            Box::pin(std::future::pending())
        }
    }
    let fixture = with_events_enabled();
    fixture.connect_queue(1).expect("admit queue");
    let slow = Controller::new(
        Arc::clone(fixture.controller.shared()),
        ControllerSettings {
            inventory: inventory([subsystem(SUBSYSTEM, [])], 1),
            kato_ms: 0,
            binding: TCP_BINDING,
            local_address: "192.0.2.7:4420".parse().expect("parse address"),
            queues: Rc::new(StalledQueues),
            health: Rc::new(FixedHealth),
            persistence: Rc::new(super::NoPersistence),
            now,
        },
    );
    let fixture = Fixture { controller: slow, ..fixture };
    fixture.enable();
    fixture.connect_queue(1).expect("admit queue");
    let sqe = AbortCommand { sqid: Qid(1), cid: CommandId(1) }.to_sqe(CommandId(9));
    let mut running: Vec<_> = (0..4).map(|_| Box::pin(fixture.controller.execute(&sqe, &[]))).collect();
    for abort in &mut running {
        assert!(poll_once(abort.as_mut()).is_pending());
    }
    assert_eq!(fixture.execute(&sqe).status, Status::ABORT_LIMIT_EXCEEDED);
    running.pop();
    let mut next = Box::pin(fixture.controller.execute(&sqe, &[]));
    assert!(poll_once(next.as_mut()).is_pending());
}

#[test]
fn reset_and_end_leave_no_request_waiting() {
    let reset: fn(&Fixture) = |fixture| {
        fixture.set_cc(CC_ENABLE & !1).expect("disable controller");
    };
    let end: fn(&Fixture) = |fixture| fixture.controller.end();
    for stop in [reset, end] {
        let fixture = with_events_enabled();
        let mut waiting = request(&fixture, 1);
        assert_eq!(poll_status(&mut waiting), None);
        stop(&fixture);
        assert_eq!(poll_status(&mut waiting), Some(Status::ABORT_REQUESTED));
    }
}

#[test]
fn reset_discards_pending_events() {
    let fixture = with_events_enabled();
    resize(&fixture, 10);
    fixture.set_cc(CC_ENABLE & !1).expect("disable controller");
    fixture.enable();
    fixture.set(FeatureId::AsyncEventConfiguration, 1 << 8);
    assert_eq!(event(&mut request(&fixture, 1)), None);
    assert_eq!(fixture.log(CHANGED, 0, 4).data, Some(vec![0; 4]));
}
