//! The host's side of DH-HMAC-CHAP: one transaction, with a type for each state.

use openssl::error::ErrorStack;

use super::group::{DhGroup, ExchangeError, KeyPair};
use super::message::{Explanation, Message, Offer, Reply, transaction_id};
use super::response::{
    NEW_TLS_PSK, NO_CONCATENATION, Parties, Prover, Session, Transaction, Transcript, new_challenge,
};
use crate::keys::Hash;
use crate::policy::{DhchapKeys, TlsCredential};

/// The reason why a transaction failed on the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HostFailure {
    /// The controller sent Failure1.
    #[error("the controller refused this host: {0}")]
    Refused(Explanation),
    /// The controller's message is invalid or its response is wrong. The host must send [`HostTransaction::failure`].
    #[error("failed to verify the controller: {0}")]
    Rejected(Explanation),
    /// OpenSSL failed.
    #[error("a cryptographic operation failed")]
    Internal,
}

impl From<ExchangeError> for HostFailure {
    fn from(error: ExchangeError) -> Self {
        match error {
            ExchangeError::InvalidValue => Self::Rejected(Explanation::IncorrectPayload),
            ExchangeError::Library => Self::Internal,
        }
    }
}

impl From<ErrorStack> for HostFailure {
    fn from(_: ErrorStack) -> Self {
        Self::Internal
    }
}

/// A transaction up to the controller's Challenge. It is bidirectional if the keys include the controller's.
#[derive(Debug, Clone, Copy)]
pub struct HostTransaction<'a> {
    parties: &'a Parties,
    keys: &'a DhchapKeys,
    transaction: Transaction,
}

/// A transaction that waits for the controller's Success1.
#[derive(Debug)]
pub struct AwaitingSuccess<'a> {
    host: HostTransaction<'a>,
    session: Session,
    /// S2.
    sequence: u32,
}

/// The result of a transaction that the host considers successful.
#[derive(Debug, PartialEq, Eq)]
pub struct HostSuccess {
    /// The last message to send. Only a bidirectional transaction has one.
    pub success2: Option<Vec<u8>>,
    /// The PSK for secure channel concatenation, if the host asked for one.
    pub generated: Option<TlsCredential>,
}

impl<'a> HostTransaction<'a> {
    /// Starts the transaction `id`.
    pub fn new(parties: &'a Parties, keys: &'a DhchapKeys, id: u16) -> Self {
        Self { parties, keys, transaction: Transaction { id, secure_channel: NO_CONCATENATION } }
    }

    /// Asks for secure channel concatenation, so that the transaction generates a PSK for TLS.
    #[must_use]
    pub fn with_concatenation(self) -> Self {
        Self { transaction: Transaction { secure_channel: NEW_TLS_PSK, ..self.transaction }, ..self }
    }

    /// Returns the Negotiate message, which offers all hash functions and groups.
    pub fn negotiate(&self) -> Vec<u8> {
        let hashes = Hash::ALL.map(|hash| hash as u8);
        let groups = DhGroup::ALL.map(|group| group as u8);
        let offer = Some(Offer { hashes: &hashes, groups: &groups });
        Message::Negotiate { secure_channel: self.transaction.secure_channel, offer }
            .encode(self.transaction.id)
    }

    /// Returns the Failure2 message that ends the transaction.
    pub fn failure(&self, explanation: Explanation) -> Vec<u8> {
        Message::Failure2(explanation).encode(self.transaction.id)
    }

    /// Returns the Reply to the controller's first message. Takes up to tens of milliseconds.
    ///
    /// # Errors
    /// Fails unless the message is a valid Challenge.
    pub fn reply(self, bytes: &[u8]) -> Result<(Vec<u8>, AwaitingSuccess<'a>), HostFailure> {
        let Message::Challenge(challenge) = self.decode(bytes)? else {
            return Err(HostFailure::Rejected(Explanation::IncorrectMessage));
        };
        let hash = Hash::ALL.into_iter().find(|&hash| hash as u8 == challenge.hash);
        let hash = hash.ok_or(HostFailure::Rejected(Explanation::HashUnusable))?;
        let group = DhGroup::ALL.into_iter().find(|&group| group as u8 == challenge.group);
        let group = group.ok_or(HostFailure::Rejected(Explanation::GroupUnusable))?;
        if challenge.challenge.len() != hash.length() {
            return Err(HostFailure::Rejected(Explanation::IncorrectPayload));
        }
        let is_bidirectional = self.keys.controller.is_some();
        let needs_c2 = is_bidirectional || self.transaction.secure_channel != NO_CONCATENATION;
        let mut c2 = None;
        // S2 is 0 unless the controller must authenticate itself.
        let mut sequence = 0;
        if needs_c2 {
            let (challenge, s2) = new_challenge(hash)?;
            c2 = Some(challenge);
            if is_bidirectional {
                sequence = s2;
            }
        }
        let pair = KeyPair::generate(group)?;
        let session = Session::agree(hash, &pair, challenge.public_value, challenge.challenge.to_vec(), c2)?;
        let response =
            self.transcript(&session).response(Prover::Host, &self.keys.host, challenge.sequence)?;
        let message = Message::Reply(Reply {
            response: &response,
            sequence,
            challenge: session.c2.as_deref(),
            public_value: &pair.public_value()?,
        })
        .encode(self.transaction.id);
        Ok((message, AwaitingSuccess { host: self, session, sequence }))
    }

    fn decode<'m>(&self, bytes: &'m [u8]) -> Result<Message<'m>, HostFailure> {
        match Message::decode(bytes).map_err(HostFailure::Rejected)? {
            Message::Failure1(explanation) => Err(HostFailure::Refused(explanation)),
            message if transaction_id(bytes) == self.transaction.id => Ok(message),
            _ => Err(HostFailure::Rejected(Explanation::IncorrectPayload)),
        }
    }

    fn transcript<'s>(&'s self, session: &'s Session) -> Transcript<'s> {
        Transcript { parties: self.parties, transaction: self.transaction, session }
    }
}

impl AwaitingSuccess<'_> {
    /// Checks the controller's second message.
    ///
    /// # Errors
    /// Fails unless the message is Success1, with a correct response if one was requested.
    pub fn finish(self, bytes: &[u8]) -> Result<HostSuccess, HostFailure> {
        let Self { host, session, sequence } = self;
        let Message::Success1 { response, .. } = host.decode(bytes)? else {
            return Err(HostFailure::Rejected(Explanation::IncorrectMessage));
        };
        let generated = if host.transaction.secure_channel == NO_CONCATENATION {
            None
        } else {
            let psk = session.generate_psk(&host.keys.host)?;
            Some(psk.ok_or(HostFailure::Rejected(Explanation::ConcatenationMismatch))?)
        };
        let Some(key) = &host.keys.controller else { return Ok(HostSuccess { success2: None, generated }) };
        let response = response.unwrap_or_default();
        if !host.transcript(&session).verify(Prover::Controller, key, sequence, response)? {
            return Err(HostFailure::Rejected(Explanation::Failed));
        }
        Ok(HostSuccess { success2: Some(Message::Success2.encode(host.transaction.id)), generated })
    }
}
