//! `NotificationService` handlers.

use ashlar_cipher::Purpose;
use ashlar_control::Command;
use ashlar_control::credentials::Secret;
use ashlar_control::notifications::{
    self, Channel, NotificationCommand, Receiver, ReceiverSecret, ReceiverSettings,
};
use ashlar_control::state::State;
use ashlar_proto::names::Name;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::notification_service_server::NotificationService;
use ashlar_proto::v1::{
    self, DeleteReceiverRequest, DeleteReceiverResponse, ListReceiversRequest, ListReceiversResponse,
    MailSettings, ReceiverSecrets, SetReceiverRequest, SetReceiverResponse,
};
use ashlar_transfer::INSECURE_SCHEME;
use ashlar_workflows::backups::parse_ca_certificates;
use ashlar_workflows::encryption::cipher_status;
use ashlar_workflows::lookup::resource_id;
use ashlar_workflows::{Client as _, submit};
use tonic::{Request, Response, Status};
use url::Url;

use super::delivery;
use crate::context::Api;
use crate::convert::timestamp;

/// The mail server of the node that sends.
const LOCAL_SERVER: &str = "smtp://localhost";

#[tonic::async_trait]
impl NotificationService for Api {
    async fn set_receiver(
        &self,
        request: Request<SetReceiverRequest>,
    ) -> Result<Response<SetReceiverResponse>, Status> {
        let SetReceiverRequest { display_name: name, mail, secrets, ca_certificates, replace } =
            request.into_inner();
        Name::parse(&name).map_err(|error| invalid(format!("display_name: {error}")))?;
        let mut settings = parse_settings(mail, secrets.unwrap_or_default(), ca_certificates)?;
        let state = self.read().await?;
        if !replace && state.receivers.contains_key(&name) {
            return Err(Reason::NameTaken.status(format!("receiver {name} already exists; use --replace")));
        }
        wrap_secret(self, &state, &mut settings)?;
        send_test(self, state, settings.clone()).await?;
        let sender = self.agent.local().node;
        let command =
            NotificationCommand::Set { name: name.clone(), settings: Box::new(settings), sender, replace };
        submit(self, Command::Notification(command)).await?;
        let state = self.read().await?;
        let receiver = state.receivers.get(&name).map(|receiver| to_proto(self, &state, &name, receiver));
        Ok(Response::new(SetReceiverResponse { receiver }))
    }

    async fn list_receivers(
        &self,
        _: Request<ListReceiversRequest>,
    ) -> Result<Response<ListReceiversResponse>, Status> {
        let state = self.read().await?;
        let receivers = state.receivers.iter().map(|(name, receiver)| to_proto(self, &state, name, receiver));
        Ok(Response::new(ListReceiversResponse { receivers: receivers.collect() }))
    }

    async fn delete_receiver(
        &self,
        request: Request<DeleteReceiverRequest>,
    ) -> Result<Response<DeleteReceiverResponse>, Status> {
        let name = resource_id("receivers", &request.get_ref().name)?.to_owned();
        submit(self, Command::Notification(NotificationCommand::Remove { name })).await?;
        Ok(Response::new(DeleteReceiverResponse {}))
    }
}

fn invalid(text: impl Into<String>) -> Status {
    Reason::InvalidField.status(text)
}

fn optional(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}

fn parse_settings(
    mail: Option<MailSettings>,
    secrets: ReceiverSecrets,
    ca_certificates: String,
) -> Result<ReceiverSettings, Status> {
    let (channel, secret) = match (mail, optional(secrets.webhook_url), optional(secrets.password)) {
        (Some(mail), None, password) => {
            if mail.user.is_empty() != password.is_none() {
                return Err(invalid(
                    "specify both the user and the password for the mail server, or neither",
                ));
            }
            (parse_mail(mail)?, password)
        }
        (None, Some(url), None) => (parse_webhook(&url)?, Some(url)),
        _ => return Err(invalid("specify either the settings for mail or the URL of a webhook")),
    };
    let secret = secret.map(|secret| ReceiverSecret::Plain(Secret(secret)));
    Ok(ReceiverSettings { channel, ca_certificates: parse_ca_certificates(ca_certificates)?, secret })
}

/// The error does not repeat the URL, which is secret.
fn parse_webhook(url: &str) -> Result<Channel, Status> {
    match Url::parse(url) {
        Ok(url) if ["https", "http"].contains(&url.scheme()) => {
            Ok(Channel::Webhook { origin: url.origin().ascii_serialization() })
        }
        _ => Err(invalid("webhook_url: expected https://HOST/PATH or http://HOST/PATH")),
    }
}

/// The transfer process checks the syntax of the addresses, when it sends the test.
fn parse_mail(mail: MailSettings) -> Result<Channel, Status> {
    let MailSettings { to_address, from_address, server_url, user } = mail;
    if to_address.is_empty() || to_address.contains([',', ' ']) {
        return Err(invalid("to_address: expected one address; add a receiver for each"));
    }
    let server = optional(server_url).unwrap_or_else(|| LOCAL_SERVER.to_owned());
    let Some(url) = Url::parse(&server).ok().filter(is_mail_server) else {
        return Err(invalid(
            "server_url: expected smtp://HOST[:PORT], or that with smtps or smtp+insecure; specify a user and password \
             separately",
        ));
    };
    if url.scheme() == INSECURE_SCHEME && !user.is_empty() {
        return Err(invalid(
            "server_url: a password is sent only to a verified server; use smtp:// or smtps://",
        ));
    }
    let to = if to_address.contains('@') { to_address } else { format!("{to_address}@localhost") };
    // Providers refuse other senders than the account.
    let from = optional(from_address).or_else(|| user.contains('@').then(|| user.clone()));
    Ok(Channel::Mail { to, from, server, user: optional(user) })
}

