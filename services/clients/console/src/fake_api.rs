//! A credential service for tests. It accepts every caller, and never confirms that it has created a credential.

use std::collections::BTreeSet;
use std::future::pending;
use std::path::{Path, PathBuf};

use ashlar_proto::v1::credential_service_server::{CredentialService, CredentialServiceServer};
use ashlar_proto::v1::{self, CredentialRole, GetCallerRequest, GetCallerResponse};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tonic::Status;

pub(crate) struct FakeApi {
    caller: CredentialRole,
    /// The resource names of the credentials that exist.
    pub(crate) credentials: watch::Sender<BTreeSet<String>>,
}

impl FakeApi {
    pub(crate) fn new(caller: CredentialRole) -> Self {
        Self { caller, credentials: watch::Sender::default() }
    }

    /// Serves on a new socket in `directory` until the runtime ends, and returns its path.
    pub(crate) fn serve(self, directory: &Path) -> PathBuf {
        let path = directory.join("api.sock");
        let listener = UnixListener::bind(&path).expect("bind socket");
        let incoming = futures_util::stream::poll_fn(move |cx| {
            listener.poll_accept(cx).map(|accepted| Some(accepted.map(|(stream, _)| stream)))
        });
        let server = tonic::transport::Server::builder().add_service(CredentialServiceServer::new(self));
        tokio::spawn(server.serve_with_incoming(incoming));
        path
    }
}

type Reply<T> = Result<tonic::Response<T>, Status>;

#[tonic::async_trait]
impl CredentialService for FakeApi {
    async fn get_caller(&self, _: tonic::Request<GetCallerRequest>) -> Reply<GetCallerResponse> {
        let mut caller = GetCallerResponse { display_name: "alice".to_owned(), ..Default::default() };
        caller.set_role(self.caller);
        Ok(caller.into())
    }

    async fn list_credentials(
        &self,
        _: tonic::Request<v1::ListCredentialsRequest>,
    ) -> Reply<v1::ListCredentialsResponse> {
        Err(Status::unimplemented(""))
    }

    async fn create_credential(
        &self,
        request: tonic::Request<v1::CreateCredentialRequest>,
    ) -> Reply<v1::CreateCredentialResponse> {
        let name = format!("credentials/{}", request.get_ref().display_name);
        self.credentials.send_if_modified(|names| names.insert(name));
        pending().await
    }

    async fn update_credential(
        &self,
        _: tonic::Request<v1::UpdateCredentialRequest>,
    ) -> Reply<v1::UpdateCredentialResponse> {
        Err(Status::unimplemented(""))
    }

    async fn delete_credential(
        &self,
        request: tonic::Request<v1::DeleteCredentialRequest>,
    ) -> Reply<v1::DeleteCredentialResponse> {
        self.credentials.send_if_modified(|names| names.remove(&request.get_ref().name));
        Ok(v1::DeleteCredentialResponse::default().into())
    }

    async fn create_login(
        &self,
        _: tonic::Request<v1::CreateLoginRequest>,
    ) -> Reply<v1::CreateLoginResponse> {
        Err(Status::unimplemented(""))
    }

    async fn redeem_login(
        &self,
        _: tonic::Request<v1::RedeemLoginRequest>,
    ) -> Reply<v1::RedeemLoginResponse> {
        Err(Status::unimplemented(""))
    }

    async fn end_login(&self, _: tonic::Request<v1::EndLoginRequest>) -> Reply<v1::EndLoginResponse> {
        Err(Status::unimplemented(""))
    }
}
