//! Activates and lists master keys, and generates the keys of new volumes (ENCRYPTION E5, E12).
//!
//! Master keys stay in the keyring of each node, so [`activate_master_key`] first checks that all nodes report having
//! the key. `add_data_key` generates a volume's own key between the planning and the commit of its creation.

use std::collections::BTreeSet;

use ashlar_cipher::{CipherError, DataKey, KeyId};
use ashlar_control::encryption::{self, EncryptionCommand};
use ashlar_control::operator::Request;
use ashlar_control::report::KeyringReport;
use ashlar_control::volumes::{VolumeCommand, VolumeSource};
use ashlar_control::{Command, State};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{ListMasterKeysResponse, MasterKey, MasterKeyState};
use tonic::Status;

use crate::client::{Client, observe};
use crate::execution::submit;

/// Converts the error of an operation with the keyring of this node.
pub fn cipher_status(error: CipherError) -> Status {
    match error {
        CipherError::MissingKey(_) => {
            Reason::MasterKeyMissing.status(format!("{error} of the contacted node; see `ashlar key list`"))
        }
        _ => Status::internal(error.to_string()),
    }
}

/// What a node has reported about its keyring.
struct NodeKeyring {
    node: String,
    /// `None` if the node is not reporting.
    report: Option<KeyringReport>,
}

fn describe(state: &State, keyrings: &[NodeKeyring]) -> ListMasterKeysResponse {
    let in_use = encryption::master_keys_in_use(state);
    let settings = state.encryption;
    let rewrap_revision = settings.map(|settings| settings.rewrap_revision);
    let unconfirmed = nodes_where(keyrings, &|keyring| {
        keyring.is_none_or(|keyring| keyring.stored_rewrap != rewrap_revision)
    });
    let known = keyrings.iter().flat_map(|keyring| &keyring.report).flat_map(|report| &report.in_file);
    let mut keys = Vec::new();
    for id in BTreeSet::from_iter(known.chain(in_use.keys())) {
        let state = match in_use.get(id) {
            _ if settings.is_some_and(|settings| settings.current == *id) => MasterKeyState::Current,
            Some(_) => MasterKeyState::InUse,
            None if settings.is_some() && !unconfirmed.is_empty() => MasterKeyState::Pending,
            None => MasterKeyState::Unused,
        };
        let usage = in_use.get(id).copied().unwrap_or_default();
        keys.push(MasterKey {
            id: id.to_string(),
            state: state.into(),
            volume_count: usage.volumes,
            target_count: usage.targets,
            missing_nodes: nodes_where(keyrings, &|keyring| {
                keyring.is_some_and(|keyring| !keyring.in_file.contains(id))
            }),
            pending_nodes: match state {
                MasterKeyState::Pending => unconfirmed.clone(),
                _ => nodes_where(keyrings, &|keyring| keyring.is_none()),
            },
        });
    }
    keys.sort_by_key(|key| key.state);
    let errors = keyrings
        .iter()
        .filter_map(|NodeKeyring { node, report }| Some((node.clone(), report.as_ref()?.error.clone()?)));
    ListMasterKeysResponse {
        keys,
        encrypt_by_default: settings.is_some_and(|settings| settings.is_default),
        keyring_errors: errors.collect(),
    }
}

fn nodes_where(keyrings: &[NodeKeyring], select: &dyn Fn(Option<&KeyringReport>) -> bool) -> Vec<String> {
    Vec::from_iter(
        keyrings.iter().filter(|keyring| select(keyring.report.as_ref())).map(|keyring| keyring.node.clone()),
    )
}

/// Adds a new data key to the planned command, if the request creates an encrypted volume.
pub(crate) fn add_data_key(
    client: &impl Client,
    state: &State,
    request: &Request,
    mut command: Command,
) -> Result<Command, Status> {
    let Request::CreateVolume { new, .. } = request else { return Ok(command) };
    let Command::Volume(VolumeCommand::Create(create)) = &mut command else { return Ok(command) };
    // A clone shares the key of its source.
    let VolumeSource::Independent(source) = &mut create.source else { return Ok(command) };
    let encrypts_by_default = state.encryption.is_some_and(|settings| settings.is_default);
    if new.is_encrypted.is_none() && !encrypts_by_default && ashlar_control::recovery::awaits_ledger(state) {
        return Err(Reason::NotReady.status(format!(
            "the recovered control plane does not know yet whether volume {} is to be encrypted; join the other \
             nodes, or pass --encrypted=true or --encrypted=false",
            new.name
        )));
    }
    if !new.is_encrypted.unwrap_or(encrypts_by_default) {
        return Ok(command);
    }
    let settings = state.encryption.ok_or_else(|| {
        Reason::MasterKeyMissing.status(format!(
            "volume {} is to be encrypted, but the cluster has no master key; run `ashlar key generate` and \
             `ashlar key activate`, or pass --encrypted=false",
            new.name
        ))
    })?;
    let generate = |master| DataKey::generate(master, create.spec.block_size.bytes(), client.entropy());
    let keyring = client.keyring();
    source.data_key = Some(keyring.get(settings.current).and_then(generate).map_err(cipher_status)?);
    Ok(command)
}

async fn node_keyrings(client: &impl Client, state: &State) -> Vec<NodeKeyring> {
    let observation = observe(client, BTreeSet::new()).await;
    let view = observation.view(state);
    let mut keyrings = Vec::from_iter(state.nodes.iter().map(|(id, node)| NodeKeyring {
        node: node.name.clone(),
        report: view.report(*id).map(|report| report.summary.keyring.clone()),
    }));
    keyrings.sort_by(|left, right| left.node.cmp(&right.node));
    keyrings
}

/// Lists the master keys.
///
/// # Errors
/// Fails if there is no quorum.
pub async fn list_master_keys(client: &impl Client) -> Result<ListMasterKeysResponse, Status> {
    let state = client.read().await?;
    Ok(describe(&state, &node_keyrings(client, &state).await))
}

/// Makes a key current.
///
/// # Errors
/// Fails unless every node reports the key in its file.
pub async fn activate_master_key(client: &impl Client, key: KeyId) -> Result<(), Status> {
    let state = client.read().await?;
    let keyrings = node_keyrings(client, &state).await;
    let problems = Vec::from_iter(keyrings.iter().filter_map(|NodeKeyring { node, report }| match report {
        Some(report) => Some(format!("node {node}: {}", report.problem(key)?)),
        None => Some(format!("node {node} is not reporting, so start or remove it")),
    }));
    if !problems.is_empty() {
        let problems = problems.join("; ");
        return Err(
            Reason::MasterKeyMissing.status(format!("all nodes must have master key {key}; {problems}"))
        );
    }
    submit(client, Command::Encryption(EncryptionCommand::Activate { key })).await
}
