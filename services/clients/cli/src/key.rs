//! `ashlar key`: the master keys of encrypted volumes. Only their IDs pass through the API.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use ashlar_cipher::{KeyId, Keyring, KeyringError, MasterKey, SystemEntropy, Zeroizing};
use ashlar_client::api::ApiArgs;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_proto::credential::Channel;
use ashlar_proto::readiness::Readiness;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::key_service_client::KeyServiceClient;
use ashlar_proto::v1::{
    self, ActivateMasterKeyRequest, ListMasterKeysRequest, ListMasterKeysResponse, MasterKeyState,
    SetEncryptionDefaultRequest,
};
use ashlar_text_file::Kind;
use clap::{ArgAction, Args, Subcommand};
use serde_json::json;
use tonic::Status;

use crate::wait::WaitArgs;

/// Manage the master keys of encrypted volumes
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum KeyCommand {
    /// Add a new master key to a keyring file, and print its ID. Needs no cluster
    Generate(FileArgs),
    /// Check a keyring file, such as a backup, and print the IDs of its keys. Needs no cluster
    Check(FileArgs),
    /// List the master keys, what they protect, and the nodes that lack them
    List(ApiArgs),
    /// Make a master key current once all nodes have it, and wait until it has replaced the others
    Activate(ActivateArgs),
    /// Change whether new volumes are encrypted by default
    Set(SetArgs),
}

/// Options of `ashlar key generate` and `ashlar key check`.
#[derive(Debug, Clone, Args)]
pub(crate) struct FileArgs {
    /// The keyring file
    file: PathBuf,
}

/// Options of `ashlar key activate`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ActivateArgs {
    /// Key ID, as printed by `ashlar key generate`
    id: String,
    /// Return once the key is current. Needed if a key that is still in use has been lost
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar key set`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// Encrypt new volumes unless they are created with --encrypted=false. Clones follow their source
    #[arg(long, value_name = "BOOL", required = true, action = ArgAction::Set)]
    encrypt_by_default: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar key`.
pub(crate) fn run(command: &KeyCommand, format: Format) -> Outcome {
    match command {
        KeyCommand::Generate(FileArgs { file }) => generate(file, format),
        KeyCommand::Check(FileArgs { file }) => check(file, format),
        KeyCommand::List(node) => {
            output::print(&format.render(&node.call("listing master keys", list)?, render)?)
        }
        KeyCommand::Activate(args) => activate(args),
        KeyCommand::Set(SetArgs { encrypt_by_default, node }) => {
            let request = SetEncryptionDefaultRequest { encrypt_by_default: *encrypt_by_default };
            node.call("setting the default for encryption", async |channel| {
                KeyServiceClient::new(channel).set_encryption_default(request).await
            })?;
            output::print_success(describe_default(*encrypt_by_default))
        }
    }
}

fn describe_default(encrypt_by_default: bool) -> &'static str {
    if encrypt_by_default {
        "new volumes are encrypted by default"
    } else {
        "new volumes are encrypted only with --encrypted"
    }
}

/// Returns a warning if a restored control plane has keys, but does not use them by default.
pub(crate) fn restored_default_warning(node: &ApiArgs) -> Option<&'static str> {
    if let Ok(response) = node.call("listing master keys", list)
        && (response.encrypt_by_default || response.keys.is_empty())
    {
        return None;
    }
    Some(
        "warning: all settings are as in the backup, so new volumes may not be encrypted by default; see `ashlar key \
         list`\n",
    )
}

/// Converts an error of a keyring file.
pub(crate) fn keyring_failure(action: String, error: &KeyringError) -> Failure {
    match error {
        KeyringError::Read(error) if error.kind() != io::ErrorKind::InvalidData => {
            Failure::file(action, error)
        }
        _ => Failure::usage(action, error),
    }
}

pub(crate) fn read_keyring(path: &Path) -> Result<Keyring, KeyringError> {
    ashlar_text_file::read(path, Kind::KEYRING)?.parse()
}

/// Durably appends a key. Existing keys are never rewritten, and a file that is not a keyring is not touched.
fn append(path: &Path, key: &MasterKey) -> Result<(), KeyringError> {
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it is not a regular file").into());
    }
    let existing = match read_keyring(path) {
        Err(KeyringError::Read(error)) if error.kind() == io::ErrorKind::NotFound => None,
        result => Some(result?),
    };
    Keyring::from_iter(existing.iter().flat_map(Keyring::keys).chain([key.clone()])).within_limit()?;
    let mut file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
    let mut text = Zeroizing::new(String::with_capacity(file.metadata()?.len() as usize));
    // A line in another encoding would make the whole file unreadable.
    file.read_to_string(&mut text).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => io::Error::new(error.kind(), "the file is in UTF-16; save it as UTF-8"),
        _ => error,
    })?;
    let separator = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
    file.write_all(Zeroizing::new([separator, &key.expose_line()].concat()).as_bytes())?;
    file.sync_all()?;
    let path = std::path::absolute(path)?;
    Ok(File::open(path.parent().unwrap_or(&path))?.sync_all()?)
}

