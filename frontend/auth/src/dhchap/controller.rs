//! The controller's side of DH-HMAC-CHAP: one state machine per queue, for any number of transactions.

use std::fmt;

use super::failure::{Failure, Refusal};
use super::group::{DhGroup, KeyPair};
use super::message::{Challenge, Explanation, Message, Offer, Reply, transaction_id};
use super::response::{
    NEW_TLS_PSK, NO_CONCATENATION, Parties, Prover, REPLACE_TLS_PSK, Session, Transaction, Transcript,
    new_challenge,
};
use crate::keys::{DhchapKey, Hash};
use crate::policy::{DhchapKeys, TlsCredential};

/// The algorithms that a controller accepts. It selects the first of each list that the host offers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Algorithms {
    /// Hash functions.
    pub hashes: Vec<Hash>,
    /// Diffie-Hellman groups.
    pub groups: Vec<DhGroup>,
}

impl Default for Algorithms {
    /// Accepts everything and prefers what is cheapest, except that the null group comes last.
    fn default() -> Self {
        let mut groups = DhGroup::ALL.to_vec();
        groups.rotate_left(1);
        Self { hashes: Hash::ALL.to_vec(), groups }
    }
}

/// The result of a successful transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authenticated {
    /// The key that the host proved to know.
    pub key: DhchapKey,
    /// The PSK for TLS, if the host asked for secure channel concatenation.
    pub generated: Option<TlsCredential>,
}

/// The end of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Authenticated(Authenticated),
    /// The transaction failed. See [`Authenticator::is_closed`] for what follows.
    Failed(Failure),
}

/// The controller's secrets between Challenge and Reply.
struct Challenged {
    hash: Hash,
    pair: KeyPair,
    challenge: Vec<u8>,
    sequence: u32,
}

enum State {
    Idle,
    /// The host must fetch the message, which leads to the next state.
    Sending(Vec<u8>, Box<State>),
    AwaitingReply(Challenged),
    AwaitingSuccess2(Authenticated),
    /// Reported, and replaced by `Idle`, as soon as it is reached.
    Succeeded(Authenticated),
    /// The host must fetch Failure1.
    Failing(Explanation),
    Closed,
}

/// Authenticates the host of one queue.
pub struct Authenticator {
    parties: Parties,
    transaction: Transaction,
    state: State,
    is_concatenation_required: bool,
}

impl fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authenticator").field("parties", &self.parties).finish_non_exhaustive()
    }
}

impl Authenticator {
    /// Creates a state machine that waits for Negotiate.
    pub fn new(parties: Parties) -> Self {
        Self {
            parties,
            transaction: Transaction { id: 0, secure_channel: NO_CONCATENATION },
            state: State::Idle,
            is_concatenation_required: false,
        }
    }

    /// Refuses transactions that do not generate a PSK.
    pub fn require_concatenation(&mut self) {
        self.is_concatenation_required = true;
    }

    /// Returns the names given at Connect.
    pub fn parties(&self) -> &Parties {
        &self.parties
    }

    /// Returns whether the host has fetched Failure1, after which the connection must be closed. A failure that the
    /// host itself reports only ends the transaction (NVME N21).
    pub fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// Processes the data of an Authentication Send, accepting any of `keys`. Takes up to tens of milliseconds.
    pub fn send(&mut self, bytes: &[u8], keys: &[DhchapKeys], algorithms: &Algorithms) -> Option<Event> {
        if matches!(self.state, State::Failing(_) | State::Closed) {
            return None;
        }
        let state = std::mem::replace(&mut self.state, State::Idle);
        if matches!(state, State::Idle) {
            self.transaction.id = transaction_id(bytes);
        }
        let is_current = transaction_id(bytes) == self.transaction.id;
        let next = match (state, Message::decode(bytes)) {
            (_, Err(explanation)) => Err(explanation.into()),
            // A host may abandon a transaction and start another.
            (_, Ok(Message::Negotiate { secure_channel, offer })) => {
                self.transaction = Transaction { id: transaction_id(bytes), secure_channel };
                self.challenge(offer, algorithms)
            }
            (_, Ok(Message::Failure2(_))) => return Some(Event::Failed(Failure::RejectedByHost)),
            _ if !is_current => Err(Explanation::IncorrectPayload.into()),
            (State::AwaitingReply(challenged), Ok(Message::Reply(reply))) => {
                self.verify(challenged, reply, keys)
            }
            (State::AwaitingSuccess2(authenticated), Ok(Message::Success2)) => {
                Ok(State::Succeeded(authenticated))
            }
            _ => Err(Explanation::IncorrectMessage.into()),
        };
        match next {
            Ok(state) => self.enter(state),
            Err(Refusal(failure, explanation)) => {
                self.state = State::Failing(explanation);
                Some(Event::Failed(failure))
            }
        }
    }

