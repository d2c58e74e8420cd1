//! One OpenSSL connection on memory buffers, which accepts nothing but TLS 1.3 with a given PSK and a key exchange.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::sync::LazyLock;

use ashlar_tls::{CipherSuite, KeyLimit, Role, Session, TrafficSecret};
use openssl::error::ErrorStack;
use openssl::ssl::{
    ErrorCode, Ssl, SslContext, SslMethod, SslSessionCacheMode, SslStream, SslVerifyMode, SslVersion,
};

use super::callbacks::{self, CallbackState};
use super::psk::Psk;
use super::{Step, TlsHandshakeError};

/// NVMe/TCP requires ffdhe3072 and recommends P-384. The first group is the cheapest, and the client's first choice.
const GROUPS: &str = "X25519:P-256:P-384:ffdhe3072:ffdhe4096";

/// Maximum records of one handshake. One with a HelloRetryRequest has five, unless messages are fragmented.
pub(super) const RECORDS_MAX: usize = 8;

static CONTEXT: LazyLock<Result<SslContext, ErrorStack>> = LazyLock::new(|| {
    let mut context = SslContext::builder(SslMethod::tls())?;
    context.set_min_proto_version(Some(SslVersion::TLS1_3))?;
    context.set_groups_list(GROUPS)?;
    // Linux resets the connection when it receives a session ticket.
    context.set_num_tickets(0)?;
    context.set_session_cache_mode(SslSessionCacheMode::OFF);
    callbacks::install(&mut context);
    Ok(context.build())
});

#[derive(Default)]
struct Buffers {
    input: VecDeque<u8>,
    output: Vec<u8>,
}

impl Read for Buffers {
    fn read(&mut self, destination: &mut [u8]) -> io::Result<usize> {
        if self.input.is_empty() { Err(ErrorKind::WouldBlock.into()) } else { self.input.read(destination) }
    }
}

impl Write for Buffers {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct Engine {
    stream: SslStream<Buffers>,
    role: Role,
    steps: usize,
}

impl Engine {
    /// Creates a connection. A server without a PSK only collects the identities that the client offers.
    pub(super) fn new(role: Role, psk: Option<Psk>) -> Result<Self, ErrorStack> {
        let mut ssl = Ssl::new(CONTEXT.as_ref().map_err(Clone::clone)?)?;
        // A server selects the suite before it looks at the PSK, and then skips a PSK for another hash function.
        ssl.set_ciphersuites(match psk.as_ref().map(|psk| psk.suite) {
            Some(CipherSuite::Aes128GcmSha256) => "TLS_AES_128_GCM_SHA256",
            Some(CipherSuite::Aes256GcmSha384) => "TLS_AES_256_GCM_SHA384",
            None => "TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384",
        })?;
        CallbackState { psk, ..CallbackState::default() }.attach(&mut ssl)?;
        match role {
            Role::Server => ssl.set_accept_state(),
            Role::Client => {
                // No CA is trusted, so a server that ignores the PSK and presents a certificate is rejected.
                ssl.set_verify(SslVerifyMode::PEER);
                ssl.set_connect_state();
            }
        }
        Ok(Self { stream: SslStream::new(ssl, Buffers::default())?, role, steps: 0 })
    }

    /// Returns the identities that the client has offered.
    pub(super) fn offered(&self) -> impl Iterator<Item = &Vec<u8>> {
        let slots = CallbackState::of(self.stream.ssl()).into_iter().flat_map(|state| &state.offered);
        slots.filter_map(|slot| slot.get())
    }

    pub(super) fn step(&mut self, records: &[u8]) -> Step<Session> {
        self.steps += 1;
        if self.steps > RECORDS_MAX {
            return Step::failed(TlsHandshakeError::Protocol("too many handshake records".to_owned()));
        }
        self.stream.get_mut().input.extend(records);
        let result = match self.stream.do_handshake() {
            Ok(()) => self.session().map(Some),
            Err(error) if error.code() == ErrorCode::WANT_READ => Ok(None),
            Err(error) => {
                let reason = error.ssl_error().and_then(|stack| stack.errors().first()?.reason());
                Err(TlsHandshakeError::Protocol(reason.map_or_else(|| error.to_string(), str::to_owned)))
            }
        };
        Step { output: std::mem::take(&mut self.stream.get_mut().output), result }
    }

    fn session(&self) -> Result<Session, TlsHandshakeError> {
        let ssl = self.stream.ssl();
        // OpenSSL treats an external PSK as a resumed session.
        let state = if ssl.session_reused() { CallbackState::of(ssl) } else { None };
        let session = state.and_then(|state| {
            // No record has been protected with these secrets, because the server sends no tickets.
            let client = TrafficSecret::new(state.client_secret.get()?, 0);
            let server = TrafficSecret::new(state.server_secret.get()?, 0);
            let suite = state.psk.as_ref()?.suite;
            Some(Session { role: self.role, suite, client, server, key_limit: KeyLimit::EXTENDED })
        });
        session
            .ok_or_else(|| TlsHandshakeError::Protocol("the peer did not use the pre-shared key".to_owned()))
    }
}

impl<T> Step<T> {
    pub(super) fn failed(error: TlsHandshakeError) -> Self {
        Self { output: Vec::new(), result: Err(error) }
    }
}
