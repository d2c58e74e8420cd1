//! Runs DH-HMAC-CHAP between our host's state machine and a real target, with an attacker in between.
//!
//! The input is a byte of options and a list of steps: a kind, and a patch for the message that it sends or receives.
//! No other command may succeed before the host has sent a fresh reply with the right key, and the host must not accept
//! a controller that has the wrong key.

use std::sync::{Arc, LazyLock};

use ashlar_auth::dhchap::{AwaitingSuccess, HostTransaction, Parties};
use ashlar_auth::{DhchapKey, DhchapKeys, HostKeys, SecurityPolicy};
use ashlar_nvme::Nqn;

use crate::host::{Connection, HOST, SUBSYSTEM, Server, Sgl, command};
use crate::input::{Input, overwrite, string};
use crate::outcome::Outcome;

/// Options. The upper bits select the hash function.
const WRONG_HOST_KEY: u8 = 1;
const WRONG_CONTROLLER_KEY: u8 = 2;
const BIDIRECTIONAL: u8 = 4;
const FFDHE_2048: u8 = 8;

/// Sends a Negotiate message.
const NEGOTIATE: u8 = 0;
/// Receives a message and passes it to the host's state machine.
const RECEIVE: u8 = 1;
/// Sends the host's next message.
const SEND: u8 = 2;
/// Sends a Reply that was accepted on an earlier connection.
const REPLAY: u8 = 3;
/// Sends a Property Get.
const COMMAND: u8 = 4;
const KINDS: u8 = 5;

/// Flag of a step whose patch replaces the rest of the message.
const REPLACE: u8 = 0x40;
/// Flag of a step whose patch applies to the submission entry.
const PATCH_COMMAND: u8 = 0x80;

/// More than the target allows before authentication.
const STEPS_MAX: usize = 20;

const TRANSACTION: u8 = 7;
const ASYNC_EVENT_REQUEST: u8 = 0x0C;
const FABRICS: u8 = 0x7F;
const PROPERTY_GET: u8 = 4;
const AUTHENTICATION_SEND: u8 = 5;
const AUTHENTICATION_RECEIVE: u8 = 6;

struct Fixture {
    server: Server,
    parties: Parties,
    host_key: DhchapKey,
    controller_key: DhchapKey,
    /// A key that the target does not know.
    wrong_key: DhchapKey,
    recorded_reply: Vec<u8>,
}

/// The result of running a script on one connection.
struct Conversation {
    /// Whether a command other than an authentication command succeeded.
    has_succeeded: bool,
    /// The host's last Reply message.
    reply: Vec<u8>,
}

static FIXTURE: LazyLock<Fixture> = LazyLock::new(|| {
    let host = Nqn::parse(HOST).expect("parse NQN");
    let subsystem = Nqn::parse(SUBSYSTEM).expect("parse NQN");
    let host_key = DhchapKey::generate().expect("generate key");
    let controller_key = DhchapKey::generate().expect("generate key");
    let wrong_key = DhchapKey::generate().expect("generate key");
    let dhchap = vec![DhchapKeys { host: host_key.clone(), controller: Some(controller_key.clone()) }];
    let hosts = [(host.clone(), Arc::new(HostKeys { dhchap, ..HostKeys::default() }))].into();
    let server = Server::start(SecurityPolicy { hosts, ..SecurityPolicy::default() });
    let mut fixture = Fixture {
        server,
        parties: Parties { host, subsystem },
        host_key,
        controller_key,
        wrong_key,
        recorded_reply: Vec::new(),
    };
    fixture.recorded_reply = fixture.converse(&script(0, &[NEGOTIATE, RECEIVE, SEND, RECEIVE])).reply;
    fixture
});

/// Returns a Negotiate message that offers one hash function and one group (NVMe Base 2.0 §8.13.4.1).
fn negotiate(options: u8) -> Vec<u8> {
    let mut message = vec![0; 72];
    overwrite(&mut message, 4, &[TRANSACTION, 0, 0, 1, 1, 0, 1, 1, (options >> 4) % 3 + 1]);
    message[42] = u8::from(options & FFDHE_2048 != 0);
    message
}

fn transfer(fctype: u8, sgl: Sgl) -> [u8; 64] {
    let (Sgl::Capsule(len) | Sgl::Transport(len)) = sgl;
    command(FABRICS, fctype, sgl, &[[0, 1, 1, 0xE9], len.to_le_bytes()].concat())
}

