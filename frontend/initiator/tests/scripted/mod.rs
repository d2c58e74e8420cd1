//! Tests of the host against a scripted controller: PDU encoding, fragmented responses and protocol violations.

mod handshake;
mod peer;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_initiator::{
    CompletedCommand, Controller, Data, DisconnectReason, FlowControl, Handler, HostConfig, HostError,
    IoQueue, Outcome, Payload, ProtocolError, Sink, Submitter, Token,
};
use ashlar_nvme::pdu::{DigestUse, FatalErrorStatus};
use ashlar_nvme::{HostId, Lba, Nqn, Nsid, Qid, Sqe, Status};
use ashlar_reactor::{CoreId, Cores, CoresConfig, IoBuf};

use peer::{LAST, PeerConfig, PeerConnection, SGL_IN_CAPSULE, SGL_TRANSPORT, SUCCESS, listen, listen_raw};

const NSID: Nsid = Nsid(1);

fn config() -> HostConfig {
    let host_nqn = Nqn::parse("nqn.2014-08.org.example:host").expect("parse NQN");
    HostConfig { admin_timeout: Duration::from_secs(30), ..HostConfig::new(host_nqn, HostId([7; 16])) }
}

fn subsystem() -> Nqn {
    Nqn::parse("nqn.2014-08.org.example:subsystem").expect("parse NQN")
}

/// Runs a test on its own core and checks for leaks.
fn on_core<T, F, Fut>(test: F) -> T
where
    T: Send + 'static,
    F: FnOnce() -> Fut + Send + 'static,
    Fut: Future<Output = T> + 'static,
{
    let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
    let result = cores.handle().run_on(CoreId(0), test).wait().expect("run on core");
    cores.stop(Duration::from_secs(30)).expect("stop cores without leaks");
    result
}

/// Connects a controller with one I/O queue and runs `test` on it.
fn with_queue<T, F, Fut>(
    peer_config: PeerConfig,
    config: HostConfig,
    script: impl FnOnce(&mut PeerConnection) + Send + 'static,
    test: F,
) -> T
where
    T: Send + 'static,
    F: FnOnce(IoQueue) -> Fut + Send + 'static,
    Fut: Future<Output = T> + 'static,
{
    let (address, peer) = listen(peer_config, script);
    let result = on_core(move || async move {
        let controller =
            Controller::connect(address, &subsystem(), &config).await.expect("connect controller");
        let queue = IoQueue::connect(&controller.connector(), Qid(1)).await.expect("connect I/O queue");
        test(queue).await
    });
    peer.join().expect("peer script passes");
    result
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len as u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect()
}

fn with_digests() -> (PeerConfig, HostConfig) {
    let peer_config = PeerConfig { header_digest: true, data_digest: true, ..PeerConfig::default() };
    let config = HostConfig { header_digest: DigestUse::On, data_digest: DigestUse::On, ..config() };
    (peer_config, config)
}

// ---- valid responses ----

fn check_fragmented_read(peer_config: PeerConfig, config: HostConfig, slowly: bool) {
    // Keep byte-by-byte transfers small: each byte costs a wakeup.
    let len = if slowly { 512 } else { 8192 };
    let half = len / 2;
    let respond = move |wire: &mut PeerConnection| {
        let command = wire.command();
        assert_eq!(command.opcode(), 2, "Read of block 5");
        assert_eq!(command.dword(1), 1, "Read of block 5");
        assert_eq!(command.dword(10), 5, "Read of block 5");
        assert_eq!(command.dword(12) & 0xffff, 1, "two blocks");
        assert_eq!(command.sgl(), (len as u32, SGL_TRANSPORT));
        let data = pattern(len);
        let cid = command.cid();
        let mut bytes = wire.data(cid, 0, &data[..half], 0);
        bytes.extend(wire.data(cid, half as u32, &data[half..half + 4], 0));
        bytes.extend(wire.data(cid, half as u32 + 4, &data[half + 4..], LAST));
        bytes.extend(wire.response(cid, 0, 2, 0));
        if slowly { wire.send_slowly(&bytes) } else { wire.send(&bytes) }
    };
    let data = with_queue(peer_config, config, respond, move |queue| async move {
        let buffer = queue.read(NSID, Lba(5), 2, IoBuf::heap(len)).await.expect("the read succeeds");
        buffer.to_vec()
    });
    assert!(data == pattern(len), "the bytes are those that were sent");
}

