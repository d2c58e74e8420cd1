//! The console's connection to the cluster, and each user's access to it.

use std::any::TypeId;
use std::os::unix::fs::FileTypeExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use ashlar_proto::credential::{Channel, Credential};
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::{
    Credential as CredentialInfo, EndLoginRequest, GetCallerResponse, RedeemLoginRequest, RedeemLoginResponse,
};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tonic::{Code, Response, Status};

use super::answer::Answer;
use super::cache::{Cache, Fetch, Key, Source};
use super::entry::Value;
use super::identity::{CredentialKey, Identity};
use super::members::{Alternatives, Members};
use super::query::{Caller, Query, SLOW_PATIENCE};
use super::reading::Reading;
use super::standby::{self, Standby};
use super::verified::{Validity, VerifiedLogins};

/// How often the console looks for new members, a replaced credential file and a socket that works again.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);

/// How long the console tries to delete its temporary credential at exit. Without a quorum it cannot.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long one member may take to redeem a code or revoke a login. It waits 3 s for a leader.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(8);

/// Maximum number of cookies, and of codes, that the API verifies at the same time. Anyone who reaches the console can
/// submit one. The others wait in order, one per connection, so that forged ones delay a genuine one but cannot
/// displace it.
const VERIFICATIONS_MAX: usize = 16;

/// The name that the API gives to a caller on a node's socket.
pub(crate) const LOCAL_USER: &str = "local";

/// The calls of a query. Erasing their type lets all queries share one instance of the failover code.
type Rpc = Arc<dyn Fn(Channel) -> BoxFuture<'static, Result<Answer<Value>, Status>> + Send + Sync>;

/// Whose calls the console makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Those of the user who started it.
    Local,
    /// Those of the users who have logged in with their own credentials.
    Network,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CallerError {
    /// The login or its credential is not valid, or no longer.
    #[error("{0}")]
    Rejected(String),
    /// The cluster cannot be asked, and has not identified this login before.
    #[error("{0}")]
    Unavailable(String),
    /// The user has logged out, and the cluster has yet to revoke the login with this name.
    #[error("the user has logged out")]
    NotRevoked { name: String },
}

impl From<Status> for CallerError {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::Unauthenticated | Code::PermissionDenied => Self::Rejected(status.message().to_owned()),
            _ => Self::Unavailable(status.message().to_owned()),
        }
    }
}

