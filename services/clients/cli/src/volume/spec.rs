//! The options for a volume's settings, and their conversion to a `VolumeSpec` and an update mask.
//!
//! An option in [`SpecArgs`] is accepted by `volume create`, `clone`, `import` and `set`, and by `backup restore`.

use std::collections::HashMap;

use ashlar_client::describe::spec::ANY_CLASS;
use ashlar_client::exit::{Failure, Outcome};
use ashlar_client::units::{InvalidValue, parse_count, parse_size};
use ashlar_proto::v1::{self, IoLimits, RequiredSecurity, VolumeSpec};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};

/// The settings that can be given for a new volume, and changed later.
// Flatten nothing into this: clap would leave its group empty, which `set` and `restore --in-place` refer to.
#[derive(Debug, Clone, Args)]
pub(super) struct SpecArgs {
    /// Number of replicas. A new volume has 2, or 1 with --pin; a clone or restore has as many as its source
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=3))]
    replicas: Option<u32>,
    /// Failure domain for replica placement: node, device or a topology key. A new volume has node, or device in a
    /// one-node cluster; a clone has that of its source
    #[arg(long, value_name = "DOMAIN")]
    failure_domain: Option<String>,
    /// Only use pools of this class, or of `any`. A clone has that of its source
    #[arg(long)]
    class: Option<String>,
    /// Keep all replicas on this node, for an application that replicates itself
    #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    pin: Option<String>,
    /// Whether the volume follows a host that runs on a storage node, as it does by default. A change also ends the
    /// effect of `ashlar volume move`
    #[arg(long, value_name = "MODE")]
    locality: Option<Locality>,
    /// Whether hosts must flush their writes. A new volume is write-through if none of its pools has a volatile cache.
    /// Before a change, disconnect all hosts and revoke their access. A write-through volume cannot become write-back
    #[arg(long, value_name = "MODE")]
    write_cache: Option<WriteCache>,
    /// Whether space is set aside for the volume. A new volume is reserved, and a clone or restore is like its source
    #[arg(long, value_name = "MODE")]
    provisioning: Option<Provisioning>,
    /// Space to provision while the volume has snapshots. A new volume has thin snapshots
    #[arg(long, value_name = "MODE")]
    snapshot_provisioning: Option<SnapshotProvisioning>,
    /// Maximum commands per second, such as 10k, reads and writes combined. 0 means unlimited
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    iops_limit: Option<u64>,
    /// Number of unused commands that can accumulate and then exceed the IOPS limit
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    iops_burst: Option<u64>,
    /// Maximum bytes per second, such as 200M, reads and writes combined. At least 256K, or 0 for unlimited
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    bandwidth_limit: Option<u64>,
    /// Number of unused bytes that can accumulate and then exceed the bandwidth limit
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    bandwidth_burst: Option<u64>,
    /// Maximum resync rate per second. With 0, resync is throttled only by host I/O
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    resync_limit: Option<u64>,
    /// Security mechanisms that every host must use; see `ashlar host create`. A clone or restore has those of its
    /// source. A change disconnects the hosts that do not use them
    #[arg(long, value_name = "MECHANISMS", value_delimiter = ',')]
    require: Vec<Mechanism>,
    /// Refuse to delete the volume, revert it or restore a backup into it, also on behalf of Kubernetes, until
    /// `ashlar volume set --unprotect`
    #[arg(long)]
    protect: bool,
    /// Add or change a label, by which policies select volumes. Repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_key_value)]
    labels: Vec<(String, String)>,
}

/// The settings of `ashlar volume set`. At least one is required.
#[derive(Debug, Clone, Args)]
#[command(mut_group("SpecArgs", |group| group.required(true).args(["unpin", "unprotect", "removed_labels"])))]
pub(super) struct ChangeArgs {
    #[command(flatten)]
    spec: SpecArgs,
    /// Let a pinned volume use any node
    #[arg(long, conflicts_with = "pin")]
    unpin: bool,
    /// Remove the protection of --protect
    #[arg(long, conflicts_with = "protect")]
    unprotect: bool,
    /// Remove a label. Repeatable
    #[arg(long = "remove-label", value_name = "KEY")]
    removed_labels: Vec<String>,
}

