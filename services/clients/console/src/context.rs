//! What every page knows about its request: the user, the time and the connection to the cluster.

use std::sync::Arc;
use std::time::SystemTime;

use ashlar_proto::credential::Channel;
use ashlar_proto::v1::{CredentialRole, GetCallerResponse, Health};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri};
use tonic::{Response, Status};

use crate::cluster::{self, Query, Reading, query};
use crate::names::Names;

/// The identity that the API reports for a session.
#[derive(Clone, Debug)]
pub(crate) struct User {
    pub(crate) name: String,
    pub(crate) role: CredentialRole,
    /// The project that the credential is limited to.
    pub(crate) project: Option<String>,
}

impl From<&GetCallerResponse> for User {
    fn from(caller: &GetCallerResponse) -> Self {
        Self {
            name: caller.display_name.clone(),
            role: caller.role(),
            project: Some(caller.project.clone()).filter(|project| !project.is_empty()),
        }
    }
}

/// Whether the control plane can commit changes, as far as the console knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quorum {
    /// Also while the health is unknown or late, which must not lock an administrator out.
    Presumed,
    Lost,
}

impl Quorum {
    pub(crate) fn of(health: &Reading<Health>) -> Self {
        match health.value() {
            Some(health) if health.counts.contains_key(query::NO_LEADER_KIND) => Self::Lost,
            _ => Self::Presumed,
        }
    }
}

/// Exists only for requests with a valid session.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) user: User,
    /// When the request arrived.
    pub(crate) now: SystemTime,
    pub(crate) uri: Uri,
    /// Every form sends this back in a hidden field named `csrf_token`.
    pub(crate) csrf_token: String,
    pub(crate) cluster: cluster::Client,
    pub(crate) quorum: Quorum,
    /// Empty until they have been read.
    pub(crate) names: Arc<Names>,
}

impl Context {
    /// Reads from the cache that all sessions of this credential share.
    pub(crate) async fn read<Q: Query>(&self, query: Q) -> Reading<Q::Output> {
        self.cluster.read(query).await
    }

    /// Makes one change as the user. The call is never retried, and later reads are fetched again.
    pub(crate) async fn call<T, F>(&self, rpc: impl FnOnce(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.cluster.call(rpc).await
    }

    /// Decides only what the console offers. The API authorizes each call.
    pub(crate) fn can_change(&self) -> bool {
        self.user.role == CredentialRole::Admin
    }

    /// False for a credential that is limited to a project, which sees neither nodes nor devices.
    pub(crate) fn sees_cluster(&self) -> bool {
        self.user.project.is_none()
    }
}

#[cfg(test)]
impl Context {
    /// Returns a context for rendering. Its cluster cannot be reached.
    pub(crate) fn example(role: CredentialRole) -> Self {
        Self {
            user: User { name: "alice".to_owned(), role, project: None },
            now: SystemTime::UNIX_EPOCH,
            uri: Uri::from_static("/"),
            csrf_token: String::new(),
            cluster: cluster::Cluster::new("unused.sock".into(), cluster::Mode::Local)
                .client(cluster::Identity::Local),
            quorum: Quorum::Presumed,
            names: Arc::default(),
        }
    }
}

impl<S: Sync> FromRequestParts<S> for Context {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Self::Rejection> {
        parts.extensions.get::<Self>().cloned().ok_or(StatusCode::UNAUTHORIZED)
    }
}