impl Fixture {
    /// Returns the keys that the host uses with these options.
    fn keys(&self, options: u8) -> DhchapKeys {
        let host = if options & WRONG_HOST_KEY == 0 { &self.host_key } else { &self.wrong_key };
        let controller = if options & BIDIRECTIONAL == 0 {
            None
        } else if options & WRONG_CONTROLLER_KEY == 0 {
            Some(self.controller_key.clone())
        } else {
            Some(self.wrong_key.clone())
        };
        DhchapKeys { host: host.clone(), controller }
    }

    fn converse(&self, input: &[u8]) -> Conversation {
        let mut input = Input(input);
        let options = input.u8();
        let keys = self.keys(options);
        let host = HostTransaction::new(&self.parties, &keys, TRANSACTION.into());
        let mut connection = Connection::open(&self.server, 0).expect("connect");
        connection.connect(SUBSYSTEM, 0xFFFF, 0, 0).expect("connect admin queue");

        let mut next = Vec::new();
        let mut reply = Vec::new();
        let mut awaiting = None::<AwaitingSuccess<'_>>;
        let mut has_proved_key = false;
        let mut has_succeeded = false;
        for _ in 0..STEPS_MAX {
            if input.is_empty() {
                break;
            }
            let [step, offset] = input.array();
            let bytes = input.string();
            let kind = (step & !(REPLACE | PATCH_COMMAND)) % KINDS;
            let offset = usize::from(offset);
            let patch = |mut message: Vec<u8>| {
                if step & PATCH_COMMAND == 0 {
                    if step & REPLACE != 0 {
                        message.resize(offset + bytes.len(), 0);
                    }
                    overwrite(&mut message, offset, bytes);
                }
                message
            };
            let data = match kind {
                NEGOTIATE => patch(negotiate(options)),
                SEND => patch(next.clone()),
                REPLAY => patch(self.recorded_reply.clone()),
                _ => Vec::new(),
            };
            let mut sqe = match kind {
                RECEIVE => transfer(AUTHENTICATION_RECEIVE, Sgl::Transport(4096)),
                COMMAND => command(FABRICS, PROPERTY_GET, Sgl::Transport(0), &[0, 0, 0, 0, 0x1C]),
                _ => transfer(AUTHENTICATION_SEND, Sgl::Capsule(data.len() as u32)),
            };
            if step & PATCH_COMMAND != 0 {
                overwrite(&mut sqe, offset % 64, bytes);
            }
            if sqe[0] == ASYNC_EVENT_REQUEST {
                continue;
            }
            has_proved_key |= kind == SEND && !reply.is_empty() && options & WRONG_HOST_KEY == 0;
            let Some(response) = connection.execute(&sqe, &data) else { break };
            if !matches!((sqe[0], sqe[4]), (FABRICS, AUTHENTICATION_SEND | AUTHENTICATION_RECEIVE)) {
                has_succeeded |= response.completion().is_some_and(|(_, has_succeeded)| has_succeeded);
                assert!(has_proved_key || !has_succeeded, "a command succeeded without authentication");
            }
            if kind != RECEIVE {
                continue;
            }
            let message = patch(response.data);
            if let Some(Ok(success)) = awaiting.take().map(|state| state.finish(&message)) {
                assert!(
                    keys.controller.is_none() || options & WRONG_CONTROLLER_KEY == 0,
                    "accepted a wrong key"
                );
                next = success.success2.unwrap_or_default();
            } else if let Ok((message, state)) = host.reply(&message) {
                next = message.clone();
                reply = message;
                awaiting = Some(state);
            }
        }
        drop(connection);
        self.server.wait_until_idle();
        Conversation { has_succeeded, reply }
    }
}

pub(crate) fn run(input: &[u8]) -> Outcome {
    Outcome::accepted_if(FIXTURE.converse(input).has_succeeded)
}

fn script(options: u8, steps: &[u8]) -> Vec<u8> {
    let steps = steps.iter().flat_map(|step| [&[*step, 0], &string(&[])[..]].concat());
    std::iter::once(options).chain(steps).collect()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let one_way = [NEGOTIATE, RECEIVE, SEND, RECEIVE];
    vec![
        script(0, &[&[COMMAND], &one_way[..], &[COMMAND, NEGOTIATE, RECEIVE, REPLAY, RECEIVE]].concat()),
        script(0x10 | FFDHE_2048, &[&one_way[..], &[COMMAND]].concat()),
        script(0x20 | BIDIRECTIONAL, &[&one_way[..], &[SEND, COMMAND], &one_way, &[SEND]].concat()),
    ]
}