/// Returns when a login expires. Without a valid time, it has.
pub(crate) fn expiry_of(login: Option<&CredentialInfo>) -> SystemTime {
    let time = login.and_then(|login| SystemTime::try_from(login.expire_time?).ok());
    time.unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Shared by all users.
#[derive(Clone)]
pub(crate) struct Cluster(Arc<Shared>);

struct Shared {
    api: PathBuf,
    mode: Mode,
    members: Arc<Members>,
    cache: Cache,
    verified: Mutex<VerifiedLogins>,
    cookie_verifications: Semaphore,
    /// Separate from those of cookies, because codes wait for a quorum.
    code_verifications: Semaphore,
    standby: tokio::sync::Mutex<Standby>,
}

impl Shared {
    fn has_socket(&self) -> bool {
        self.api.metadata().is_ok_and(|metadata| metadata.file_type().is_socket())
    }

    async fn revoke(&self, identity: &Identity) -> Result<(), Status> {
        let ended = self.members.change(identity, |channel| async move {
            CredentialServiceClient::new(channel).end_login(EndLoginRequest {}).await
        });
        let timed_out = |_| Err(Status::deadline_exceeded("the cluster did not respond"));
        match timeout(LOGIN_TIMEOUT, ended).await.unwrap_or_else(timed_out) {
            // With these two codes, the login is already gone.
            Err(status) if !matches!(status.code(), Code::Unauthenticated | Code::NotFound) => Err(status),
            _ => {
                self.verified.lock().note_revocation(identity);
                Ok(())
            }
        }
    }
}

impl Cluster {
    /// `api` is a node's socket or a credential file. Does not connect.
    pub(crate) fn new(api: PathBuf, mode: Mode) -> Self {
        Self(Arc::new(Shared {
            members: Arc::new(Members::new(api.clone())),
            api,
            mode,
            cache: Cache::default(),
            verified: Mutex::default(),
            cookie_verifications: Semaphore::new(VERIFICATIONS_MAX),
            code_verifications: Semaphore::new(VERIFICATIONS_MAX),
            standby: tokio::sync::Mutex::default(),
        }))
    }

    pub(crate) fn client(&self, identity: Identity) -> Client {
        Client { shared: Arc::clone(&self.0), identity }
    }

    /// Exchanges the code of a link for the secret of its login. `origins` are those of this console.
    pub(crate) async fn redeem(
        &self,
        code: &str,
        origins: &[String],
    ) -> Result<RedeemLoginResponse, CallerError> {
        let _permit = self.0.code_verifications.acquire().await;
        let redeemed = self.0.members.try_each(LOGIN_TIMEOUT, |channel| {
            let request = RedeemLoginRequest { code: code.to_owned(), origin_urls: origins.to_vec() };
            async move { CredentialServiceClient::new(channel).redeem_login(request).await }
        });
        Ok(redeemed.await?.into_inner())
    }

    /// Revokes the logins whose users have logged out while the cluster had no quorum.
    async fn finish_logouts(&self) {
        let unrevoked = self.0.verified.lock().unrevoked();
        for identity in unrevoked {
            if self.0.revoke(&identity).await.is_err() {
                return;
            }
        }
    }

    /// Keeps the console able to fail over, and finishes logouts. Never returns.
    pub(crate) async fn maintain(&self) {
        let mut was_failing = false;
        loop {
            self.0.cache.discard_unused(Instant::now());
            let result = self.update_alternatives().await;
            if let Err(status) = &result
                && !was_failing
            {
                tracing::warn!(
                    error = status.message(),
                    "failed to prepare access to the other nodes; retrying"
                );
            }
            was_failing = result.is_err();
            self.finish_logouts().await;
            sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    async fn update_alternatives(&self) -> Result<(), Status> {
        let Shared { api, mode, members, standby, .. } = &*self.0;
        let mut standby = standby.lock().await;
        // A node that stops removes its socket.
        if *mode == Mode::Local && (standby.is_registered() || self.0.has_socket()) {
            members.fail_back().await;
            return standby.maintain(members, SystemTime::now()).await;
        }
        // Calls report a file that cannot be read.
        if let Ok(credential) = Credential::read(api) {
            members.set_alternatives(Alternatives::SameCredential(credential));
        }
        Ok(())
    }

    /// Deletes the temporary credential, if there is one. The future of [`Self::maintain`] must have been dropped.
    pub(crate) async fn close(&self) {
        let deleted = async { self.0.standby.lock().await.delete(&self.0.members).await };
        let timed_out = |_| Err(Status::deadline_exceeded("timed out"));
        if let Err(status) = timeout(CLOSE_TIMEOUT, deleted).await.unwrap_or_else(timed_out) {
            tracing::warn!(
                error = status.message(),
                "failed to delete the temporary credential; it will expire"
            );
        }
    }
}

/// The cluster as one login sees it.
#[derive(Clone)]
pub(crate) struct Client {
    shared: Arc<Shared>,
    identity: Identity,
}

/// Invalidates a user's cache when a call ends, even by cancellation: a call that has failed may have taken effect.
struct ChangeGuard<'a> {
    cache: &'a Cache,
    credential: CredentialKey,
}

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        self.cache.note_change(&self.credential);
    }
}

impl Client {
    pub(crate) fn mode(&self) -> Mode {
        self.shared.mode
    }

    /// Returns the credential whose cache this login may use.
    async fn admit(&self) -> Result<CredentialKey, CallerError> {
        let Some(login) = self.identity.login_key() else { return Ok(CredentialKey::Local) };
        let validity = self.shared.verified.lock().validity(&login, SystemTime::now());
        match validity {
            Validity::Verified(credential) => Ok(credential),
            Validity::LoggedOut { name } => Err(CallerError::NotRevoked { name }),
            Validity::Ended => Err(CallerError::Rejected("the login has expired or was ended".to_owned())),
            // A socket does not check who is calling.
            Validity::Unverified if self.shared.has_socket() => Err(CallerError::Rejected(
                "a console on a node's socket cannot act for other users".to_owned(),
            )),
            Validity::Unverified => {
                let _permit = self.shared.cookie_verifications.acquire().await;
                let read =
                    self.shared.members.read_unverified(&self.identity, |channel| Caller.fetch(channel));
                let caller = read.await?.value;
                let credential = CredentialKey::of(&caller);
                self.shared.verified.lock().insert(
                    login,
                    credential.clone(),
                    expiry_of(caller.login.as_ref()),
                );
                Ok(credential)
            }
        }
    }

