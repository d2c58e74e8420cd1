//! Transactions between the two state machines, with and without an attacker in between.

use ashlar_nvme::Nqn;
use zeroize::Zeroizing;

use super::message::Message;
use super::response::{Prover, Session, Transaction, Transcript};
use super::*;
use crate::{DhchapKey, DhchapKeys, Hash, TlsCredential};

const CAPACITY: usize = MESSAGE_BYTES_MAX as usize;

fn parties() -> Parties {
    let nqn = |name| Nqn::parse(&format!("nqn.2014-08.org.example:{name}")).expect("parse NQN");
    Parties { host: nqn("host"), subsystem: nqn("subsystem") }
}

/// Returns the bytes 0 to 31 as a key.
fn counting_key(transform: u8) -> DhchapKey {
    format!("DHHC-1:0{transform}:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:")
        .parse()
        .expect("parse key")
}

fn new_keys() -> DhchapKeys {
    let host = DhchapKey::generate().expect("generate key");
    let controller = DhchapKey::generate().expect("generate key");
    DhchapKeys { host, controller: Some(controller) }
}

fn one_way(keys: &DhchapKeys) -> DhchapKeys {
    DhchapKeys { controller: None, ..keys.clone() }
}

/// A controller, and the events that it has reported.
struct Controller {
    authenticator: Authenticator,
    keys: Vec<DhchapKeys>,
    algorithms: Algorithms,
    events: Vec<Event>,
}

impl Controller {
    fn new(keys: &[&DhchapKeys], hash: Hash, group: DhGroup) -> Self {
        Self {
            authenticator: Authenticator::new(parties()),
            keys: keys.iter().copied().cloned().collect(),
            algorithms: Algorithms { hashes: vec![hash], groups: vec![group] },
            events: Vec::new(),
        }
    }

    fn fast(keys: &[&DhchapKeys]) -> Self {
        Self::new(keys, Hash::Sha256, DhGroup::Null)
    }

    fn send(&mut self, message: &[u8]) {
        self.events.extend(self.authenticator.send(message, &self.keys, &self.algorithms));
    }

    fn exchange(&mut self, message: &[u8]) -> Vec<u8> {
        self.send(message);
        let (answer, event) = self.authenticator.receive(CAPACITY);
        self.events.extend(event);
        answer
    }

    /// Runs a transaction in which `tamper` can change each of the first four messages, given its index.
    fn run_with(
        &mut self,
        keys: &DhchapKeys,
        mut tamper: impl FnMut(usize, &mut Vec<u8>),
    ) -> Result<Option<TlsCredential>, HostFailure> {
        let parties = parties();
        let host = HostTransaction::new(&parties, keys, 7);
        let mut pass = |index, mut message| {
            tamper(index, &mut message);
            message
        };
        let challenge = self.exchange(&pass(0, host.negotiate()));
        let (reply, awaiting) = host.reply(&pass(1, challenge))?;
        let success1 = self.exchange(&pass(2, reply));
        let HostSuccess { success2, generated } = awaiting.finish(&pass(3, success1))?;
        if let Some(success2) = success2 {
            assert_eq!(self.events, [], "a bidirectional transaction ends only with Success2");
            self.send(&success2);
        }
        Ok(generated)
    }

    fn run(&mut self, keys: &DhchapKeys) -> Result<Option<TlsCredential>, HostFailure> {
        self.run_with(keys, |_, _| {})
    }

    fn assert_accepts(&mut self, keys: &DhchapKeys) {
        assert_eq!(self.run(keys), Ok(None));
        let expected = Authenticated { key: keys.host.clone(), generated: None };
        assert_eq!(std::mem::take(&mut self.events), [Event::Authenticated(expected)]);
    }

    fn assert_refused(&self, failure: Failure) {
        assert_eq!(self.events, [Event::Failed(failure)]);
        assert!(self.authenticator.is_closed());
    }
}