#[test]
fn read_data_is_reassembled() {
    check_fragmented_read(PeerConfig::default(), config(), false);
}

#[test]
fn read_data_is_reassembled_from_single_bytes() {
    check_fragmented_read(PeerConfig::default(), config(), true);
}

#[test]
fn read_data_with_digests_and_padding_is_reassembled_from_single_bytes() {
    let (peer_config, config) = with_digests();
    check_fragmented_read(PeerConfig { padding: 40, ..peer_config }, config, true);
}

#[test]
fn large_read_is_received_directly_into_buffer() {
    const LEN: usize = 1024 * 1024;
    let respond = |wire: &mut PeerConnection| {
        let command = wire.command();
        let data = pattern(LEN);
        for (i, chunk) in data.chunks(256 * 1024).enumerate() {
            let flags = if (i + 1) * 256 * 1024 == LEN { LAST } else { 0 };
            let pdu = wire.data(command.cid(), (i * 256 * 1024) as u32, chunk, flags);
            wire.send(&pdu);
        }
        wire.succeed(&command, 0);
    };
    let data = with_queue(PeerConfig::default(), config(), respond, |queue| async move {
        queue.read(NSID, Lba(0), 256, IoBuf::heap(LEN)).await.expect("run command").to_vec()
    });
    assert!(data == pattern(LEN));
}

#[test]
fn success_flag_completes_read_when_flow_control_is_disabled() {
    let peer_config = PeerConfig { disable_flow_control: true, ..PeerConfig::default() };
    let config = HostConfig { flow_control: FlowControl::Disabled, ..config() };
    let respond = |wire: &mut PeerConnection| {
        let command = wire.command();
        let pdu = wire.data(command.cid(), 0, &pattern(4096), LAST | SUCCESS);
        wire.send(&pdu);
    };
    let data = with_queue(peer_config, config, respond, |queue| async move {
        assert!(queue.flow_control_is_disabled());
        queue.read(NSID, Lba(0), 1, IoBuf::heap(4096)).await.expect("run command").to_vec()
    });
    assert!(data == pattern(4096));
}

#[test]
fn small_writes_go_in_the_capsule() {
    let (peer_config, config) = with_digests();
    let respond = |wire: &mut PeerConnection| {
        let command = wire.command();
        assert_eq!(command.opcode(), 1, "data at an offset in the capsule");
        assert_eq!(command.sgl(), (8192, SGL_IN_CAPSULE));
        assert!(command.data == pattern(8192));
        assert_eq!(command.dword(12), 1 << 30 | 1, "FUA, two blocks");
        wire.succeed(&command, 0);
    };
    with_queue(PeerConfig { alignment: 15, ..peer_config }, config, respond, |queue| async move {
        let payload = Payload::copy_of(&pattern(8192));
        queue.write(NSID, Lba(0), 2, payload, ashlar_initiator::Fua::Yes).await.expect("run command");
    });
}

#[test]
fn large_writes_answer_every_r2t_in_order_and_within_maxh2cdata() {
    const LEN: u32 = 64 * 1024;
    let (peer_config, config) = with_digests();
    let respond = |wire: &mut PeerConnection| {
        let command = wire.command();
        assert_eq!(command.sgl(), (LEN, SGL_TRANSPORT));
        assert!(command.data.is_empty());
        // Three outstanding at once, of sizes that MAXH2CDATA (8192) does and does not divide.
        let requests = [(1, 0, 4), (2, 4, 20_000), (3, 20_004, LEN - 20_004)];
        for (ttag, offset, len) in requests {
            let pdu = wire.r2t(command.cid(), ttag, offset, len);
            wire.send(&pdu);
        }
        for (ttag, offset, len) in requests {
            let mut position = offset;
            while position < offset + len {
                let data_pdu = wire.host_data();
                assert_eq!(data_pdu.cid, command.cid());
                assert_eq!(data_pdu.ttag, ttag);
                assert_eq!(data_pdu.offset, position);
                assert!(data_pdu.data.len() <= 8192, "MAXH2CDATA");
                assert!(
                    data_pdu.data
                        == pattern(LEN as usize)[position as usize..position as usize + data_pdu.data.len()]
                );
                position += data_pdu.data.len() as u32;
                assert_eq!(data_pdu.last, position == offset + len, "LAST ends each R2T");
            }
        }
        wire.succeed(&command, 0);
    };
    with_queue(peer_config, config, respond, |queue| async move {
        let payload = Payload::copy_of(&pattern(LEN as usize));
        queue.write(NSID, Lba(0), 16, payload, ashlar_initiator::Fua::No).await.expect("run command");
    });
}

