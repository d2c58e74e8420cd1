//! The console's connection to the cluster, and each user's access to it.

use std::any::TypeId;
use std::os::unix::fs::FileTypeExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use ashlar_proto::credential::{Channel, Credential};
use ashlar_proto::v1::GetCallerResponse;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::{Code, Response, Status};

use super::answer::Answer;
use super::cache::{Cache, Fetch, Key, Source};
use super::entry::Value;
use super::identity::Identity;
use super::members::{Alternatives, Members};
use super::query::{Caller, Query};
use super::reading::Reading;
use super::standby::{self, Standby};
use super::verified::{Validity, VerifiedDelegations};

/// How often the console looks for new members, a replaced credential file and a socket that works again.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);

/// How long the console tries to delete its temporary credential at exit. Without a quorum it cannot.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The name that the API gives to a caller on a node's socket.
pub(crate) const LOCAL_USER: &str = "local";

/// The calls of a query. Erasing their type lets all queries share one instance of the failover code.
type Rpc = Arc<dyn Fn(Channel) -> BoxFuture<'static, Result<Answer<Value>, Status>> + Send + Sync>;

/// Whose calls the console makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Those of the user who started it.
    Local,
    /// Those of the users who have logged in with delegations.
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
}

/// Shared by all users.
#[derive(Clone)]
pub(crate) struct Cluster(Arc<Shared>);

struct Shared {
    api: PathBuf,
    mode: Mode,
    members: Arc<Members>,
    cache: Cache,
    verified: Mutex<VerifiedDelegations>,
    standby: tokio::sync::Mutex<Standby>,
}

impl Shared {
    fn has_socket(&self) -> bool {
        self.api.metadata().is_ok_and(|metadata| metadata.file_type().is_socket())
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
            standby: tokio::sync::Mutex::default(),
        }))
    }

    pub(crate) fn client(&self, identity: Identity) -> Client {
        Client { shared: Arc::clone(&self.0), identity }
    }

    /// Keeps the console able to fail over. Never returns.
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
struct ChangeGuard<'a>(&'a Client);

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        self.0.shared.cache.note_change(&self.0.identity.credential());
    }
}

impl Client {
    pub(crate) fn mode(&self) -> Mode {
        self.shared.mode
    }

    /// Checks that this login may use its credential's cache.
    async fn admit(&self) -> Result<(), CallerError> {
        let Some(delegation) = self.identity.delegation() else { return Ok(()) };
        let validity = self.shared.verified.lock().validity(delegation, SystemTime::now());
        match validity {
            Validity::Verified => Ok(()),
            Validity::Expired => Err(CallerError::Rejected("the login has expired".to_owned())),
            // A socket does not check who is calling.
            Validity::Unverified if self.shared.has_socket() => Err(CallerError::Rejected(
                "a console on a node's socket cannot act for other users".to_owned(),
            )),
            Validity::Unverified => {
                let verified = self
                    .shared
                    .members
                    .read_unverified(&self.identity, |channel| Caller.fetch(channel))
                    .await;
                verified.map_err(|status| match status.code() {
                    Code::Unauthenticated | Code::PermissionDenied => {
                        CallerError::Rejected(status.message().to_owned())
                    }
                    _ => CallerError::Unavailable(status.message().to_owned()),
                })?;
                self.shared.verified.lock().insert(delegation);
                Ok(())
            }
        }
    }

    /// Returns who is logged in. While the cluster is unreachable, that is who was logged in last.
    pub(crate) async fn caller(&self) -> Result<Arc<GetCallerResponse>, CallerError> {
        self.admit().await?;
        let mut reading = self.read_cached(Caller).await;
        if matches!(reading, Reading::Forbidden { .. }) {
            // The refusal may have concerned another login with the same credential.
            self.shared.cache.forget(&self.identity.credential());
            if let Some(delegation) = self.identity.delegation() {
                self.shared.verified.lock().remove(delegation);
            }
            self.admit().await?;
            reading = self.read_cached(Caller).await;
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
        match self.admit().await {
            Ok(()) => self.read_cached(query).await,
            Err(CallerError::Rejected(reason)) => Reading::Forbidden { reason },
            Err(CallerError::Unavailable(reason)) => Reading::Unknown { reason },
        }
    }

    async fn read_cached<Q: Query>(&self, query: Q) -> Reading<Q::Output> {
        let key = Key {
            credential: self.identity.credential(),
            query: TypeId::of::<Q>(),
            arguments: format!("{query:?}"),
        };
        let rpc: Rpc = Arc::new(move |channel| {
            let fetched = query.clone().fetch(channel);
            async move { fetched.await.map(|answer| answer.basis.of::<Value>(Arc::new(answer.value))) }
                .boxed()
        });
        self.shared.cache.read(key, Q::PACE, self.source(rpc)).await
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
        Source { fetch, expires_at: self.identity.expires_at() }
    }

    /// Makes one change. The call is never retried, and later reads with this credential are fetched again.
    pub(crate) async fn call<T, F>(&self, rpc: impl FnOnce(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.admit().await.map_err(|error| match error {
            CallerError::Rejected(reason) => Status::unauthenticated(reason),
            CallerError::Unavailable(reason) => Status::unavailable(reason),
        })?;
        let _guard = ChangeGuard(self);
        self.shared.members.change(&self.identity, rpc).await.map(Response::into_inner)
    }
}
