//! OpenSSL's callbacks for external PSKs in TLS 1.3. The `openssl` crate wraps only those of TLS 1.2, which cannot
//! select SHA-384 and limit the length of an identity.

#![allow(unsafe_code, reason = "foreign functions without a safe wrapper; every use has a SAFETY comment")]

use std::ffi::c_int;
use std::sync::{LazyLock, OnceLock};
use std::{ptr, slice};

use foreign_types::{ForeignType, ForeignTypeRef};
use openssl::error::ErrorStack;
use openssl::ex_data::Index;
use openssl::ssl::{Ssl, SslContextBuilder, SslRef, SslSession};
use openssl_sys::{EVP_MD, SSL, SSL_CIPHER, SSL_CTX, SSL_SESSION, TLS1_3_VERSION};
use zeroize::Zeroizing;

use super::psk::Psk;

/// Maximum identities of one ClientHello that are considered. Linux offers one.
const IDENTITIES_MAX: usize = 4;

type FindSession = unsafe extern "C" fn(*mut SSL, *const u8, usize, *mut *mut SSL_SESSION) -> c_int;
type UseSession =
    unsafe extern "C" fn(*mut SSL, *const EVP_MD, *mut *const u8, *mut usize, *mut *mut SSL_SESSION) -> c_int;

// Declared in <openssl/ssl.h> since version 1.1.1.
unsafe extern "C" {
    fn SSL_CTX_set_psk_find_session_callback(context: *mut SSL_CTX, callback: FindSession);
    fn SSL_CTX_set_psk_use_session_callback(context: *mut SSL_CTX, callback: UseSession);
    fn SSL_CIPHER_find(ssl: *mut SSL, id: *const u8) -> *const SSL_CIPHER;
    fn SSL_SESSION_new() -> *mut SSL_SESSION;
    fn SSL_SESSION_set1_master_key(session: *mut SSL_SESSION, key: *const u8, len: usize) -> c_int;
    fn SSL_SESSION_set_cipher(session: *mut SSL_SESSION, cipher: *const SSL_CIPHER) -> c_int;
    fn SSL_SESSION_set_protocol_version(session: *mut SSL_SESSION, version: c_int) -> c_int;
}

/// What the callbacks of one connection read and write. It is owned by the connection's `SSL` object.
#[derive(Default)]
pub(super) struct CallbackState {
    /// The only key that is offered or accepted.
    pub(super) psk: Option<Psk>,
    /// The identities that the client offered.
    pub(super) offered: [OnceLock<Vec<u8>>; IDENTITIES_MAX],
    pub(super) client_secret: OnceLock<Zeroizing<Vec<u8>>>,
    pub(super) server_secret: OnceLock<Zeroizing<Vec<u8>>>,
}

static INDEX: LazyLock<Result<Index<Ssl, CallbackState>, ErrorStack>> = LazyLock::new(Ssl::new_ex_index);

impl CallbackState {
    pub(super) fn attach(self, ssl: &mut SslRef) -> Result<(), ErrorStack> {
        ssl.set_ex_data(INDEX.clone()?, self);
        Ok(())
    }

    pub(super) fn of(ssl: &SslRef) -> Option<&Self> {
        ssl.ex_data(*INDEX.as_ref().ok()?)
    }
}

pub(super) fn install(context: &mut SslContextBuilder) {
    // SAFETY: the context is valid and not shared yet, and the callbacks have the signatures that OpenSSL declares.
    unsafe {
        SSL_CTX_set_psk_find_session_callback(context.as_ptr(), find_session);
        SSL_CTX_set_psk_use_session_callback(context.as_ptr(), use_session);
    }
    context.set_keylog_callback(log_secret);
}

