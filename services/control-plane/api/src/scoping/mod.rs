//! Gives every management call the scope of its caller (CONTROL C69).
//!
//! A middleware derives the scope from the credential and the project header. Each service is then constructed for the
//! call, around an [`Api`] that has this scope. A handler therefore has nothing to remember, and the tasks and streams
//! that it starts keep the scope.

pub(crate) mod admission;
pub(crate) mod project_slots;
mod round_robin;

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use ashlar_control::backups::Authority;
use ashlar_control::credentials::CredentialRole;
use ashlar_control::projects::{self, KUBERNETES_PROJECT, is_project_name};
use ashlar_control::state::State as ClusterState;
use ashlar_control_server::ControlPlane;
use ashlar_control_server::clock::now_ms;
use ashlar_proto::login::LOGIN_HEADER;
use ashlar_proto::project::PROJECT_HEADER;
use ashlar_proto::reason::Reason;
use ashlar_workflows::scope::Scope;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use futures_util::future::{Either, Ready, ready};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;
use tonic::service::Routes;

use crate::audit::set_project;
use crate::authorization::login::{ConsoleLogin, is_from_shared_console, not_a_console};
use crate::authorization::roles::{self, Reach};
use crate::context::Api;

/// The project to which the caller's credential is limited. A request has this extension if, and only if, there is one.
#[derive(Debug, Clone)]
pub(crate) struct ProjectLimit(pub(crate) String);

/// Handles the headers of consoles that authorization has not handled, such as on a node's socket.
fn check_login(request: &mut Request) -> Result<(), Status> {
    if request.extensions().get::<ConsoleLogin>().is_some() {
        return Ok(());
    }
    // A node's socket verifies no logins. Ignoring one would give any visitor of a console full access.
    if request.headers().contains_key(LOGIN_HEADER) {
        return Err(not_a_console());
    }
    let Some(login) = ConsoleLogin::local(request.headers()) else { return Ok(()) };
    if let Some((name, ..)) = roles::lookup(request.uri().path()) {
        login.check_method(name, now_ms())?;
    }
    request.extensions_mut().insert(login);
    Ok(())
}

fn scope_of(request: &Request) -> Result<Scope, Status> {
    let header = request.headers().get(PROJECT_HEADER).map(|value| String::from_utf8_lossy(value.as_bytes()));
    let selected = header.filter(|name| !name.is_empty());
    if let Some(name) = &selected
        && !is_project_name(name)
    {
        return Err(Reason::InvalidField.status(format!(
            "invalid project {name:?}: use 1 to 63 lowercase letters, digits and inner hyphens"
        )));
    }
    let Some(ProjectLimit(own)) = request.extensions().get() else {
        return Ok(selected.map_or(Scope::Cluster, |name| Scope::Selected(name.into_owned())));
    };
    let scope = Scope::Limited(own.clone());
    if let Some(name) = selected {
        scope.check_project(&name)?;
    }
    Ok(scope)
}

/// Returns whether the result of the method at `path` depends on the selected project.
fn uses_selection(path: &str) -> bool {
    roles::lookup(path).is_some_and(|(name, reach, _)| {
        reach == Reach::Project
            && !name.starts_with("ProjectService/")
            && !name.starts_with("ClusterService/")
    })
}

/// Fails if there is no such project. A misspelled one would otherwise look empty.
async fn check_exists(plane: &ControlPlane, project: &str) -> Result<(), Status> {
    let name = project.to_owned();
    let exists = move |state: &ClusterState| {
        name == KUBERNETES_PROJECT || projects::find_project(state, &name).is_some()
    };
    // Needs a quorum only if this node does not know the project.
    if plane.read_local(exists.clone()).await? || plane.read(exists).await? {
        return Ok(());
    }
    Err(Reason::NoSuchResource.status(format!("project {project} not found; see `ashlar project list`")))
}

async fn set_scope(State(plane): State<Arc<ControlPlane>>, mut request: Request, next: Next) -> Response {
    let scope = match check_login(&mut request).and_then(|()| scope_of(&request)) {
        Ok(scope) => scope,
        Err(status) => return status.into_http(),
    };
    if let Some(project) = scope.project() {
        set_project(&request, project);
    }
    let uses_selection = uses_selection(request.uri().path());
    if let Scope::Selected(project) = &scope
        && uses_selection
        && let Err(status) = check_exists(&plane, project).await
    {
        return status.into_http();
    }
    request.extensions_mut().insert(scope);
    next.run(request).await
}

/// Determines the scope of the calls of `routes`. Authorization must be applied after this, so that it runs first.
pub(crate) fn with_scope(routes: Routes, plane: Arc<ControlPlane>) -> Routes {
    Routes::from(routes.into_axum_router().layer(from_fn_with_state(plane, set_scope)))
}

impl Api {
    /// Returns the API without the caller's scope, for lookups whose results the caller does not get.
    pub(crate) fn unlimited(&self) -> Self {
        Self { scope: Scope::Cluster, ..self.clone() }
    }

    /// Returns the protection that the caller can waive for a copy (CONTROL C70).
    pub(crate) fn authority<T>(&self, request: &tonic::Request<T>) -> Authority {
        if is_from_shared_console(request) {
            return Authority::None;
        }
        // Callers on the local socket have no role.
        match request.extensions().get::<CredentialRole>() {
            None | Some(CredentialRole::Admin) if self.scope.limit().is_some() => Authority::Project,
            None | Some(CredentialRole::Admin) => Authority::Cluster,
            Some(_) => Authority::None,
        }
    }
}

/// A gRPC service whose handlers run in the scope that [`with_scope`] has determined.
#[derive(Clone)]
pub(crate) struct Scoped<S> {
    api: Api,
    build: fn(Api) -> S,
}

impl<S> Scoped<S> {
    pub(crate) fn new(api: &Api, build: fn(Api) -> S) -> Self {
        Self { api: api.clone(), build }
    }
}

impl<S: NamedService> NamedService for Scoped<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Scoped<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, Ready<Result<Response<Body>, Infallible>>>;

    /// Generated services are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Some(scope) = request.extensions_mut().remove::<Scope>() else {
            return Either::Right(ready(Ok(Status::internal("the call has no scope").into_http())));
        };
        let permit = request.extensions_mut().remove();
        Either::Left((self.build)(Api { scope, _permit: permit, ..self.api.clone() }).call(request))
    }
}