#[test]
fn fused_pair_is_adjacent_while_others_submit() {
    let respond = |wire: &mut PeerConnection| {
        let commands: Vec<_> = (0..22).map(|_| wire.command()).collect();
        let first = commands.iter().position(|command| command.sqe[1] & 3 == 1).expect("the first half");
        assert_eq!(commands[first].opcode(), 5, "Compare");
        assert_eq!(commands[first + 1].opcode(), 1, "then Write");
        assert_eq!(commands[first + 1].sqe[1] & 3, 2, "then Write");
        for command in &commands {
            wire.succeed(command, 0);
        }
    };
    with_queue(PeerConfig::default(), config(), respond, |queue| async move {
        let mut flushes = Vec::new();
        for _ in 0..10 {
            flushes.push(queue.submit(ashlar_nvme::nvm::flush(ashlar_nvme::CommandId(0), NSID), Data::None));
        }
        let mut pending = Vec::new();
        for flush in flushes {
            pending.push(flush.await.expect("submit command"));
        }
        let expected = Payload::copy_of(&pattern(4096));
        let new = Payload::copy_of(&pattern(4096));
        let pair = queue.clone();
        let pair = ashlar_reactor::spawn_join(async move {
            pair.compare_and_write(NSID, Lba(0), 1, expected, new).await
        });
        ashlar_reactor::yield_now().await;
        for _ in 0..10 {
            let flush = ashlar_nvme::nvm::flush(ashlar_nvme::CommandId(0), NSID);
            pending.push(queue.submit(flush, Data::None).await.expect("submit command"));
        }
        for flush in pending {
            flush.await.expect("run command");
        }
        pair.await.expect("join task").expect("run command");
    });
}

#[test]
fn error_status_is_reported_and_queue_stays_usable() {
    let respond = |wire: &mut PeerConnection| {
        let command = wire.command();
        // LBA Out of Range with DNR and More: the field is shifted by the phase bit.
        let response =
            wire.response(command.cid(), 5, 1, Status::LBA_OUT_OF_RANGE.code() | 1 << 14 | 1 << 13);
        wire.send(&response);
        let command = wire.command();
        wire.succeed(&command, 0);
    };
    let error = with_queue(PeerConfig::default(), config(), respond, |queue| async move {
        let error = queue.flush(NSID).await.expect_err("command should fail");
        queue.flush(NSID).await.expect("the next one succeeds");
        error
    });
    let HostError::Command(error) = error else { panic!("{error}") };
    assert_eq!(error.status(), Status::LBA_OUT_OF_RANGE);
    assert!(error.dnr());
    assert!(error.more());
    assert_eq!(error.result, 5);
}

#[test]
fn data_digest_mismatch_fails_only_its_command() {
    let (peer_config, config) = with_digests();
    let respond = |wire: &mut PeerConnection| {
        let command = wire.command();
        let mut pdu = wire.data(command.cid(), 0, &pattern(4096), LAST);
        pdu[100] ^= 1;
        wire.send(&pdu);
        wire.succeed(&command, 0);
        let command = wire.command();
        wire.succeed(&command, 0);
    };
    with_queue(peer_config, config, respond, |queue| async move {
        let error = queue.read(NSID, Lba(0), 1, IoBuf::heap(4096)).await.expect_err("command should fail");
        assert!(matches!(error, HostError::DataDigest), "{error}");
        queue.flush(NSID).await.expect("flush after digest mismatch");
    });
}

#[test]
fn write_with_early_error_response_still_sends_requested_data() {
    let respond = |wire: &mut PeerConnection| {
        let command = wire.command();
        let mut bytes = wire.r2t(command.cid(), 9, 0, 16 * 1024);
        bytes.extend(wire.response(command.cid(), 0, 1, Status::TRANSIENT_TRANSPORT_ERROR.code()));
        wire.send(&bytes);
        let data: u32 = (0..2).map(|_| wire.host_data().data.len() as u32).sum();
        assert_eq!(data, 16 * 1024);
        let command = wire.command();
        wire.succeed(&command, 0);
    };
    with_queue(PeerConfig::default(), config(), respond, |queue| async move {
        let payload = Payload::copy_of(&pattern(16 * 1024));
        let error = queue.write(NSID, Lba(0), 4, payload, ashlar_initiator::Fua::No).await;
        assert_eq!(error.expect_err("command should fail").status(), Some(Status::TRANSIENT_TRANSPORT_ERROR));
        queue.flush(NSID).await.expect("flush after failed write");
    });
}