/// Value of `--locality`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Locality {
    /// If the only host runs on a storage node, move the primary there, and after a delay one replica
    Follow,
    /// Ignore where the host runs
    Off,
}

/// Value of `--write-cache`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum WriteCache {
    /// Writes are durable after a flush. Best for drives with a volatile cache
    WriteBack,
    /// Every write is durable, and hosts send no flushes. Best for drives with power-loss protection
    WriteThrough,
}

/// Value of `--provisioning`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Provisioning {
    /// Its whole size is set aside, so it can always write what it has not written yet
    Reserved,
    /// It takes only what it has written. Writes fail if a pool's unreserved space is used up
    Thin,
}

/// Value of `--snapshot-provisioning`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum SnapshotProvisioning {
    /// Overwrites after a snapshot take unreserved space, and wait if that is used up
    Thin,
    /// A full rewrite stays reserved, in addition to what the snapshots hold
    Thick,
}

/// A value of `--require`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mechanism {
    /// DH-HMAC-CHAP
    Authentication,
    /// TLS 1.3, with a TLS key or by secure concatenation
    Tls,
    /// Only hosts that have keys must use them
    None,
}

/// The paths, below `spec`, of the settings whose options were given.
#[derive(Debug, Default)]
pub(super) struct Mask(Vec<String>);

impl Mask {
    fn add(&mut self, path: &str) {
        self.0.push(path.to_owned());
    }

    /// Adds `path` if its option was given. Returns the field's value, which is unset without the option.
    fn field<T: Default>(&mut self, path: &str, option: Option<T>) -> T {
        if option.is_some() {
            self.add(path);
        }
        option.unwrap_or_default()
    }

    /// Returns whether the mask names a field of `VolumeSpec`, or a part of it.
    pub(super) fn touches(&self, field: &str) -> bool {
        self.0.iter().any(|path| path.split('.').next() == Some(field))
    }

    /// Returns the paths for UpdateVolume.
    pub(super) fn paths(&self) -> Vec<String> {
        self.0.iter().map(|path| format!("spec.{path}")).collect()
    }
}

impl SpecArgs {
    /// Returns the settings that were given, and their mask. The others are unset.
    pub(super) fn to_spec(&self) -> Outcome<(VolumeSpec, Mask)> {
        let mut mask = Mask::default();
        let locality = self.locality.map(|mode| match mode {
            Locality::Follow => v1::Locality::Follow,
            Locality::Off => v1::Locality::Off,
        });
        let write_through = self.write_cache.map(|mode| mode == WriteCache::WriteThrough);
        let class = self.class.clone().map(|class| if class == ANY_CLASS { String::new() } else { class });
        let thick_snapshots = self.snapshot_provisioning.map(|mode| mode == SnapshotProvisioning::Thick);
        let thin = self.provisioning.map(|mode| mode == Provisioning::Thin);
        let spec = VolumeSpec {
            replica_count: mask.field("replica_count", self.replicas),
            failure_domain: mask.field("failure_domain", self.failure_domain.clone()),
            class: mask.field("class", class),
            pinned_node: mask.field("pinned_node", self.pin.clone()),
            locality: mask.field("locality", locality).into(),
            write_through: mask.field("write_through", write_through.map(Some)),
            thin: mask.field("thin", thin.map(Some)),
            thick_snapshots: mask.field("thick_snapshots", thick_snapshots),
            io_limits: Some(IoLimits {
                iops: mask.field("io_limits.iops", self.iops_limit),
                burst_ios: mask.field("io_limits.burst_ios", self.iops_burst),
                bytes_per_second: mask.field("io_limits.bytes_per_second", self.bandwidth_limit),
                burst_bytes: mask.field("io_limits.burst_bytes", self.bandwidth_burst),
            }),
            resync_limit: mask.field("resync_limit", self.resync_limit),
            required_security: required_security(&self.require)?,
            delete_protection: mask.field("delete_protection", self.protect.then_some(true)),
            labels: self.labels.iter().cloned().collect(),
            // These cannot be changed, so the commands that create a volume have the options.
            block_size: 0,
            preferred_topology: HashMap::new(),
        };
        // `--require` replaces all requirements, whereas `--label` leaves the other labels.
        if spec.required_security.is_some() {
            mask.add("required_security.authentication");
            mask.add("required_security.tls");
        }
        for (key, _) in &self.labels {
            mask.add(&format!("labels.{key}"));
        }
        Ok((spec, mask))
    }
}

