//! `ashlar backup export` and `ashlar backup list --from`, which read a target without a cluster.

use std::io;
use std::pin::pin;
use std::time::{Duration, UNIX_EPOCH};

use ashlar_backup::{
    Addressing, BackupError, BackupName, Damage, Destination, Key, Location, LostRanges, MERGE_BYTES,
    ObjectBucket, Repository, SeriesName,
};
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output;
use ashlar_client::progress::Progress;
use ashlar_client::units::format_bytes;
use ashlar_proto::project::DEFAULT_PROJECT;
use ashlar_proto::v1::{Backup, BackupState, BucketAddressing, ByteRange, UnrestoredRanges};
use clap::Args;
use tokio_stream::StreamExt as _;

use super::damage;
use super::target::AccessArgs;
use crate::image::{Sink, SinkArgs};

/// Options of `ashlar backup export`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ExportArgs {
    /// VOLUME@NAME, a backup ID, or a volume name for its newest backup
    backup: String,
    #[command(flatten)]
    sink: SinkArgs,
    /// The directory or s3://BUCKET/PREFIX. S3 credentials or a role are taken from the environment
    #[arg(long, value_name = "URL")]
    from: String,
    /// If objects are missing or altered, write the rest, and zero and list what they had. Exits with code 7 then
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    access: AccessArgs,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Target(#[from] BackupError),
    /// The manifest of the selected backup is damaged.
    #[error(transparent)]
    Manifest(BackupError),
    #[error(transparent)]
    File(#[from] io::Error),
}

/// Opens a target and runs `work`.
fn with_target<T>(
    action: &str,
    url: &str,
    access: &AccessArgs,
    work: impl AsyncFnOnce(&Repository<ObjectBucket>) -> Result<T, Error>,
) -> Outcome<T> {
    let (target, secrets) = access.load(url)?;
    let addressing = match target.addressing() {
        BucketAddressing::Unspecified => None,
        BucketAddressing::Path => Some(Addressing::Path),
        BucketAddressing::VirtualHosted => Some(Addressing::VirtualHosted),
    };
    let optional = |text: String| if text.is_empty() { None } else { Some(text) };
    let url = match std::path::absolute(url) {
        Ok(directory) if !url.contains("://") => directory.display().to_string(),
        _ => target.url,
    };
    let location = Location {
        url,
        endpoint: optional(target.endpoint),
        region: optional(target.region),
        ca_certificates: optional(target.ca_certificates),
        credentials: optional(secrets.access_key_id).map(|id| (id, secrets.secret_access_key)),
        session_token: optional(secrets.session_token),
        addressing,
    };
    let work = async {
        let key = optional(secrets.encryption_key).as_deref().map(Key::parse).transpose()?;
        let repository = Repository::new(ObjectBucket::open(location).await?, key);
        repository.check().await?;
        work(&repository).await
    };
    // Its workers keep downloading while this thread writes.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let result = runtime.map_err(Error::File).and_then(|runtime| runtime.block_on(work));
    result.map_err(|error| match &error {
        Error::File(error) => Failure::file(action, error),
        Error::Manifest(_) => Failure::new(Exit::Failed, action, error).hint(
            "without its manifest, only the cluster that made the backup can restore it, with --skip-damaged",
        ),
        Error::Target(BackupError::Unreachable(_)) => Failure::new(Exit::Unavailable, action, error),
        Error::Target(cause) if Damage::from_error(cause).is_some() => {
            Failure::new(Exit::Failed, action, error).hint("to write what is intact, use --skip-damaged")
        }
        Error::Target(cause) if cause.is_damage() => Failure::new(Exit::Failed, action, error),
        Error::Target(_) => Failure::new(Exit::Precondition, action, error),
    })
}

/// Returns the project of a series, and the name of its volume there.
fn split_name(series: &SeriesName) -> (&str, &str) {
    let name = series.display_name();
    name.split_once('/').unwrap_or((DEFAULT_PROJECT, name))
}

/// Names a series in the form that `selector` has. A name without a project thus matches in all projects.
fn named_like(selector: &str, series: SeriesName) -> SeriesName {
    let (project, volume) = split_name(&series);
    let name = if selector.contains('/') { format!("{project}/{volume}") } else { volume.to_owned() };
    SeriesName { renamed_to: Some(name), ..series }
}

async fn describe(repository: &Repository<ObjectBucket>, name: BackupName) -> Result<Backup, BackupError> {
    let (project, volume) = split_name(&name.series);
    let backup = Backup {
        uid: name.uid(),
        display_name: name.name.clone(),
        volume: volume.to_owned(),
        project: project.to_owned(),
        series_uid: name.series.id.to_string(),
        ..Backup::default()
    };
    match repository.manifest(&name).await {
        Ok(manifest) => Ok(Backup {
            state: BackupState::Complete.into(),
            create_time: Some((UNIX_EPOCH + Duration::from_millis(manifest.created_ms)).into()),
            size_bytes: manifest.size_bytes,
            padding_bytes: manifest.padding_bytes,
            stored_bytes: manifest.stored_bytes,
            restore_bytes: manifest.chain_bytes,
            full: manifest.full,
            ..backup
        }),
        Err(error) if error.is_damage() => {
            Ok(Backup { state: BackupState::Failed.into(), error: error.to_string(), ..backup })
        }
        Err(error) => Err(error),
    }
}

/// Returns the backups in a target, or only those of `volume`.
pub(super) fn list(
    action: &str,
    url: &str,
    access: &AccessArgs,
    volume: Option<&str>,
) -> Outcome<Vec<Backup>> {
    with_target(action, url, access, async |repository| {
        let mut all = Vec::new();
        for series in repository.series().await? {
            if volume.is_some_and(|name| named_like(name, series.clone()).display_name() != name) {
                continue;
            }
            for name in repository.backups(&series).await? {
                all.push(describe(repository, name).await?);
            }
        }
        Ok(all)
    })
}

/// An image that has been written.
struct Image {
    bytes: u64,
    lost: LostRanges,
}

async fn write_image(
    repository: &Repository<ObjectBucket>,
    name: &BackupName,
    mut sink: Sink,
    skips_damage: bool,
) -> Result<Image, Error> {
    let manifest = match repository.manifest(name).await {
        Err(error) if error.is_damage() => return Err(Error::Manifest(error)),
        result => result?,
    };
    let passes = if skips_damage {
        repository
            .salvage_passes(&name.series, None, &manifest.head, manifest.size_bytes, MERGE_BYTES)
            .await?
    } else {
        repository.passes_after(&name.series, None, &manifest.head, MERGE_BYTES).await?
    };
    if passes.iter().any(|pass| pass.end > manifest.size_bytes) {
        return Err(BackupError::Altered(name.to_string()).into());
    }
    let progress = Progress::new("exporting", Some(manifest.chain_bytes));
    let mut done = 0;
    let mut lost = LostRanges::default();
    sink.set_size(manifest.size_bytes)?;
    sink.write(0..manifest.size_bytes, &[])?;
    for pass in &passes {
        // A pass may overwrite what is still to be read back.
        sink.verify()?;
        let mut steps = pin!(repository.replay(&name.series, pass, 0, Destination::Blank));
        while let Some(step) = steps.try_next().await? {
            lost.apply(&step);
            for range in step.lost {
                sink.write(range, &[])?;
            }
            for (range, data) in step.chunk.into_ranges() {
                sink.write(range, &data)?;
            }
            done += step.stored_bytes;
            progress.set(done);
        }
    }
    sink.finish()?;
    Ok(Image { bytes: manifest.size_bytes, lost })
}

/// The result of an export that did not fail on the target or the file.
enum Export {
    Written {
        name: BackupName,
        image: Image,
    },
    NotFound,
    /// The backup was deleted while it was being read.
    Deleted,
    Ambiguous(Vec<BackupName>),
}

/// Runs `ashlar backup export`.
pub(super) fn export(args: &ExportArgs) -> Outcome {
    let path = args.sink.path.display();
    let action = format!("exporting backup {} to {path}", args.backup);
    let sink = Sink::open(&args.sink).map_err(|error| Failure::file(&action, &error))?;
    if sink.is_stream() {
        return Err(Failure::usage(action, "a backup cannot be written to a pipe").hint("write a file"));
    }
    let exported = with_target(&action, &args.from, &args.access, async |repository| {
        let found = repository.find(&args.backup, |series| Some(named_like(&args.backup, series))).await?;
        match found.as_slice() {
            [] => Ok(Export::NotFound),
            [name] => {
                let written = write_image(repository, name, sink, args.skip_damaged).await;
                if written.is_err() && repository.is_known_deleted(name).await {
                    return Ok(Export::Deleted);
                }
                Ok(Export::Written { name: name.clone(), image: written? })
            }
            names => Ok(Export::Ambiguous(names.to_vec())),
        }
    })?;
    match exported {
        Export::Written { name, image } if image.lost.ranges.is_empty() => output::print_success(&format!(
            "backup {name} exported to {path}: {}, verified",
            format_bytes(image.bytes)
        )),
        Export::Written { name, image: Image { lost, .. } } => {
            let ranges = lost
                .ranges
                .iter()
                .map(|range| ByteRange { offset: range.start, length: range.end - range.start });
            let unrestored = UnrestoredRanges {
                backup: name.to_string(),
                ranges: ranges.collect(),
                widened: lost.is_widened,
            };
            output::print_updated(
                &unrestored,
                format!("{path}: {}", damage::render(&unrestored)).trim_end(),
            )?;
            Err(damage::partial(&action, &unrestored))
        }
        Export::NotFound => Err(Failure::new(Exit::NotFound, &action, "backup not found")
            .hint("run `ashlar backup list --from URL`")),
        Export::Deleted => {
            Err(Failure::new(Exit::NotFound, &action, "the backup was deleted during the export")
                .hint("export a newer one, or let its policy keep more"))
        }
        Export::Ambiguous(names) => {
            let names = Vec::from_iter(names.iter().map(|name| format!("{} ({name})", name.uid())));
            Err(Failure::usage(&action, "it matches several series")
                .hint(format!("specify one of {}", names.join(", "))))
        }
    }
}
