//! The controller's side of the handshake.
//!
//! An identity does not always determine the PSK: version 0 has no digest to tell the keys of a rotation apart, and no
//! version reveals how the host encoded its HKDF labels. OpenSSL accepts only one PSK per identity, so the ClientHello
//! is first parsed for its identities, and then replayed for each PSK that matches until its binder is valid. No key
//! exchange is computed before that.

use std::fmt;

use ashlar_tls::{Role, Session};

use super::engine::{Engine, RECORDS_MAX};
use super::psk::{LabelEncoding, Psk, parse_identity};
use super::{Step, TlsHandshakeError};
use crate::dhchap::Parties;
use crate::policy::TlsCredential;

/// An unencrypted `unknown_psk_identity` alert (RFC 8446 §6.2).
const UNKNOWN_PSK_IDENTITY: [u8; 7] = [21, 3, 3, 0, 2, 2, 115];

/// A completed handshake.
#[derive(Debug)]
pub struct Accepted {
    /// The secrets for the record layer.
    pub session: Session,
    /// The only NQNs that a Connect on this connection may name.
    pub identity: Parties,
    /// The key that the host has proved to know.
    pub key: TlsCredential,
}

/// A handshake with a host that is not known yet.
#[derive(Default)]
pub struct ServerHandshake {
    /// The records received before a key was selected.
    client_hello: Vec<Vec<u8>>,
    selected: Option<(Engine, Parties, TlsCredential)>,
}

impl fmt::Debug for ServerHandshake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerHandshake").finish_non_exhaustive()
    }
}

impl ServerHandshake {
    /// Processes one whole record from the client. `keys` returns the keys for an identity.
    ///
    /// After [`TlsHandshakeError::UnknownIdentity`], a step without bytes looks up the keys again.
    ///
    /// A step can take milliseconds, so it must not run on a data core.
    pub fn step(&mut self, record: &[u8], keys: impl Fn(&Parties) -> Vec<TlsCredential>) -> Step<Accepted> {
        let Some((engine, identity, key)) = &mut self.selected else {
            return self.select_key(record, keys).unwrap_or_else(Step::failed);
        };
        let Step { output, result } = engine.step(record);
        let accepted = |session| Accepted { session, identity: identity.clone(), key: key.clone() };
        Step { output, result: result.map(|session| session.map(accepted)) }
    }

    fn select_key(
        &mut self,
        record: &[u8],
        keys: impl Fn(&Parties) -> Vec<TlsCredential>,
    ) -> Result<Step<Accepted>, TlsHandshakeError> {
        if self.client_hello.len() == RECORDS_MAX {
            return Err(TlsHandshakeError::Protocol("too many handshake records".to_owned()));
        }
        self.client_hello.push(record.to_vec());
        let client_hello = self.client_hello.concat();
        let mut parser = Engine::new(Role::Server, None)?;
        let parsed = parser.step(&client_hello);
        let mut alert = UNKNOWN_PSK_IDENTITY.to_vec();
        let mut failure = TlsHandshakeError::NoIdentity;
        if parser.offered().next().is_none() {
            match parsed.result {
                // The ClientHello continues in the next record.
                Ok(_) if parsed.output.is_empty() => {
                    return Ok(Step { output: Vec::new(), result: Ok(None) });
                }
                Ok(_) => {}
                Err(error) => {
                    alert = parsed.output;
                    failure = error;
                }
            }
        }
        for offered in parser.offered() {
            let Some((identity, version)) = parse_identity(offered) else { continue };
            if failure == TlsHandshakeError::NoIdentity {
                failure = TlsHandshakeError::UnknownIdentity(identity.clone());
            }
            for key in keys(&identity) {
                for encoding in [LabelEncoding::Standard, LabelEncoding::Compat] {
                    let Some(psk) = Psk::derive(&key, &identity, version, encoding)? else { continue };
                    if psk.identity.as_bytes() != offered {
                        continue;
                    }
                    let mut engine = Engine::new(Role::Server, Some(psk))?;
                    let Step { output, result } = engine.step(&client_hello);
                    if let Err(error) = result {
                        alert = output;
                        failure = TlsHandshakeError::Rejected(identity.clone(), error.to_string());
                        continue;
                    }
                    self.client_hello = Vec::new();
                    self.selected = Some((engine, identity, key));
                    return Ok(Step { output, result: Ok(None) });
                }
            }
        }
        Ok(Step { output: alert, result: Err(failure) })
    }
}