    /// Returns the data for an Authentication Receive with a buffer of `capacity` bytes. A Failure1 message can exceed
    /// a capacity of less than 8. Does no cryptography.
    pub fn receive(&mut self, capacity: usize) -> (Vec<u8>, Option<Event>) {
        let invalid = Some(Event::Failed(Failure::InvalidMessage));
        let (explanation, event) = match std::mem::replace(&mut self.state, State::Closed) {
            State::Sending(message, next) if message.len() <= capacity => {
                return (message, self.enter(*next));
            }
            State::Sending(..) => (Explanation::IncorrectPayload, invalid),
            State::Failing(explanation) => (explanation, None),
            State::Closed => (Explanation::IncorrectMessage, None),
            _ => (Explanation::IncorrectMessage, invalid),
        };
        (Message::Failure1(explanation).encode(self.transaction.id), event)
    }

    fn enter(&mut self, state: State) -> Option<Event> {
        if let State::Succeeded(authenticated) = state {
            self.state = State::Idle;
            return Some(Event::Authenticated(authenticated));
        }
        self.state = state;
        None
    }

    fn challenge(&self, offer: Option<Offer<'_>>, algorithms: &Algorithms) -> Result<State, Refusal> {
        let generates_psk = match self.transaction.secure_channel {
            NO_CONCATENATION if self.is_concatenation_required => {
                return Err(Refusal(Failure::TlsRequired, Explanation::ConcatenationMismatch));
            }
            NO_CONCATENATION => false,
            NEW_TLS_PSK | REPLACE_TLS_PSK => true,
            _ => return Err(Explanation::ConcatenationMismatch.into()),
        };
        let offer = offer.ok_or(Explanation::ProtocolUnusable)?;
        let hash = algorithms
            .hashes
            .iter()
            .filter(|&&hash| !generates_psk || hash != Hash::Sha512)
            .find(|&&hash| offer.hashes.contains(&(hash as u8)));
        // Without a session key, an eavesdropper could compute the PSK.
        let group = algorithms
            .groups
            .iter()
            .filter(|&&group| !generates_psk || group != DhGroup::Null)
            .find(|&&group| offer.groups.contains(&(group as u8)));
        let &hash = hash.ok_or(Explanation::HashUnusable)?;
        let &group = group.ok_or(Explanation::GroupUnusable)?;
        let pair = KeyPair::generate(group)?;
        let (challenge, sequence) = new_challenge(hash)?;
        let message = Message::Challenge(Challenge {
            hash: hash as u8,
            group: group as u8,
            sequence,
            challenge: &challenge,
            public_value: &pair.public_value()?,
        })
        .encode(self.transaction.id);
        let next = State::AwaitingReply(Challenged { hash, pair, challenge, sequence });
        Ok(State::Sending(message, Box::new(next)))
    }

    fn verify(
        &self,
        challenged: Challenged,
        reply: Reply<'_>,
        keys: &[DhchapKeys],
    ) -> Result<State, Refusal> {
        let Challenged { hash, pair, challenge, sequence } = challenged;
        // A host must not reflect the controller's challenge.
        if reply.response.len() != hash.length() || reply.challenge == Some(&challenge) {
            return Err(Explanation::IncorrectPayload.into());
        }
        let c2 = reply.challenge.map(<[u8]>::to_vec);
        let session = Session::agree(hash, &pair, reply.public_value, challenge, c2)?;
        let transcript =
            Transcript { parties: &self.parties, transaction: self.transaction, session: &session };
        let mut matching = None;
        for keys in keys.iter().rev() {
            if transcript.verify(Prover::Host, &keys.host, sequence, reply.response)? {
                matching = Some(keys);
            }
        }
        let keys = matching.ok_or(Explanation::Failed)?;
        let response = if reply.challenge.is_some() && reply.sequence != 0 {
            let key =
                keys.controller.as_ref().ok_or(Refusal(Failure::NoControllerKey, Explanation::Failed))?;
            Some(transcript.response(Prover::Controller, key, reply.sequence)?)
        } else {
            None
        };
        let message = Message::Success1 { length: hash.length() as u8, response: response.as_deref() };
        let generated = match self.transaction.secure_channel {
            NO_CONCATENATION => None,
            _ => Some(session.generate_psk(&keys.host)?.ok_or(Explanation::IncorrectPayload)?),
        };
        let authenticated = Authenticated { key: keys.host.clone(), generated };
        let next = match response {
            Some(_) => State::AwaitingSuccess2(authenticated),
            None => State::Succeeded(authenticated),
        };
        Ok(State::Sending(message.encode(self.transaction.id), Box::new(next)))
    }
}