/// The URL is listed, so it must have no part that could be a secret.
fn is_mail_server(url: &Url) -> bool {
    let is_bare = url.username().is_empty()
        && url.password().is_none()
        && ["", "/"].contains(&url.path())
        && url.query().is_none()
        && url.fragment().is_none();
    ["smtp", "smtps", INSECURE_SCHEME].contains(&url.scheme()) && url.has_host() && is_bare
}

/// Wraps the secret, if the cluster has a master key (ENCRYPTION E14).
fn wrap_secret(api: &Api, state: &State, settings: &mut ReceiverSettings) -> Result<(), Status> {
    if let (Some(encryption), Some(ReceiverSecret::Plain(secret))) = (state.encryption, &settings.secret) {
        let keyring = api.keyring();
        let key = keyring.get(encryption.current).map_err(cipher_status)?;
        let wrapped =
            key.wrap(secret.0.as_bytes(), Purpose::Receiver, api.entropy()).map_err(cipher_status)?;
        settings.secret = Some(ReceiverSecret::Wrapped(wrapped));
    }
    Ok(())
}

async fn send_test(api: &Api, state: State, settings: ReceiverSettings) -> Result<(), Status> {
    let node = state.node_name(api.agent.local().node);
    let hint = match &settings.channel {
        Channel::Mail { server, .. } if server == LOCAL_SERVER => {
            "; if it has no mail server, name one with --server"
        }
        _ => "",
    };
    let sender = api.clone();
    let result = api.run_transfer(async move |client| {
        Ok(delivery::send(&sender, client.supervisor(), &state, &settings, &[], None).await)
    });
    result.await?.map_err(|error| {
        Reason::DeliveryFailed.status(format!(
            "nothing was changed, because node {node} failed to send the test: {error}{hint}"
        ))
    })
}

fn to_proto(api: &Api, state: &State, name: &str, receiver: &Receiver) -> v1::Receiver {
    let mut described = v1::Receiver {
        display_name: name.to_owned(),
        delivery_time: Some(timestamp(receiver.delivered_ms / 1000)),
        sender_node: state.node_name(receiver.sender),
        pending_count: notifications::undelivered(state, receiver, api.now_ms()).count() as u32,
        error: receiver.describe_failure(state).unwrap_or_default(),
        ..v1::Receiver::default()
    };
    match receiver.settings.channel.clone() {
        Channel::Mail { to, from, server, user } => {
            described.mail = Some(MailSettings {
                to_address: to,
                from_address: from.unwrap_or_default(),
                server_url: server,
                user: user.unwrap_or_default(),
            });
        }
        Channel::Webhook { origin } => described.webhook_origin = origin,
    }
    described
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mail(to: &str, server: &str, user: &str) -> Option<MailSettings> {
        Some(MailSettings {
            to_address: to.to_owned(),
            from_address: String::new(),
            server_url: server.to_owned(),
            user: user.to_owned(),
        })
    }

    fn parse(mail: Option<MailSettings>, url: &str, password: &str) -> Result<ReceiverSettings, Status> {
        let secrets = ReceiverSecrets { webhook_url: url.to_owned(), password: password.to_owned() };
        parse_settings(mail, secrets, String::new())
    }

    #[test]
    fn local_user_needs_no_other_setting() {
        let settings = parse(mail("root", "", ""), "", "").expect("parse settings");
        let to = "root@localhost".to_owned();
        assert_eq!(
            settings.channel,
            Channel::Mail { to, from: None, server: LOCAL_SERVER.to_owned(), user: None }
        );
        assert_eq!(settings.secret, None);
    }

    #[test]
    fn secrets_reach_neither_the_listed_settings_nor_errors() {
        for result in [
            parse(None, "https://user:hush@chat.example.com:8443/hooks/hush?key=hush", ""),
            parse(mail("a@example.com", "smtp://mail.example.com:587", "b@example.com"), "", "hush"),
        ] {
            let settings = result.expect("parse settings");
            assert!(settings.secret.is_some() && !format!("{settings:?}").contains("hush"), "{settings:?}");
        }
        for result in [
            parse(None, "", ""),
            parse(None, "chat.example.com/hush", ""),
            parse(None, "file:///hush", ""),
            parse(None, "https://chat.example.com", "hush"),
            parse(mail("root", "", ""), "https://chat.example.com/hush", ""),
            parse(mail("root", "", ""), "", "hush"),
            parse(mail("root", "", "user"), "", ""),
            parse(mail("a@example.com,b@example.com", "", ""), "", ""),
            parse(mail("root", "smtp://user:hush@mail.example.com", ""), "", ""),
            parse(mail("root", "mail.example.com:25", ""), "", ""),
            parse(mail("root", "smtp+insecure://mail.example.com", "user"), "", "hush"),
        ] {
            let status = result.expect_err("settings are invalid");
            assert!(!status.message().contains("hush"), "{status}");
        }
    }
}