fn warn_if_public(path: &Path) {
    if let Some(warning) = Keyring::permission_warning(path) {
        output::note(&format!("ashlar: warning: {warning}"));
    }
}

fn check(path: &Path, format: Format) -> Outcome {
    let action = format!("checking keyring {}", path.display());
    let keyring = read_keyring(path).map_err(|error| keyring_failure(action.clone(), &error))?;
    warn_if_public(path);
    let ids = Vec::from_iter(keyring.ids());
    if ids.is_empty() {
        return Err(Failure::usage(action, "it has no keys"));
    }
    match format {
        Format::Structured => output::print_document(&json!({ "ids": ids })),
        Format::Table => output::print(&String::from_iter(ids.iter().map(|id| format!("{id}\n")))),
    }
}

fn generate(path: &Path, format: Format) -> Outcome {
    let action = format!("adding a master key to {}", path.display());
    let key =
        MasterKey::generate(&SystemEntropy).map_err(|error| Failure::new(Exit::Failed, &action, error))?;
    append(path, &key).map_err(|error| keyring_failure(action, &error))?;
    warn_if_public(path);
    let id = key.id();
    if format == Format::Structured {
        return output::print_document(&json!({ "id": id }));
    }
    // Only the ID goes to standard output, for scripts. A failed hint must not hide it.
    output::note(&format!(
        "added a master key to {}; back the file up, copy it to all nodes, and run `ashlar key activate {id}`",
        path.display()
    ));
    output::print(&format!("{id}\n"))
}

async fn list(channel: Channel) -> Result<ListMasterKeysResponse, Status> {
    Ok(KeyServiceClient::new(channel).list_master_keys(ListMasterKeysRequest {}).await?.into_inner())
}

fn render(response: &ListMasterKeysResponse) -> String {
    let mut rows = table(&[
        Column::Id("id"),
        Column::Text("state"),
        Column::Number("volumes"),
        Column::Number("backup targets"),
        Column::Text("missing on"),
        Column::Text("waiting for"),
    ]);
    for key in &response.keys {
        let state = match key.state() {
            MasterKeyState::Current => "current",
            MasterKeyState::InUse => "in use",
            MasterKeyState::Pending => "pending",
            MasterKeyState::Unused => "unused",
            MasterKeyState::Unspecified => "unknown",
        };
        let volumes = key.volume_count.to_string();
        let targets = key.target_count.to_string();
        let missing = key.missing_nodes.join(", ");
        let pending = key.pending_nodes.join(", ");
        rows.add_row([&key.id, state, &volumes, &targets, &missing, &pending]);
    }
    let keys = if response.keys.is_empty() {
        "no node has a master key; see `ashlar key generate --help`\n".to_owned()
    } else {
        render_table(&rows)
    };
    let errors = BTreeMap::from_iter(&response.keyring_errors);
    let errors = String::from_iter(errors.into_iter().map(|(node, error)| format!("node {node}: {error}\n")));
    format!("{keys}{errors}{}\n", describe_default(response.encrypt_by_default))
}

/// Explains why a key that is not current cannot be removed yet, if it cannot.
fn describe_need(key: &v1::MasterKey) -> Option<String> {
    let v1::MasterKey { id, volume_count, target_count, missing_nodes, pending_nodes, .. } = key;
    match key.state() {
        MasterKeyState::InUse if !missing_nodes.is_empty() => Some(format!(
            "key {id} is still in use, but missing on {}; put it back, or if it is lost, pass --no-wait",
            missing_nodes.join(", ")
        )),
        MasterKeyState::InUse => Some(format!(
            "key {id} is still in use (volumes: {volume_count}, backup targets and receivers: {target_count})"
        )),
        MasterKeyState::Pending => {
            Some(format!("the devices of {} may still need key {id}", pending_nodes.join(", ")))
        }
        _ => None,
    }
}

fn activate(ActivateArgs { id, no_wait, wait }: &ActivateArgs) -> Outcome {
    // The argument is not quoted, in case it is the key itself.
    let id: KeyId = id.parse().map_err(|cause| Failure::usage("activating a master key", cause))?;
    let waiter = wait.start();
    // The nodes take a few seconds to notice a new key.
    waiter.poll(&format!("activating master key {id}"), async |channel| {
        let request = ActivateMasterKeyRequest { key_id: id.to_string() };
        match KeyServiceClient::new(channel).activate_master_key(request).await {
            Err(status) if Reason::from_status(&status) == Some(Reason::MasterKeyMissing) => {
                Ok(Readiness::Pending(status.message().to_owned()))
            }
            result => result.map(|_| Readiness::Ready(())),
        }
    })?;
    if *no_wait {
        return output::print_success(&format!("master key {id} is current"));
    }
    let response = waiter.poll(
        &format!("waiting for master key {id}, which is current, to replace the others"),
        async |channel| {
            let response = list(channel).await?;
            Ok(match response.keys.iter().find_map(describe_need) {
                Some(need) => Readiness::Pending(need),
                None => Readiness::Ready(response),
            })
        },
    )?;
    output::print_updated(&response, render(&response).trim_end())
}