#[test]
fn commands_beyond_queue_depth_wait_for_a_slot() {
    let respond = |wire: &mut PeerConnection| {
        let mut waiting = Vec::new();
        for _ in 0..3 {
            waiting.push(wire.command());
        }
        for _ in 0..7 {
            let command = waiting.remove(0);
            wire.succeed(&command, 0);
            waiting.push(wire.command());
        }
        for command in waiting {
            wire.succeed(&command, 0);
        }
    };
    let config = HostConfig { queue_entries: 4, ..config() };
    with_queue(PeerConfig::default(), config, respond, |queue| async move {
        assert_eq!(queue.depth(), 3, "one entry stays empty");
        let flushes: Vec<_> = (0..10)
            .map(|_| {
                let queue = queue.clone();
                ashlar_reactor::spawn_join(async move { queue.flush(NSID).await })
            })
            .collect();
        for flush in flushes {
            flush.await.expect("join task").expect("run command");
        }
    });
}

// ---- the handler ----

/// Issues a fixed number of reads at queue depth 2.
struct Reader {
    remaining: u32,
    seen: Rc<RefCell<Vec<(u64, u32, usize)>>>,
    done: Vec<(u64, Outcome)>,
}

impl Reader {
    fn submit(&mut self, queue: &mut Submitter<'_>) {
        if self.remaining > 0 {
            self.remaining -= 1;
            let token = Token(u64::from(self.remaining));
            queue.read(token, NSID, Lba(0), 1, 4096, Sink::Handler).expect("submit command");
        }
    }
}

impl Handler for Reader {
    fn begin(&mut self, queue: &mut Submitter<'_>) {
        self.submit(queue);
        self.submit(queue);
        assert_eq!(queue.outstanding(), 2);
    }

    fn data(&mut self, token: Token, offset: u32, bytes: &[u8]) {
        assert!(bytes == &pattern(4096)[offset as usize..offset as usize + bytes.len()]);
        self.seen.borrow_mut().push((token.0, offset, bytes.len()));
    }

    fn complete(&mut self, queue: &mut Submitter<'_>, done: CompletedCommand) {
        self.done.push((done.token.0, done.outcome));
        self.submit(queue);
    }
}

#[test]
fn handler_sees_all_data_and_every_completion() {
    let respond = |wire: &mut PeerConnection| {
        for _ in 0..10 {
            let command = wire.command();
            let mut bytes = wire.data(command.cid(), 0, &pattern(4096), LAST);
            bytes.extend(wire.response(command.cid(), 0, 1, 0));
            wire.send(&bytes);
        }
    };
    with_queue(PeerConfig::default(), config(), respond, |queue| async move {
        let seen = Rc::new(RefCell::new(Vec::new()));
        let reader = Reader { remaining: 10, seen: Rc::clone(&seen), done: Vec::new() };
        let (result, reader) = queue.run(reader).await;
        result.expect("run handler");
        assert_eq!(reader.done.len(), 10);
        assert!(reader.done.iter().all(|(_, outcome)| matches!(outcome, Outcome::Completed(field)
            if field.status().is_success())));
        assert_eq!(seen.borrow().iter().map(|(_, _, len)| len).sum::<usize>(), 10 * 4096);
    });
}

#[test]
fn handler_receives_completion_for_each_lost_command() {
    let respond = |wire: &mut PeerConnection| {
        wire.command();
        wire.command();
    };
    with_queue(PeerConfig::default(), config(), respond, |queue| async move {
        let reader = Reader { remaining: 2, seen: Rc::default(), done: Vec::new() };
        let (result, reader) = queue.run(reader).await;
        assert!(result.expect_err("connection should be lost").is_lost());
        assert_eq!(reader.done, [(1, Outcome::Lost), (0, Outcome::Lost)]);
    });
}

// ---- protocol violations ----

