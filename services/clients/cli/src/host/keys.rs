//! `ashlar host create|show|keys|rotate|revoke|delete`: the keys of one host.

use std::path::PathBuf;

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Format};
use ashlar_client::requests::fetch_keys;
use ashlar_proto::v1::host_service_client::HostServiceClient;
use ashlar_proto::v1::{
    CreateHostRequest, DeleteHostRequest, FinishKeyRotationRequest, GetHostRequest, Host, HostKeys, KeyState,
    KeyType, RevokeHostKeysRequest, RotateHostKeysRequest,
};
use clap::{Args, ValueEnum};
use tonic::Status;

use crate::option_file::read_value;

/// Options of the commands that only name a host.
#[derive(Debug, Clone, Args)]
pub(crate) struct NqnArgs {
    /// Host NQN (on Linux, see /etc/nvme/hostnqn)
    nqn: String,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar host create`.
#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    host: NqnArgs,
    #[command(flatten)]
    sources: KeySources,
}

/// Options of `ashlar host rotate`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RotateArgs {
    #[command(flatten)]
    host: NqnArgs,
    #[command(flatten)]
    sources: KeySources,
    /// Invalidate the previous keys, and close the connections that still use them
    #[arg(long, conflicts_with = "KeySources")]
    finish: bool,
}

/// Where new keys come from. Imported keys are read from files, because other users can see a command line.
#[derive(Debug, Clone, Args)]
struct KeySources {
    /// Keys to generate. If none is generated or imported, a new host gets host,controller, and a rotation replaces
    /// all but the controller key
    #[arg(long, value_name = "TYPES", value_delimiter = ',')]
    generate: Vec<KeyName>,
    /// Import the host's DH-HMAC-CHAP secret, as printed by `nvme gen-dhchap-key`
    #[arg(long, value_name = "FILE")]
    host_key_file: Option<PathBuf>,
    /// Import the DH-HMAC-CHAP secret that authenticates controllers to the host
    #[arg(long, value_name = "FILE")]
    controller_key_file: Option<PathBuf>,
    /// Import a TLS pre-shared key, as printed by `nvme gen-tls-key`
    #[arg(long, value_name = "FILE")]
    tls_key_file: Option<PathBuf>,
}

/// A value of `--generate`.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum KeyName {
    /// The host's DH-HMAC-CHAP secret
    Host,
    /// The controllers' DH-HMAC-CHAP secret
    Controller,
    /// The TLS pre-shared key
    Tls,
}

impl KeySources {
    /// Returns the keys to import and the types to generate.
    fn read(&self) -> Outcome<(Option<HostKeys>, Vec<i32>)> {
        let keys = HostKeys {
            host_key: read_value(self.host_key_file.as_deref())?,
            controller_key: read_value(self.controller_key_file.as_deref())?,
            tls_key: read_value(self.tls_key_file.as_deref())?,
        };
        let types = self.generate.iter().map(|name| match name {
            KeyName::Host => KeyType::Host,
            KeyName::Controller => KeyType::Controller,
            KeyName::Tls => KeyType::Tls,
        });
        Ok((Some(keys), types.map(i32::from).collect()))
    }
}

impl NqnArgs {
    /// Calls `HostService` with the NQN. `verb` starts the description of the action.
    fn call<T>(
        &self,
        verb: &str,
        rpc: impl AsyncFnOnce(HostServiceClient, String) -> Result<tonic::Response<T>, Status>,
    ) -> Outcome<T> {
        let work =
            async |channel| Ok(rpc(HostServiceClient::new(channel), self.nqn.clone()).await?.into_inner());
        self.node.call(&format!("{verb} host {}", self.nqn), work)
    }
}

pub(super) fn state_name(state: KeyState) -> &'static str {
    match state {
        KeyState::Unspecified => "unknown",
        KeyState::Active => "active",
        KeyState::Rotating => "rotating",
        KeyState::Revoked => "revoked",
        KeyState::Lost => "lost",
    }
}

/// Prints the state of a host's keys, followed by `advice`.
fn print_host(host: Option<Host>, advice: &str) -> Outcome {
    let host = host.unwrap_or_default();
    let types = Vec::from_iter(host.key_types().map(|key_type| match key_type {
        KeyType::Unspecified => "unknown",
        KeyType::Host => "host",
        KeyType::Controller => "controller",
        KeyType::Tls => "tls",
    }));
    let types = if types.is_empty() { String::new() } else { format!(" ({})", types.join(", ")) };
    let summary = format!("host {}: keys are {}{types}{advice}", host.nqn, state_name(host.key_state()));
    output::print_updated(&host, &summary)
}

pub(super) fn create(args: &CreateArgs) -> Outcome {
    let (keys, generate) = args.sources.read()?;
    let created = args.host.call("creating", async |mut client, host_nqn| {
        client.create_host(CreateHostRequest { host_nqn, keys, generate }).await
    })?;
    print_host(created.host, "\n`ashlar volume connect VOLUME --host NQN` prints the commands that use them")
}

pub(super) fn show(args: &NqnArgs) -> Outcome {
    let found = args
        .call("getting", async |mut client, host_nqn| client.get_host(GetHostRequest { host_nqn }).await)?;
    print_host(found.host, "")
}

pub(super) fn print(args: &NqnArgs, format: Format) -> Outcome {
    let action = format!("getting the keys of host {}", args.nqn);
    let keys = args.node.call(&action, async |channel| fetch_keys(channel, &args.nqn).await)?;
    output::print(&format.render(&keys, |HostKeys { host_key, controller_key, tls_key }| {
        let all = [("host", host_key), ("controller", controller_key), ("tls", tls_key)].into_iter();
        all.filter(|(_, key)| !key.is_empty()).map(|(name, key)| format!("{name:<10} {key}\n")).collect()
    })?)
}

pub(super) fn rotate(args: &RotateArgs) -> Outcome {
    if args.finish {
        let finished = args.host.call("finishing the key rotation of", async |mut client, host_nqn| {
            client.finish_key_rotation(FinishKeyRotationRequest { host_nqn }).await
        })?;
        return print_host(finished.host, "");
    }
    let (keys, generate) = args.sources.read()?;
    let rotated = args.host.call("rotating the keys of", async |mut client, host_nqn| {
        client.rotate_host_keys(RotateHostKeysRequest { host_nqn, keys, generate }).await
    })?;
    let advice = match rotated.host.as_ref().map(Host::key_state) {
        Some(KeyState::Rotating) => {
            "\ninstall the keys from `ashlar host keys NQN` on the host, then run `ashlar host rotate NQN --finish`"
        }
        _ => "",
    };
    print_host(rotated.host, advice)
}

pub(super) fn revoke(args: &NqnArgs) -> Outcome {
    let revoked = args.call("revoking the keys of", async |mut client, host_nqn| {
        client.revoke_host_keys(RevokeHostKeysRequest { host_nqn }).await
    })?;
    print_host(revoked.host, "")
}

pub(super) fn delete(args: &NqnArgs) -> Outcome {
    args.call("deleting", async |mut client, host_nqn| {
        client.delete_host(DeleteHostRequest { host_nqn }).await
    })?;
    output::print_success(&format!("host {} deleted", args.nqn))
}
