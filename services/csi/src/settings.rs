//! What a StorageClass can say about its volumes.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use ashlar_proto::v1::Volume;
use tonic::Status;

/// What the sidecars add for whoever looks at a volume; nothing follows from it.
const RESERVED: &str = "csi.storage.k8s.io/";

/// How many queues a machine has for reads and writes of a volume, and how much it reads ahead. Machines are told by
/// the volume's context: the cluster does not care.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Connection {
    /// `nr-io-queues`: 1 to 64. The kernel takes no more than it has processors.
    pub(crate) io_queues: u32,
    /// `read_ahead_kb`; `None` leaves it to the kernel.
    pub(crate) read_ahead_kib: Option<u32>,
}

const IO_QUEUES: &str = "nr-io-queues";
const READ_AHEAD: &str = "read_ahead_kb";

/// All that a StorageClass can say.
const PARAMETERS: [&str; 6] = ["copies", "failureDomain", "class", "blockSize", IO_QUEUES, READ_AHEAD];

impl Default for Connection {
    fn default() -> Self {
        Self { io_queues: 4, read_ahead_kib: None }
    }
}

impl Connection {
    /// Whether the parameter is one of these.
    fn take(&mut self, key: &str, value: &str) -> Result<bool, Status> {
        let number = |range: RangeInclusive<u32>| {
            let number = value.parse().ok().filter(|number| range.contains(number));
            let why = || {
                format!("parameters: {key} is {value:?}; allowed are {} to {}", range.start(), range.end())
            };
            number.ok_or_else(|| Status::invalid_argument(why()))
        };
        match key {
            IO_QUEUES => self.io_queues = number(1..=64)?,
            READ_AHEAD => self.read_ahead_kib = Some(number(0..=1 << 20)?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// What a machine is told by [`Connection::context`]. Others add to it.
    pub(crate) fn read(context: &HashMap<String, String>) -> Result<Self, Status> {
        let mut connection = Self::default();
        context.iter().try_for_each(|(key, value)| connection.take(key, value).map(drop))?;
        Ok(connection)
    }

    pub(crate) fn context(&self) -> HashMap<String, String> {
        let read_ahead = self.read_ahead_kib.map(|kib| (READ_AHEAD.to_owned(), kib.to_string()));
        [(IO_QUEUES.to_owned(), self.io_queues.to_string())].into_iter().chain(read_ahead).collect()
    }
}

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Settings {
    /// `copies`: of each block, 1 to 3.
    pub(crate) copies: u32,
    /// `failureDomain`: what must not take two copies with it.
    pub(crate) failure_domain: String,
    /// `class`: of the pools that copies are in; empty: any.
    pub(crate) class: String,
    /// `blockSize`: bytes of the blocks that machines see, 4096 or 512.
    pub(crate) block_size: u32,
    /// What only machines need to know.
    pub(crate) connection: Connection,
}

/// Bytes of the blocks that machines see if nobody says.
const BLOCK_SIZE: u32 = 4096;

impl Default for Settings {
    fn default() -> Self {
        Self {
            copies: 2,
            failure_domain: "node".to_owned(),
            class: String::new(),
            block_size: BLOCK_SIZE,
            connection: Connection::default(),
        }
    }
}

impl Settings {
    /// Reads the parameters of a StorageClass.
    pub(crate) fn read(parameters: &HashMap<String, String>) -> Result<Self, Status> {
        let mut settings = Self::default();
        for (key, value) in parameters.iter().filter(|(key, _)| !key.starts_with(RESERVED)) {
            match key.as_str() {
                "copies" => {
                    let copies = value.parse().ok().filter(|copies| (1..=3).contains(copies));
                    settings.copies = copies.ok_or_else(|| {
                        Status::invalid_argument(format!(
                            "parameters: copies is {value:?}; allowed are 1, 2 and 3"
                        ))
                    })?;
                }
                "failureDomain" if !value.is_empty() => settings.failure_domain.clone_from(value),
                "class" if !value.is_empty() => settings.class.clone_from(value),
                "blockSize" => {
                    let bytes = value.parse().ok().filter(|bytes| [4096, 512].contains(bytes));
                    settings.block_size = bytes.ok_or_else(|| {
                        let why = format!("parameters: blockSize is {value:?}; allowed are 4096 and 512");
                        Status::invalid_argument(why)
                    })?;
                }
                key if settings.connection.take(key, value)? => {}
                _ => {
                    return Err(Status::invalid_argument(format!(
                        "parameters: {key} is not known here, or empty; allowed are {}",
                        PARAMETERS.join(", ")
                    )));
                }
            }
        }
        Ok(settings)
    }

    /// Whether a volume is as these settings make one. What only machines need to know it does not show.
    pub(crate) fn fit(&self, volume: &Volume) -> bool {
        let Self { copies, failure_domain, class, block_size, connection: _ } = self;
        (copies, failure_domain, class, *block_size)
            == (&volume.copies, &volume.failure_domain, &volume.class, volume.block_size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(parameters: &[(&str, &str)]) -> Result<Settings, String> {
        let parameters = parameters.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        Settings::read(&parameters.collect()).map_err(|status| status.message().to_owned())
    }

    #[test]
    fn volumes_fit_in_all_that_is_asked_for() {
        let mut volume = Volume {
            copies: 2,
            failure_domain: "node".to_owned(),
            class: "ssd".to_owned(),
            ..Volume::default()
        };
        let settings = read(&[("class", "ssd")]).expect("it is known");
        assert!(settings.fit(&volume));
        assert!(!read(&[("class", "ssd"), ("blockSize", "512")]).expect("it is known").fit(&volume));
        volume.class = "disks".to_owned();
        assert!(!settings.fit(&volume) && !Settings::default().fit(&volume));
    }

    #[test]
    fn parameters_are_known_or_refused() {
        assert_eq!(read(&[]), Ok(Settings::default()));
        assert_eq!(read(&[("csi.storage.k8s.io/pvc/name", "db")]), Ok(Settings::default()));
        let zones = Settings { copies: 3, failure_domain: "zone".to_owned(), ..Settings::default() };
        assert_eq!(read(&[("copies", "3"), ("failureDomain", "zone")]), Ok(zones));
        let connection = Connection { io_queues: 8, read_ahead_kib: Some(4096) };
        let told = read(&[(IO_QUEUES, "8"), (READ_AHEAD, "4096")]).expect("they are known");
        assert_eq!(told.connection, connection);
        assert_eq!(Connection::read(&connection.context()).ok(), Some(connection), "machines hear the same");
        for (key, value) in [
            ("copies", "4"),
            ("copies", "two"),
            ("Copies", "2"),
            ("failureDomain", ""),
            ("blockSize", "1024"),
            (IO_QUEUES, "0"),
        ] {
            assert!(read(&[(key, value)]).is_err_and(|why| why.contains("allowed")), "{key}={value}");
        }
    }

    /// The Helm chart lets people say all of it, and the document tells of it.
    #[test]
    fn all_that_is_known_can_be_said() {
        let schema = include_str!("../../../ops/helm/ashlar/values.schema.json");
        let (_, schema) = schema.split_once("\"parameters\": {").expect("classes have them");
        let (schema, _) = schema.split_once("\n            }\n").expect("they end");
        for key in PARAMETERS {
            assert!(schema.contains(&format!("\"{key}\": {{")), "the chart knows no {key}");
            let document = include_str!("../../../docs/csi.md");
            assert!(document.contains(&format!("| `{key}` |")), "nothing is written about {key}");
        }
    }
}