/// Sends an 8 KiB Read, responds with the given bytes, and checks that the host terminates the connection with
/// `reason`. Returns the reported violation.
fn read_violation(
    respond: impl FnOnce(&mut PeerConnection, u16) -> Vec<u8> + Send + 'static,
    reason: FatalErrorStatus,
) -> ProtocolError {
    read_violation_with(PeerConfig::default(), config(), respond, reason)
}

fn read_violation_with(
    peer_config: PeerConfig,
    config: HostConfig,
    respond: impl FnOnce(&mut PeerConnection, u16) -> Vec<u8> + Send + 'static,
    reason: FatalErrorStatus,
) -> ProtocolError {
    let script = move |wire: &mut PeerConnection| {
        let command = wire.command();
        let bytes = respond(wire, command.cid());
        wire.send(&bytes);
        let rest = wire.read_to_end();
        assert!(rest.len() >= 24, "expected a termination request before the close");
        assert_eq!(rest[0], 2, "H2CTermReq");
        assert_eq!(rest[2], 24, "H2CTermReq");
        assert_eq!(u16::from_le_bytes([rest[8], rest[9]]), reason.code(), "FES");
    };
    with_queue(peer_config, config, script, |queue| async move {
        let error =
            queue.read(NSID, Lba(0), 2, IoBuf::heap(8192)).await.expect_err("queue should disconnect");
        let HostError::ConnectionLost { cause: DisconnectReason::Protocol(error), .. } = error else {
            panic!("{error}");
        };
        assert!(queue.flush(NSID).await.expect_err("queue should stay disconnected").is_lost());
        error
    })
}

#[test]
fn unknown_pdu_type_is_fatal() {
    let error = read_violation(|_, _| vec![0x0b; 24], FatalErrorStatus::SequenceError);
    assert_eq!(error, ProtocolError::UnexpectedPdu { kind: 0x0b });
}

#[test]
fn response_to_unknown_command_is_fatal() {
    let error = read_violation(
        |wire, cid| wire.response(cid ^ 0x1000, 0, 1, 0),
        FatalErrorStatus::InvalidHeaderField,
    );
    assert!(matches!(error, ProtocolError::UnknownCommand { kind: 5, .. }), "{error}");
}

#[test]
fn duplicate_response_is_fatal() {
    let respond = |wire: &mut PeerConnection| {
        let first = wire.command();
        wire.succeed(&first, 0);
        let second = wire.command();
        assert_ne!(first.cid(), second.cid(), "an identifier is not reused at once");
        wire.succeed(&first, 0);
        wire.read_to_end();
    };
    with_queue(PeerConfig::default(), config(), respond, |queue| async move {
        queue.flush(NSID).await.expect("the first succeeds");
        let error = queue.flush(NSID).await.expect_err("queue should disconnect");
        let cause = match error {
            HostError::ConnectionLost { cause, .. } => cause,
            other => panic!("{other}"),
        };
        assert!(matches!(cause, DisconnectReason::Protocol(ProtocolError::UnknownCommand { .. })), "{cause}");
    });
}

#[test]
fn data_beyond_transfer_length_is_fatal() {
    let error =
        read_violation(|wire, cid| wire.data(cid, 0, &pattern(8196), LAST), FatalErrorStatus::DataOutOfRange);
    assert!(matches!(error, ProtocolError::OutOfRange { len: 8196, total: 8192, .. }), "{error}");
}

#[test]
fn out_of_order_data_is_fatal() {
    let error = read_violation(
        |wire, cid| wire.data(cid, 4096, &pattern(4096), LAST),
        FatalErrorStatus::DataOutOfRange,
    );
    assert!(matches!(error, ProtocolError::OutOfRange { offset: 4096, expected: 0, .. }), "{error}");
}

#[test]
fn duplicate_data_is_fatal() {
    let respond = |wire: &mut PeerConnection, cid| {
        let mut bytes = wire.data(cid, 0, &pattern(4096), 0);
        bytes.extend(wire.data(cid, 0, &pattern(4096), 0));
        bytes
    };
    let error = read_violation(respond, FatalErrorStatus::DataOutOfRange);
    assert!(matches!(error, ProtocolError::OutOfRange { offset: 0, expected: 4096, .. }), "{error}");
}

#[test]
fn early_last_flag_is_fatal() {
    let error = read_violation(
        |wire, cid| wire.data(cid, 0, &pattern(4096), LAST),
        FatalErrorStatus::InvalidHeaderField,
    );
    assert!(matches!(error, ProtocolError::LastFlag { .. }), "{error}");
}