/// Stores a traffic secret, given as `LABEL CLIENT_RANDOM SECRET` in hexadecimal. OpenSSL has no other way to read it.
fn log_secret(ssl: &SslRef, line: &str) {
    let Some(state) = CallbackState::of(ssl) else { return };
    let Some((label, _)) = line.split_once(' ') else { return };
    let Some((_, hex)) = line.rsplit_once(' ') else { return };
    let slot = match label {
        "CLIENT_TRAFFIC_SECRET_0" => &state.client_secret,
        "SERVER_TRAFFIC_SECRET_0" => &state.server_secret,
        _ => return,
    };
    let mut secret = Zeroizing::new(Vec::with_capacity(hex.len() / 2));
    // Invalid text yields a secret of the wrong length, which the record layer rejects.
    for index in 0..hex.len() / 2 {
        let Some(digits) = hex.get(2 * index..2 * index + 2) else { break };
        let Ok(byte) = u8::from_str_radix(digits, 16) else { break };
        secret.push(byte);
    }
    slot.get_or_init(|| secret);
}

/// Returns an owned reference to a session that holds `psk`, or null if it cannot be created.
fn new_session(ssl: &SslRef, psk: &Psk) -> *mut SSL_SESSION {
    let suite = (psk.suite as u16).to_be_bytes();
    // SAFETY: `ssl` is valid and `suite` has the two bytes that are read. The session is checked for null, and freed by
    // `SslSession` unless it is returned. Ciphers are static, and the key is copied.
    unsafe {
        let cipher = SSL_CIPHER_find(ssl.as_ptr(), suite.as_ptr());
        let session = SSL_SESSION_new();
        if session.is_null() {
            return session;
        }
        let owner = SslSession::from_ptr(session);
        if cipher.is_null()
            || SSL_SESSION_set1_master_key(session, psk.key.as_ptr(), psk.key.len()) != 1
            || SSL_SESSION_set_cipher(session, cipher) != 1
            || SSL_SESSION_set_protocol_version(session, TLS1_3_VERSION) != 1
        {
            return ptr::null_mut();
        }
        std::mem::forget(owner);
        session
    }
}

/// Called on the server for each identity that the client offers, until one yields a session.
unsafe extern "C" fn find_session(
    ssl: *mut SSL,
    identity: *const u8,
    len: usize,
    session: *mut *mut SSL_SESSION,
) -> c_int {
    // SAFETY: OpenSSL passes its connection, and `len` bytes within the ClientHello; both outlive this call.
    let (ssl, identity) = unsafe { (SslRef::from_ptr(ssl), slice::from_raw_parts(identity, len)) };
    let Some(state) = CallbackState::of(ssl) else { return 0 };
    if let Some(free) = state.offered.iter().find(|slot| slot.get().is_none()) {
        free.get_or_init(|| identity.to_vec());
    }
    let psk = state.psk.as_ref().filter(|psk| psk.identity.as_bytes() == identity);
    // SAFETY: `session` is valid for writing. OpenSSL takes over the reference, and skips the identity if it is null.
    unsafe { *session = psk.map_or(ptr::null_mut(), |psk| new_session(ssl, psk)) };
    1
}

/// Called on the client for each ClientHello. The hash function needs no check, because only its suite is offered.
unsafe extern "C" fn use_session(
    ssl: *mut SSL,
    _hash: *const EVP_MD,
    identity: *mut *const u8,
    len: *mut usize,
    session: *mut *mut SSL_SESSION,
) -> c_int {
    // SAFETY: OpenSSL passes its connection, which outlives this call.
    let ssl = unsafe { SslRef::from_ptr(ssl) };
    let Some(psk) = CallbackState::of(ssl).and_then(|state| state.psk.as_ref()) else { return 0 };
    let created = new_session(ssl, psk);
    // SAFETY: the three pointers are valid for writing. OpenSSL takes over the reference to the session. The identity
    // is owned by the connection, and never modified.
    unsafe { (*identity, *len, *session) = (psk.identity.as_ptr(), psk.identity.len(), created) };
    c_int::from(!created.is_null())
}
