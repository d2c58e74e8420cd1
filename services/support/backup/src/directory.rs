//! A target in a directory, through the `object_store` crate.

use std::error::Error;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::TryStreamExt as _;
use object_store::local::LocalFileSystem;
use object_store::{ObjectStore as _, ObjectStoreExt as _};

use crate::bucket::StoredObject;
use crate::error::BackupError;
use crate::names::MARKER;
use crate::object_bucket::{OBJECT_BYTES_MAX, blocking, describe};
use crate::pacer::Pacer;

fn classify(action: &str, error: &(dyn Error + 'static)) -> BackupError {
    let mut causes = std::iter::successors(Some(error), |error| (*error).source());
    let text = format!("failed to {action}: {}", describe(error));
    match causes.find_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind) {
        Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => BackupError::Full(text),
        Some(ErrorKind::PermissionDenied) => BackupError::Denied(text),
        Some(ErrorKind::ReadOnlyFilesystem) => BackupError::Invalid(format!(
            "{text}; on every node, mount the directory writable and list it in ReadWritePaths of ashlard.service"
        )),
        _ => BackupError::Unreachable(text),
    }
}

/// Fails if a change would land in an empty mount point, or follow a link out of the directory.
fn check_writable(root: &Path, name: &str) -> Result<(), BackupError> {
    if name != MARKER
        && fs::metadata(root.join(MARKER)).is_err_and(|error| error.kind() == ErrorKind::NotFound)
    {
        return Err(BackupError::Invalid(format!(
            "{} has no {MARKER}; mount it, or run `ashlar backup target add --replace`",
            root.display()
        )));
    }
    let path = root.join(name);
    match path.ancestors().take_while(|path| *path != root).find(|path| path.is_symlink()) {
        Some(link) => Err(BackupError::Invalid(format!("{} is a symbolic link; remove it", link.display()))),
        None => Ok(()),
    }
}

/// Fails for a special file such as a FIFO, whose read could block forever.
fn check_readable(root: &Path, name: &str) -> Result<(), BackupError> {
    match fs::metadata(root.join(name)) {
        Ok(metadata) if !metadata.is_file() => Err(BackupError::Altered(name.to_owned())),
        _ => Ok(()),
    }
}

#[derive(Debug)]
pub(crate) struct Directory {
    store: LocalFileSystem,
    root: PathBuf,
    pacer: Arc<Pacer>,
}

impl Directory {
    /// Blocks while the file system does.
    pub(crate) fn open(root: &str, pacer: Arc<Pacer>) -> Result<Self, Box<dyn Error>> {
        fs::read_dir(root)?;
        let store = LocalFileSystem::new_with_prefix(root)?.with_fsync(true).with_automatic_cleanup(true);
        Ok(Self { store, root: root.into(), pacer })
    }

    /// Runs a check on the root and the path of an object.
    async fn check_path(
        &self,
        name: &str,
        check: fn(&Path, &str) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let root = self.root.clone();
        let name = name.to_owned();
        blocking(move || check(&root, &name)).await
    }

    pub(crate) async fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), BackupError> {
        // The page cache would gather slices, so a file is admitted as a whole.
        self.pacer.admit(bytes.len()).await;
        self.check_path(name, check_writable).await?;
        let stored = self.store.put(&name.into(), bytes.into()).await;
        stored.map_err(|error| classify(&format!("write {name}"), &error))?;
        // The directory may have been unmounted in between.
        self.check_path(name, check_writable).await
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        let failed = |error: object_store::Error| match (classify(&format!("read {name}"), &error), error) {
            (BackupError::Unreachable(_), object_store::Error::NotFound { .. }) => {
                BackupError::Missing(name.to_owned())
            }
            (error, _) => error,
        };
        self.check_path(name, check_readable).await?;
        let path = name.into();
        let object = self.store.get(&path).await.map_err(failed)?;
        if object.meta.size > OBJECT_BYTES_MAX {
            return Err(BackupError::Altered(name.to_owned()));
        }
        let size = object.meta.size as usize;
        let mut end = self.pacer.admit_slice(size).await;
        if end == size {
            return object.bytes().await.map(Vec::from).map_err(failed);
        }
        let mut bytes = Vec::with_capacity(size);
        while bytes.len() < size {
            let slice = self.store.get_range(&path, bytes.len() as u64..end as u64).await.map_err(failed)?;
            bytes.extend_from_slice(&slice);
            end += self.pacer.admit_slice(size - end).await;
        }
        Ok(bytes)
    }

    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<String>, BackupError> {
        let listing = self.store.list_with_delimiter(Some(&directory.into())).await;
        let listing = listing.map_err(|error| classify(&format!("list {directory}"), &error))?;
        let paths = listing.objects.iter().map(|object| &object.location).chain(&listing.common_prefixes);
        Ok(paths.filter_map(|path| path.filename().map(str::to_owned)).collect())
    }

    pub(crate) async fn list_objects(&self, directory: &str) -> Result<Vec<StoredObject>, BackupError> {
        let prefix = format!("{directory}/");
        let objects = self.store.list(Some(&directory.into())).map_ok(|object| {
            let path: &str = object.location.as_ref();
            StoredObject { name: path.strip_prefix(&prefix).unwrap_or(path).to_owned(), bytes: object.size }
        });
        objects.try_collect().await.map_err(|error| classify(&format!("list {directory}"), &error))
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.check_path(name, check_writable).await?;
        match self.store.delete(&name.into()).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(classify(&format!("delete {name}"), &error)),
        }
    }

    pub(crate) async fn delete_directory(&self, directory: &str) -> Result<(), BackupError> {
        self.check_path(directory, check_writable).await?;
        let action = format!("delete {directory}");
        let root = self.root.clone();
        let path = root.join(directory);
        // The store would leave the temporary files of interrupted writes behind.
        blocking(move || match fs::remove_dir_all(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(classify(&action, &error)),
            _ => {
                // Only empty directories can be removed.
                for ancestor in path.ancestors().take_while(|path| *path != root) {
                    let _ = fs::remove_dir(ancestor);
                }
                Ok(())
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_only_directory_names_the_sandbox_of_the_service() {
        let error =
            classify("write ashlar.json", &io::Error::from(ErrorKind::ReadOnlyFilesystem)).to_string();
        assert!(error.contains("ReadWritePaths") && !error.contains("credentials"), "{error}");
    }
}