impl ChangeArgs {
    /// Returns the new values of the settings in the mask.
    pub(super) fn to_spec(&self) -> Outcome<(VolumeSpec, Mask)> {
        let (spec, mut mask) = self.spec.to_spec()?;
        // A field that is in the mask but unset is cleared.
        if self.unpin {
            mask.add("pinned_node");
        }
        if self.unprotect {
            mask.add("delete_protection");
        }
        for key in &self.removed_labels {
            mask.add(&format!("labels.{key}"));
        }
        Ok((spec, mask))
    }
}

/// Converts the values of `--require`. Without the option the field is unset, so that a copy inherits it.
fn required_security(mechanisms: &[Mechanism]) -> Outcome<Option<RequiredSecurity>> {
    if mechanisms.is_empty() {
        return Ok(None);
    }
    let required = RequiredSecurity {
        authentication: mechanisms.contains(&Mechanism::Authentication),
        tls: mechanisms.contains(&Mechanism::Tls),
    };
    if mechanisms.contains(&Mechanism::None) && required != RequiredSecurity::default() {
        return Err(Failure::usage("parsing --require", "`none` cannot be combined with a mechanism")
            .hint("specify either `none`, or one or both of `authentication` and `tls`"));
    }
    Ok(Some(required))
}

pub(crate) fn parse_key_value(text: &str) -> Result<(String, String), InvalidValue> {
    let (key, value) = text.split_once('=').ok_or_else(|| InvalidValue::new("label", text, "KEY=VALUE"))?;
    Ok((key.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;
    use clap::{Command, FromArgMatches};

    use super::*;

    fn change(options: &str) -> (VolumeSpec, Vec<String>) {
        let command = ChangeArgs::augment_args(Command::new("set").no_binary_name(true));
        let matches = command.try_get_matches_from(options.split(' ')).expect("options are valid");
        let args = ChangeArgs::from_arg_matches(&matches).expect("options are valid");
        let (spec, mask) = args.to_spec().expect("options are valid");
        (spec, mask.paths())
    }

    fn refusal(line: &str) -> Option<ErrorKind> {
        crate::definition().try_get_matches_from(line.split(' ')).err().map(|error| error.kind())
    }

    #[test]
    fn mask_names_only_the_options_that_were_given() {
        let (spec, paths) = change("--replicas 3 --class any --iops-limit 0 --label a=b");
        assert_eq!(paths, ["spec.replica_count", "spec.class", "spec.io_limits.iops", "spec.labels.a"]);
        assert_eq!((spec.replica_count, spec.class.as_str()), (3, ""));
        let (spec, paths) = change("--unpin --unprotect --remove-label a");
        assert_eq!(paths, ["spec.pinned_node", "spec.delete_protection", "spec.labels.a"]);
        assert!(spec.pinned_node.is_empty() && !spec.delete_protection && spec.labels.is_empty());
    }

    #[test]
    fn set_needs_a_setting_and_a_restore_in_place_takes_none() {
        assert_eq!(refusal("ashlar volume set db --yes"), Some(ErrorKind::MissingRequiredArgument));
        assert_eq!(refusal("ashlar volume create db --size 1G"), None);
        assert_eq!(refusal("ashlar backup restore db db --in-place"), None);
        let with_setting = "ashlar backup restore db db --in-place --iops-limit 5";
        assert_eq!(refusal(with_setting), Some(ErrorKind::ArgumentConflict));
    }

    #[test]
    fn none_excludes_the_mechanisms() {
        assert_eq!(required_security(&[]).ok(), Some(None));
        assert_eq!(required_security(&[Mechanism::None]).ok(), Some(Some(RequiredSecurity::default())));
        for mechanism in [Mechanism::Authentication, Mechanism::Tls] {
            assert!(matches!(required_security(&[mechanism]), Ok(Some(_))));
            assert!(required_security(&[Mechanism::None, mechanism]).is_err());
        }
    }
}