/// The expected values were computed from the specification's formulas with Python's `hmac` module.
#[test]
fn responses_match_known_answers() {
    let response = |prover, transform, key: Option<Vec<u8>>| {
        let hash = Hash::Sha256;
        let key = key.map(Zeroizing::new);
        let session = Session { hash, key, c1: vec![1; 32], c2: Some(vec![2; 32]) };
        let transaction = Transaction { id: 7, secure_channel: 0 };
        let transcript = Transcript { parties: &parties(), transaction, session: &session };
        let response = transcript.response(prover, &counting_key(transform), 0x0102_0304).expect("compute");
        response.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    assert_eq!(
        response(Prover::Host, 0, None),
        "24d7c52274e5b3fb4adefb9440fcc73d61225b3aa6e18583948308195055c600"
    );
    assert_eq!(
        response(Prover::Controller, 3, Some(vec![3; 32])),
        "85c03a4307dcabc477510821ee9ac4c69cb23bb9da7b26b2dbd1e1c1c0e920ad"
    );
}

#[test]
fn every_hash_and_group_authenticates_in_both_modes() {
    let keys = new_keys();
    for (hash, group) in Hash::ALL.into_iter().cycle().zip(DhGroup::ALL) {
        let mut controller = Controller::new(&[&keys], hash, group);
        controller.assert_accepts(&keys);
        controller.assert_accepts(&one_way(&keys));
    }
}

#[test]
fn transform_is_part_of_the_key() {
    let keys = [0, 1, 2, 3].map(|transform| DhchapKeys { host: counting_key(transform), controller: None });
    for accepted in &keys {
        for used in &keys {
            assert_eq!(Controller::fast(&[accepted]).run(used).is_ok(), accepted == used);
        }
    }
}

#[test]
fn current_and_previous_key_are_accepted_and_no_other() {
    let current = new_keys();
    let previous = new_keys();
    let mut controller = Controller::fast(&[&current, &previous]);
    controller.assert_accepts(&previous);
    controller.assert_accepts(&current);
    assert_eq!(controller.run(&new_keys()), Err(HostFailure::Refused(Explanation::Failed)));
    assert!(controller.run(&current).is_err(), "a connection gets no second attempt");
    controller.assert_refused(Failure::WrongKey);
}

#[test]
fn host_rejects_a_controller_that_does_not_prove_its_key() {
    let keys = new_keys();
    let impostor = DhchapKeys { host: keys.host.clone(), ..new_keys() };
    let rejected = Err(HostFailure::Rejected(Explanation::Failed));
    let mut controller = Controller::fast(&[&impostor]);
    assert_eq!(controller.run(&keys), rejected);
    controller.send(&HostTransaction::new(&parties(), &keys, 7).failure(Explanation::Failed));
    assert_eq!(controller.events, [Event::Failed(Failure::RejectedByHost)]);
    assert!(!controller.authenticator.is_closed());

    let omit_response = |index, message: &mut Vec<u8>| {
        if index == 3 {
            *message = Message::Success1 { length: 32, response: None }.encode(7);
        }
    };
    assert_eq!(Controller::fast(&[&keys]).run_with(&keys, omit_response), rejected);

    let mut controller = Controller::fast(&[&one_way(&keys)]);
    assert_eq!(controller.run(&keys), Err(HostFailure::Refused(Explanation::Failed)));
    controller.assert_refused(Failure::NoControllerKey);
}

#[test]
fn replayed_messages_are_refused() {
    let keys = new_keys();
    let mut recorded = Vec::new();
    let record = |_, message: &mut Vec<u8>| recorded.push(message.clone());
    Controller::fast(&[&keys]).run_with(&keys, record).expect("authenticate");

    let mut controller = Controller::fast(&[&keys]);
    controller.exchange(&recorded[0]);
    controller.exchange(&recorded[2]);
    controller.assert_refused(Failure::WrongKey);

    let parties = parties();
    let rejected = Err(HostFailure::Rejected(Explanation::Failed));
    let (_, awaiting) = HostTransaction::new(&parties, &keys, 7).reply(&recorded[1]).expect("reply");
    assert_eq!(awaiting.finish(&recorded[3]), rejected);
}

#[test]
fn steps_cannot_be_skipped() {
    let parties = parties();
    let keys = new_keys();
    let negotiate = HostTransaction::new(&parties, &keys, 7).negotiate();
    for steps in 0..3 {
        let mut controller = Controller::fast(&[&keys]);
        match steps {
            0 => {}
            1 => controller.send(&negotiate),
            _ => {
                controller.exchange(&negotiate);
            }
        }
        controller.exchange(&Message::Success2.encode(7));
        controller.assert_refused(Failure::InvalidMessage);
    }
}

#[test]
fn unacceptable_offers_are_explained() {
    let keys = new_keys();
    for (offset, value, explanation) in [
        (6, 0xEE, Explanation::ConcatenationMismatch),
        (8, 2, Explanation::ProtocolUnusable),
        (10, 0, Explanation::HashUnusable),
        (11, 0, Explanation::GroupUnusable),
    ] {
        let mut controller = Controller::fast(&[&keys]);
        let result = controller.run_with(&keys, |index, message| {
            if index == 0 {
                message[offset] = value;
            }
        });
        assert_eq!(result, Err(HostFailure::Refused(explanation)));
        controller.assert_refused(Failure::Unsupported);
    }
}

#[test]
fn truncated_messages_fail_the_transaction() {
    let keys = new_keys();
    for (truncated, length) in [72, 48, 80, 48].into_iter().enumerate() {
        for length in 0..length {
            let truncate = |index, message: &mut Vec<u8>| {
                if index == truncated {
                    message.truncate(length);
                }
            };
            assert!(Controller::fast(&[&keys]).run_with(&keys, truncate).is_err(), "{truncated} at {length}");
        }
    }
}

#[test]
fn concatenation_cannot_be_skipped_stripped_or_weakened() {
    let keys = new_keys();
    let parties = parties();
    let negotiate = HostTransaction::new(&parties, &keys, 7).with_concatenation().negotiate();
    for (hash, group) in [(Hash::Sha512, DhGroup::Ffdhe2048), (Hash::Sha256, DhGroup::Null)] {
        let mut controller = Controller::new(&[&keys], hash, group);
        controller.exchange(&negotiate);
        controller.assert_refused(Failure::Unsupported);
    }

    let mut controller = Controller::fast(&[&keys]);
    controller.authenticator.require_concatenation();
    assert_eq!(controller.run(&keys), Err(HostFailure::Refused(Explanation::ConcatenationMismatch)));
    controller.assert_refused(Failure::TlsRequired);

    let mut controller = Controller::fast(&[&keys]);
    let mut stripped = negotiate;
    stripped[6] = 0;
    let host = HostTransaction::new(&parties, &keys, 7).with_concatenation();
    let (reply, _) = host.reply(&controller.exchange(&stripped)).expect("reply");
    controller.exchange(&reply);
    controller.assert_refused(Failure::WrongKey);
}