    /// Ends a login that the API has accepted: at this console at once, and in the cluster as soon as it has a quorum.
    ///
    /// # Errors
    /// Fails if the cluster has not revoked it yet.
    pub(crate) async fn log_out(&self, name: String) -> Result<(), Status> {
        self.shared.verified.lock().note_logout(&self.identity, name);
        self.shared.revoke(&self.identity).await
    }

    /// Returns who is logged in. While the cluster is unreachable, that is who was logged in last.
    pub(crate) async fn caller(&self) -> Result<Arc<GetCallerResponse>, CallerError> {
        self.admit().await?;
        let login = self.identity.login_key();
        let own = login.clone().map_or(CredentialKey::Local, CredentialKey::Login);
        let reading = self.read_cached(own.clone(), Caller, Caller::PACE.patience).await;
        if matches!(reading, Reading::Forbidden { .. }) {
            self.shared.cache.forget(&own);
            if let Some(login) = &login {
                self.shared.verified.lock().forget(login);
            }
        }
        match reading {
            Reading::Fresh(value) | Reading::Stale { value, .. } => Ok(self.as_user(value)),
            Reading::Forbidden { reason } => Err(CallerError::Rejected(reason)),
            Reading::Unknown { reason } | Reading::NotFound { reason } => {
                Err(CallerError::Unavailable(reason))
            }
        }
    }

    /// After a failover from the socket, the API names the temporary credential, but the user is still the same.
    fn as_user(&self, mut caller: Arc<GetCallerResponse>) -> Arc<GetCallerResponse> {
        if self.mode() == Mode::Local && caller.display_name.starts_with(standby::NAME_PREFIX) {
            LOCAL_USER.clone_into(&mut Arc::make_mut(&mut caller).display_name);
        }
        caller
    }

    pub(crate) async fn read<Q: Query>(&self, query: Q) -> Reading<Q::Output> {
        self.read_within(query, Q::PACE.patience).await
    }

    /// Like [`Self::read`], for what a page can do without.
    pub(crate) async fn read_briefly<Q: Query>(&self, query: Q) -> Reading<Q::Output> {
        self.read_within(query, SLOW_PATIENCE).await
    }

    async fn read_within<Q: Query>(&self, query: Q, patience: Duration) -> Reading<Q::Output> {
        match self.admit().await {
            Ok(credential) => self.read_cached(credential, query, patience).await,
            Err(CallerError::Unavailable(reason)) => Reading::Unknown { reason },
            Err(error) => Reading::Forbidden { reason: error.to_string() },
        }
    }

    async fn read_cached<Q: Query>(
        &self,
        credential: CredentialKey,
        query: Q,
        patience: Duration,
    ) -> Reading<Q::Output> {
        let key = Key { credential, query: TypeId::of::<Q>(), arguments: format!("{query:?}") };
        let rpc: Rpc = Arc::new(move |channel| {
            let fetched = query.clone().fetch(channel);
            async move { fetched.await.map(|answer| answer.basis.of::<Value>(Arc::new(answer.value))) }
                .boxed()
        });
        self.shared.cache.read(key, Q::PACE, patience, self.source(rpc)).await
    }

    fn source(&self, rpc: Rpc) -> Source {
        let members = Arc::clone(&self.shared.members);
        let identity = self.identity.clone();
        let fetch: Fetch = Arc::new(move || {
            let members = Arc::clone(&members);
            let identity = identity.clone();
            let rpc = Arc::clone(&rpc);
            async move { members.read(&identity, move |channel| rpc(channel)).await }.boxed()
        });
        Source { fetch, identity: self.identity.clone() }
    }

    /// Makes one change. The call is never retried, and later reads with this credential are fetched again.
    pub(crate) async fn call<T, F>(&self, rpc: impl FnOnce(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let credential = self.admit().await.map_err(|error| match error {
            CallerError::Unavailable(reason) => Status::unavailable(reason),
            refusal => Status::unauthenticated(refusal.to_string()),
        })?;
        let _guard = ChangeGuard { cache: &self.shared.cache, credential };
        self.shared.members.change(&self.identity, rpc).await.map(Response::into_inner)
    }
}
