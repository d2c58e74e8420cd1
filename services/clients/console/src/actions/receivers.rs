//! Adds and removes the receivers of notifications.

use std::time::SystemTime;

use ashlar_client::describe::receiver::destination;
use ashlar_proto::v1::notification_service_client::NotificationServiceClient;
use ashlar_proto::v1::{DeleteReceiverRequest, MailSettings, Receiver, ReceiverSecrets, SetReceiverRequest};

use super::action::{Action, Done, Source};
use super::command::Command;
use super::form::{Confirmation, Field, Form, Link, Variant};
use super::problem::Problem;
use super::values::Values;
use crate::cluster::query;
use crate::context::Context;
use crate::view::{Section, url};

const PAGE: &str = "/notifications";

const PASSWORD: &str = "secret-password";
const WEBHOOK_URL: &str = "secret-url";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Mail,
    Webhook,
}

pub(super) struct Add {
    kind: Kind,
}

impl Action for Add {
    const SECTION: Section = Section::Notifications;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        source.require_whole_cluster("set up notifications")?;
        Ok(Self { kind: if values.get("kind") == "webhook" { Kind::Webhook } else { Kind::Mail } })
    }

    fn variants(&self) -> Vec<Variant> {
        let variant = |kind, label, parameter| Variant {
            link: Link::new(label, &url::action("add-receiver", &[("kind", parameter)])),
            is_current: kind == self.kind,
        };
        vec![variant(Kind::Mail, "Mail", ""), variant(Kind::Webhook, "Webhook", "webhook")]
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        let mut fields = vec![Field::required("name", "Name").with_help("Such as `on-call`.")];
        match self.kind {
            Kind::Mail => fields.extend([
                Field::required("to", "Recipient").with_help("One address, or a user of the nodes such as `root`."),
                Field::optional("server", "Mail server").with_help(
                    "`smtp://HOST:PORT` for STARTTLS, `smtps://` for implicit TLS, or `smtp+insecure://` if it has no \
                     valid certificate. Without one, each node uses its own.",
                ),
                Field::optional("user", "User"),
                Field::secret(PASSWORD, "Password").with_help("Only if the server needs a user."),
                Field::optional("from", "Sender").with_help("By default the user, if that is an address."),
            ]),
            Kind::Webhook => fields.push(Field::secret(WEBHOOK_URL, "URL").with_help(
                "JSON is posted to it, which Slack, Mattermost and Discord show as a message. It is kept secret.",
            )),
        }
        fields.push(Field::ca_certificates());
        fields
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let command = Command::new("notification add").argument(values.get_or("name", "NAME"));
        let command = match self.kind {
            Kind::Mail => command
                .option("--mail", values.get_or("to", "ADDRESS"))
                .option("--server", values.get("server"))
                .option("--user", values.get("user"))
                .file("--password-file", "password.txt", values.get("user"))
                .option("--from", values.get("from")),
            Kind::Webhook => command.option("--webhook-file", "webhook.txt"),
        };
        Form {
            title: "Add a receiver".to_owned(),
            parent: Link::new("Notifications", PAGE),
            summary:
                "A receiver gets a message when an incident begins, worsens or ends. A node first sends it a \
                      test, and it is added only if that is accepted."
                    .to_owned(),
            status: None,
            confirmation: None,
            button: "Send a test and add",
            command: command.file("--ca-file", "ca.pem", values.get("ca")),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let name = values.volume_name("name")?;
        if self.kind == Kind::Webhook && values.secret(WEBHOOK_URL).is_empty() {
            return Err(Problem::invalid(WEBHOOK_URL, "URL is required"));
        }
        let request = SetReceiverRequest {
            display_name: name.to_owned(),
            mail: (self.kind == Kind::Mail).then(|| MailSettings {
                to_address: values.get("to").to_owned(),
                from_address: values.get("from").to_owned(),
                server_url: values.get("server").to_owned(),
                user: values.get("user").to_owned(),
            }),
            secrets: Some(ReceiverSecrets {
                webhook_url: values.secret(WEBHOOK_URL).to_owned(),
                password: values.secret(PASSWORD).to_owned(),
            }),
            ca_certificates: values.get("ca").to_owned(),
            replace: false,
        };
        let added =
            cx.call(|channel| async { NotificationServiceClient::new(channel).set_receiver(request).await });
        let added =
            added.await.map_err(|status| Problem::of_creation(status, &format!("Receiver {name}")))?;
        let receiver = added.receiver.unwrap_or_default();
        let message = format!(
            "Receiver {name} was added. Node {} sent a test to {}, so check that it arrives.",
            receiver.sender_node,
            destination(&receiver)
        );
        Ok(Done::new(PAGE.to_owned(), message))
    }
}

pub(super) struct Remove {
    receiver: Receiver,
    is_last: bool,
}

impl Action for Remove {
    const SECTION: Section = Section::Notifications;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let name = values.identifier("receiver")?;
        let all = source.require(query::Receivers).await?;
        let Some(receiver) = all.iter().find(|receiver| receiver.display_name == name) else {
            return Err(Problem::NotFound(format!("There is no receiver {name}")));
        };
        Ok(Self { receiver: receiver.clone(), is_last: all.len() == 1 })
    }

    fn form(&self, _cx: &Context, _values: &Values) -> Form {
        let name = &self.receiver.display_name;
        let mut consequences = vec![format!(
            "No more messages are sent to `{}`, including those that are pending.",
            destination(&self.receiver)
        )];
        if self.is_last {
            consequences.push("It is the only receiver, so incidents are no longer reported.".to_owned());
        }
        Form {
            title: format!("Remove receiver {name}"),
            parent: Link::new("Notifications", PAGE),
            summary: "The cluster forgets the receiver's settings and secrets.".to_owned(),
            status: None,
            confirmation: Some(Confirmation {
                consequences,
                subject: "the name of the receiver",
                expected: name.clone(),
            }),
            button: "Remove receiver",
            command: Command::new("notification remove").argument(name),
        }
    }

    async fn run(&self, cx: &Context, _values: &Values) -> Result<Done, Problem> {
        let name = &self.receiver.display_name;
        let request = DeleteReceiverRequest { name: format!("receivers/{name}") };
        cx.call(|channel| async { NotificationServiceClient::new(channel).delete_receiver(request).await })
            .await?;
        Ok(Done::new(PAGE.to_owned(), format!("Receiver {name} was removed.")))
    }
}
