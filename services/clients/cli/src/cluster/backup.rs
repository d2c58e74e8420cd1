//! `ashlar cluster backup|restore`: backups of the control plane state.

use std::fs;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use ashlar_client::api::ApiArgs;
use ashlar_client::credentials;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_proto::BACKUP_BYTES_MAX;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::local_cluster_service_client::LocalClusterServiceClient;
use ashlar_proto::v1::{BackupClusterRequest, Credential, RestoreClusterRequest};
use clap::Args;
use tempfile::NamedTempFile;

use super::render;
use crate::key;

/// Options of `ashlar cluster backup`.
#[derive(Debug, Clone, Args)]
pub(crate) struct BackupArgs {
    /// Output file. An earlier backup is replaced, but no other file
    file: PathBuf,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar cluster restore`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RestoreArgs {
    /// Backup file from `ashlar cluster backup`
    file: PathBuf,
    /// Leave the lost cluster, to which this node still belongs
    #[arg(long)]
    leave_current: bool,
    /// Restore even if the current cluster still has a leader. That cluster must never be used again
    #[arg(long, requires = "leave_current")]
    force_new_cluster: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Size of each chunk of a backup upload.
const CHUNK_BYTES: usize = 1 << 20;

/// Runs `ashlar cluster backup`.
pub(super) fn back_up(args: &BackupArgs) -> Outcome {
    let data = args.node.call("backing up the control plane", async |channel| {
        let mut client = ClusterServiceClient::new(channel);
        let mut chunks = client.backup_cluster(BackupClusterRequest {}).await?.into_inner();
        let mut data = Vec::new();
        while let Some(chunk) = chunks.message().await? {
            data.extend(chunk.data);
        }
        Ok(data)
    })?;
    let file = &args.file;
    if !is_replaceable(file, &data) {
        let action = format!("writing {}", file.display());
        let reason = "it exists, and is not a control plane backup";
        return Err(Failure::new(Exit::Conflict, action, reason).hint("choose another path"));
    }
    let write = || {
        let directory = file.parent().filter(|directory| !directory.as_os_str().is_empty());
        // The temporary file has mode 0600, which protects the cluster's keys in the backup.
        let mut temp_file = NamedTempFile::new_in(directory.unwrap_or(Path::new(".")))?;
        temp_file.write_all(&data)?;
        temp_file.as_file().sync_all()?;
        temp_file.persist(file).map_err(|failure| failure.error)
    };
    write().map_err(|error| Failure::file(format!("writing {}", file.display()), &error))?;
    output::print_success(&format!("backup saved to {} ({} bytes)", file.display(), data.len()))
}

/// Returns whether `path` is missing, empty or a file of the same format as `backup`, whose first field names it.
fn is_replaceable(path: &Path, backup: &[u8]) -> bool {
    let format = backup.split(|byte| *byte == b',').next().unwrap_or_default();
    let has_format = |mut file: fs::File| {
        let mut start = vec![0; format.len()];
        file.read_exact(&mut start).is_ok() && start == format
    };
    let Ok(existing) = path.metadata() else { return true };
    existing.is_file() && (existing.len() == 0 || fs::File::open(path).is_ok_and(has_format))
}

/// Runs `ashlar cluster restore`.
pub(super) fn restore(args: &RestoreArgs, format: Format) -> Outcome {
    let action = "restoring the control plane";
    let reading = || format!("reading {}", args.file.display());
    let mut data = Vec::new();
    let limit = BACKUP_BYTES_MAX as u64;
    let read = fs::File::open(&args.file).and_then(|file| match file.metadata()?.len() {
        bytes if bytes > limit => Ok(bytes),
        _ => file.take(limit + 1).read_to_end(&mut data).map(|bytes| bytes as u64),
    });
    if read.map_err(|error| Failure::file(reading(), &error))? > limit {
        let reason =
            format!("the file is too large for a backup of the control plane (at most {} GiB)", limit >> 30);
        return Err(
            Failure::new(Exit::Precondition, reading(), reason).hint("check that it is the right one")
        );
    }
    let leave_current = args.leave_current;
    let force_new_cluster = args.force_new_cluster;
    let chunks: Vec<_> = data.chunks(CHUNK_BYTES).map(<[u8]>::to_vec).collect();
    let chunks =
        chunks.into_iter().map(move |data| RestoreClusterRequest { data, leave_current, force_new_cluster });
    let response = args.node.call(action, async |channel| {
        LocalClusterServiceClient::new(channel).restore_cluster(tokio_stream::iter(chunks)).await
    })?;
    let cluster = response.into_inner().cluster.unwrap_or_default();
    output::print(&format.render(&cluster, render)?)?;
    if cluster.feature_level >= LEDGER_FEATURE_LEVEL {
        return Ok(());
    }
    let warning = credential_warning(&credentials::fetch_all(&args.node, action).unwrap_or_default())
        + key::restored_default_warning(&args.node).unwrap_or_default();
    match format {
        Format::Table => output::print(&output::wrap_to_terminal(warning)),
        // Keep the warning out of the structured output.
        Format::Structured => {
            output::prompt(&format!("ashlar: {warning}"));
            Ok(())
        }
    }
}

/// From this level on, nodes tell a restored control plane about deleted credentials and encryption by default.
const LEDGER_FEATURE_LEVEL: u32 = 16;

/// Returns a warning that credentials deleted after the backup are valid again.
fn credential_warning(credentials: &[Credential]) -> String {
    let names: Vec<&str> = credentials.iter().map(|credential| credential.display_name.as_str()).collect();
    let valid = match names.as_slice() {
        [] => "Review them with `ashlar credential list`".to_owned(),
        names => format!("Valid credentials: {}", names.join(", ")),
    };
    format!(
        "\nwarning: credentials deleted after the backup are valid again. {valid}; revoke with `ashlar \
         credential delete`\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_lists_restored_credentials() {
        let credential = |name: &str| Credential { display_name: name.to_owned(), ..Credential::default() };
        assert!(
            credential_warning(&[credential("laptop"), credential("former")])
                .contains("Valid credentials: laptop, former;")
        );
        assert!(credential_warning(&[]).contains("`ashlar credential list`"));
    }
}
