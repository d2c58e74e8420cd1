//! `ashlar notification`. Secrets can come from files, because any user can see a command line.

use std::path::PathBuf;

use ashlar_client::api::ApiArgs;
use ashlar_client::describe::receiver::{destination, state};
use ashlar_client::display::age;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_proto::v1::notification_service_client::NotificationServiceClient;
use ashlar_proto::v1::{
    DeleteReceiverRequest, ListReceiversRequest, ListReceiversResponse, MailSettings, ReceiverSecrets,
    SetReceiverRequest,
};
use clap::{ArgGroup, Args, Subcommand};

use crate::option_file::{read_pem, read_value};
use crate::wait::WaitArgs;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum NotificationCommand {
    /// Add a mailbox or a webhook as a receiver, and send it a test
    Add(Box<AddArgs>),
    /// List receivers, and whether deliveries to them succeed
    List(ApiArgs),
    /// Remove a receiver
    Remove(RemoveArgs),
}

/// Options of `ashlar notification add`.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("channel").required(true)))]
#[command(group(ArgGroup::new("smtp").multiple(true).conflicts_with_all(["webhook", "webhook_file"])))]
pub(crate) struct AddArgs {
    /// Receiver name
    name: String,
    /// Send mail to this address, or to a local user such as root
    #[arg(long, value_name = "ADDRESS", group = "channel")]
    mail: Option<String>,
    /// Post JSON to this URL. Slack, Mattermost and Discord show it as a message
    #[arg(long, value_name = "URL", group = "channel")]
    webhook: Option<String>,
    /// Like --webhook, but keeps the URL out of the process list and the shell's history
    #[arg(long, value_name = "FILE", group = "channel")]
    webhook_file: Option<PathBuf>,
    /// Mail server: smtp://HOST[:PORT] for STARTTLS, smtps:// for implicit TLS, or smtp+insecure:// for one without a
    /// valid certificate [default: smtp://localhost]
    #[arg(long, value_name = "URL", group = "smtp")]
    server: Option<String>,
    /// Sender address [default: the user if that is an address, or ashlar@HOSTNAME]
    #[arg(long, value_name = "ADDRESS", group = "smtp")]
    from: Option<String>,
    /// Log in to the mail server as this user
    #[arg(long, group = "smtp", requires = "password_file")]
    user: Option<String>,
    /// File with the password of that user
    #[arg(long, value_name = "FILE", group = "smtp", requires = "user")]
    password_file: Option<PathBuf>,
    /// PEM certificates to trust in addition to the system's
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Replace all settings and secrets of an existing receiver
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar notification remove`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RemoveArgs {
    /// Receiver name
    #[arg(value_name = "RECEIVER")]
    name: String,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar notification`.
pub(crate) fn run(command: &NotificationCommand, format: Format) -> Outcome {
    match command {
        NotificationCommand::Add(args) => add(args),
        NotificationCommand::List(node) => {
            let all = node.call("listing receivers", async |channel| {
                NotificationServiceClient::new(channel).list_receivers(ListReceiversRequest {}).await
            })?;
            output::print(&format.render(all.get_ref(), render)?)
        }
        NotificationCommand::Remove(RemoveArgs { name, node }) => {
            let request = DeleteReceiverRequest { name: format!("receivers/{name}") };
            node.call(&format!("removing receiver {name}"), async |channel| {
                NotificationServiceClient::new(channel).delete_receiver(request).await
            })?;
            output::print_success(&format!("receiver {name} removed"))
        }
    }
}

fn add(args: &AddArgs) -> Outcome {
    let name = &args.name;
    let webhook_url = match &args.webhook {
        Some(url) => url.clone(),
        None => read_value(args.webhook_file.as_deref())?,
    };
    let request = SetReceiverRequest {
        display_name: name.clone(),
        mail: args.mail.clone().map(|to_address| MailSettings {
            to_address,
            from_address: args.from.clone().unwrap_or_default(),
            server_url: args.server.clone().unwrap_or_default(),
            user: args.user.clone().unwrap_or_default(),
        }),
        secrets: Some(ReceiverSecrets { webhook_url, password: read_value(args.password_file.as_deref())? }),
        ca_certificates: read_pem(args.ca_file.as_deref())?,
        replace: args.replace,
    };
    let response = args.wait.per_request().call(&format!("adding receiver {name}"), async |channel| {
        NotificationServiceClient::new(channel).set_receiver(request).await
    })?;
    let receiver = response.into_inner().receiver.unwrap_or_default();
    let verb = if args.replace { "set" } else { "added" };
    let mut text = format!(
        "receiver {name} {verb}; node {} sent a test to {}, so check that it arrives",
        receiver.sender_node,
        destination(&receiver)
    );
    if args.mail.is_some() && args.server.is_none() {
        text += ". Any node may send, through its own mail server";
    }
    output::print_updated(&receiver, &text)
}

fn render(all: &ListReceiversResponse) -> String {
    if all.receivers.is_empty() {
        return "no receivers are configured, so incidents are not reported; see \
                `ashlar notification add --help`\n"
            .to_owned();
    }
    let mut rows = table(&[
        Column::Id("receiver"),
        Column::Text("destination"),
        Column::Text("state"),
        Column::Text("last message"),
    ]);
    let mut errors = String::new();
    for receiver in &all.receivers {
        let last = format!("{}, from node {}", age(receiver.delivery_time), receiver.sender_node);
        rows.add_row([&receiver.display_name, &destination(receiver), &state(receiver), &last]);
        if !receiver.error.is_empty() {
            errors += &format!("{}: {}\n", receiver.display_name, receiver.error);
        }
    }
    render_table(&rows) + &errors
}