#[test]
fn missing_last_flag_is_fatal() {
    let error = read_violation(
        |wire, cid| wire.data(cid, 0, &pattern(8192), 0),
        FatalErrorStatus::InvalidHeaderField,
    );
    assert!(matches!(error, ProtocolError::LastFlag { .. }), "{error}");
}

#[test]
fn success_flag_with_flow_control_is_fatal() {
    let respond = |wire: &mut PeerConnection, cid| wire.data(cid, 0, &pattern(8192), LAST | SUCCESS);
    let error = read_violation(respond, FatalErrorStatus::InvalidHeaderField);
    assert!(matches!(error, ProtocolError::SuccessFlag { .. }), "{error}");
}

#[test]
fn success_flag_is_fatal_if_disabling_flow_control_was_not_granted() {
    let config = HostConfig { flow_control: FlowControl::Disabled, ..config() };
    let respond = |wire: &mut PeerConnection, cid| wire.data(cid, 0, &pattern(8192), LAST | SUCCESS);
    let error =
        read_violation_with(PeerConfig::default(), config, respond, FatalErrorStatus::InvalidHeaderField);
    assert!(matches!(error, ProtocolError::SuccessFlag { .. }), "{error}");
}

#[test]
fn success_with_missing_data_is_fatal() {
    let respond = |wire: &mut PeerConnection, cid| {
        let mut bytes = wire.data(cid, 0, &pattern(4096), 0);
        bytes.extend(wire.response(cid, 0, 1, 0));
        bytes
    };
    let error = read_violation(respond, FatalErrorStatus::SequenceError);
    assert!(matches!(error, ProtocolError::ShortTransfer { transferred: 4096, total: 8192, .. }), "{error}");
}

#[test]
fn r2t_for_read_is_fatal() {
    let error = read_violation(|wire, cid| wire.r2t(cid, 1, 0, 4096), FatalErrorStatus::InvalidHeaderField);
    assert!(matches!(error, ProtocolError::WrongDirection { kind: 9, .. }), "{error}");
}

#[test]
fn out_of_range_sqhd_is_fatal() {
    let respond =
        |wire: &mut PeerConnection, cid| wire.response(cid, 0, 128, Status::LBA_OUT_OF_RANGE.code());
    let error = read_violation(respond, FatalErrorStatus::InvalidHeaderField);
    assert!(matches!(error, ProtocolError::Sqhd { sqhd: 128, entries: 128, .. }), "{error}");
}

#[test]
fn header_digest_mismatch_is_fatal() {
    let (peer_config, config) = with_digests();
    let respond = |wire: &mut PeerConnection, cid| {
        let mut bytes = wire.response(cid, 0, 1, Status::LBA_OUT_OF_RANGE.code());
        bytes[12] ^= 1;
        bytes
    };
    let error = read_violation_with(peer_config, config, respond, FatalErrorStatus::HeaderDigestError);
    assert!(matches!(error, ProtocolError::HeaderDigest { kind: 5, .. }), "{error}");
}

/// Like [`read_violation`], for a 64 KiB Write. Does not check for a termination request.
fn write_violation(
    respond: impl FnOnce(&mut PeerConnection, u16) -> Vec<u8> + Send + 'static,
) -> ProtocolError {
    let script = move |wire: &mut PeerConnection| {
        let command = wire.command();
        let bytes = respond(wire, command.cid());
        wire.send(&bytes);
        wire.read_to_end();
    };
    let config = HostConfig { r2t_max: 2, ..config() };
    with_queue(PeerConfig::default(), config, script, |queue| async move {
        let payload = Payload::copy_of(&pattern(64 * 1024));
        let error = queue.write(NSID, Lba(0), 16, payload, ashlar_initiator::Fua::No).await;
        match error.expect_err("queue should disconnect") {
            HostError::ConnectionLost { cause: DisconnectReason::Protocol(error), .. } => error,
            other => panic!("{other}"),
        }
    })
}

#[test]
fn r2t_beyond_transfer_length_is_fatal() {
    let error = write_violation(|wire, cid| wire.r2t(cid, 1, 0, 64 * 1024 + 4));
    assert!(matches!(error, ProtocolError::OutOfRange { kind: 9, .. }), "{error}");
}

