//! Guest kernels, downloaded and cached by `ops/scripts/guest-kernel`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::GuestError;

/// A Debian kernel series.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kernel {
    /// Debian 12's default kernel: the oldest that Ashlar supports on hosts and nodes.
    V6_1,
    /// Debian 12's backport.
    V6_12,
    /// The newest backport for Debian 13, for features that the others lack.
    Latest,
}

impl Kernel {
    /// All series, oldest first.
    pub const ALL: [Self; 3] = [Self::V6_1, Self::V6_12, Self::Latest];

    /// Returns the series as `ops/scripts/guest-kernel` takes it.
    #[must_use]
    pub fn series(self) -> &'static str {
        match self {
            Self::V6_1 => "6.1",
            Self::V6_12 => "6.12",
            Self::Latest => "latest",
        }
    }

    /// Fetches the kernel if it is not in the cache yet.
    pub(super) fn fetch(self) -> Result<KernelFiles, GuestError> {
        let directory = download("guest-kernel", &[self.series()])?;
        let release_file = directory.join("release");
        let release = fs::read_to_string(&release_file)
            .map_err(GuestError::io(format!("reading {}", release_file.display())))?;
        Ok(KernelFiles { directory, release: release.trim().to_owned() })
    }
}

/// Runs a script that fills an entry of the cache, and returns the path that it prints.
pub(super) fn download(name: &str, arguments: &[&str]) -> Result<PathBuf, GuestError> {
    let script = repository_root().join("ops/scripts").join(name);
    let output = Command::new(&script)
        .args(arguments)
        .output()
        .map_err(GuestError::io(format!("running {}", script.display())))?;
    if !output.status.success() {
        return Err(GuestError::Program {
            program: format!("ops/scripts/{name} {}", arguments.join(" ")),
            message: String::from_utf8_lossy(&output.stderr).into_owned(),
        });
    }
    Ok(PathBuf::from(String::from_utf8_lossy(&output.stdout).trim()))
}

/// An unpacked kernel package.
#[derive(Debug)]
pub(super) struct KernelFiles {
    directory: PathBuf,
    release: String,
}

impl KernelFiles {
    pub(super) fn image(&self) -> PathBuf {
        self.directory.join("vmlinuz")
    }

    pub(super) fn release(&self) -> &str {
        &self.release
    }

    /// Returns the cache directory for this kernel and its initramfs archives.
    pub(super) fn cache(&self) -> &Path {
        self.directory.parent().unwrap_or(&self.directory)
    }

    /// Returns the local directory that corresponds to the guest's root in module paths.
    pub(super) fn modules_root(&self) -> &Path {
        &self.directory
    }

    /// Returns the module directory, relative to the root.
    pub(super) fn modules_directory(&self) -> PathBuf {
        Path::new("lib/modules").join(&self.release)
    }

    /// Returns the files of a module and its dependencies, relative to the module directory. Empty for built-in
    /// modules.
    pub(super) fn module_files(&self, module: &str) -> Result<Vec<String>, GuestError> {
        let index = self.read_index("modules.dep")?;
        for line in index.lines() {
            let Some((file, needed)) = line.split_once(':') else { continue };
            if module_name(file) == module.replace('-', "_") {
                let mut files = vec![file.to_owned()];
                files.extend(needed.split_whitespace().map(str::to_owned));
                return Ok(files);
            }
        }
        let built_in = self.read_index("modules.builtin")?;
        if built_in.lines().any(|file| module_name(file) == module.replace('-', "_")) {
            return Ok(Vec::new());
        }
        Err(GuestError::MissingModule { kernel: self.directory.clone(), module: module.to_owned() })
    }

    fn read_index(&self, name: &str) -> Result<String, GuestError> {
        let path = self.directory.join(self.modules_directory()).join(name);
        fs::read_to_string(&path).map_err(GuestError::io(format!("reading {}", path.display())))
    }
}

/// Derives a module name from its path, normalizing `-` to `_` as the kernel does.
fn module_name(file: &str) -> String {
    let name = file.rsplit('/').next().unwrap_or(file);
    name.split('.').next().unwrap_or(name).replace('-', "_")
}

/// Returns the root of the checkout that this crate was built from.
fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_name_ignores_directory_extension_and_dashes() {
        assert_eq!(module_name("kernel/drivers/nvme/host/nvme-tcp.ko.xz"), "nvme_tcp");
        assert_eq!(module_name("loop.ko"), "loop");
    }
}