#[test]
fn noncontiguous_r2t_is_fatal() {
    let error = write_violation(|wire, cid| wire.r2t(cid, 1, 4096, 4096));
    assert!(matches!(error, ProtocolError::OutOfRange { kind: 9, offset: 4096, .. }), "{error}");
}

#[test]
fn empty_r2t_is_fatal() {
    let error = write_violation(|wire, cid| wire.r2t(cid, 1, 0, 0));
    assert!(matches!(error, ProtocolError::Field { field: "R2TL", .. }), "{error}");
}

#[test]
fn exceeding_maxr2t_is_fatal() {
    let respond = |wire: &mut PeerConnection, cid| {
        (0..3).flat_map(|i| wire.r2t(cid, i, u32::from(i) * 4096, 4096)).collect()
    };
    let error = write_violation(respond);
    assert!(matches!(error, ProtocolError::TooManyR2ts { max: 2, .. }), "{error}");
}

#[test]
fn c2h_data_for_write_is_fatal() {
    let error = write_violation(|wire, cid| wire.data(cid, 0, &pattern(4096), 0));
    assert!(matches!(error, ProtocolError::WrongDirection { kind: 7, .. }), "{error}");
}

#[test]
fn write_success_without_r2t_is_fatal() {
    let error = write_violation(|wire, cid| wire.response(cid, 0, 1, 0));
    assert!(matches!(error, ProtocolError::ShortTransfer { transferred: 0, .. }), "{error}");
}

// ---- disconnects ----

#[test]
fn termination_request_of_the_controller_is_reported() {
    let respond = |wire: &mut PeerConnection| {
        wire.command();
        let pdu = wire.termination(1, 72);
        wire.send(&pdu);
        wire.read_to_end();
    };
    let error = with_queue(PeerConfig::default(), config(), respond, |queue| async move {
        queue.flush(NSID).await.expect_err("queue should disconnect")
    });
    let HostError::ConnectionLost {
        cause: DisconnectReason::Terminated { reason, information }, qid, ..
    } = error
    else {
        panic!("{error}");
    };
    assert_eq!(qid, Qid(1));
    assert_eq!(reason, Some(FatalErrorStatus::InvalidHeaderField));
    assert_eq!(information, 72);
}

#[test]
fn closed_connection_fails_all_outstanding_commands() {
    let respond = |wire: &mut PeerConnection| {
        wire.command();
        wire.command();
    };
    with_queue(PeerConfig::default(), config(), respond, |queue| async move {
        let other = queue.clone();
        let other = ashlar_reactor::spawn_join(async move { other.flush(NSID).await });
        let error = queue.flush(NSID).await.expect_err("connection should be lost");
        let HostError::ConnectionLost { cause, .. } = error else { panic!("{error}") };
        assert!(matches!(cause, DisconnectReason::ClosedByPeer | DisconnectReason::Io(_)), "{cause}");
        assert!(other.await.expect("join task").expect_err("connection should be lost").is_lost());
        assert!(queue.is_lost());
    });
}

#[test]
fn command_timeout_disconnects_queue() {
    let respond = |wire: &mut PeerConnection| {
        wire.command();
        wire.read_to_end();
    };
    let config = HostConfig { io_timeout: Duration::from_millis(200), ..config() };
    let error = with_queue(PeerConfig::default(), config, respond, |queue| async move {
        queue.flush(NSID).await.expect_err("connection should be lost")
    });
    let HostError::ConnectionLost { cause, .. } = error else { panic!("{error}") };
    assert!(matches!(cause, DisconnectReason::CommandTimeout(_)), "{cause}");
}

#[test]
fn dropped_future_leaves_queue_usable() {
    let respond = |wire: &mut PeerConnection| {
        let first = wire.command();
        let second = wire.command();
        wire.succeed(&second, 0);
        let third = wire.command();
        let pdu = wire.data(first.cid(), 0, &pattern(4096), LAST);
        wire.send(&pdu);
        wire.succeed(&first, 0);
        wire.succeed(&third, 0);
    };
    with_queue(PeerConfig::default(), config(), respond, |queue| async move {
        let sqe = Sqe::new(2, ashlar_nvme::CommandId(0), NSID);
        let read = queue.submit(sqe, Data::into_buffer(IoBuf::heap(4096))).await.expect("submit command");
        drop(read);
        queue.flush(NSID).await.expect("run command");
        queue.flush(NSID).await.expect("run command");
    });
}
