//! `VOLUME@NAME`, the spelling of snapshots, backups and the policies of one volume.

use ashlar_client::exit::{Failure, Outcome};

const ACTION: &str = "parsing the arguments";

/// The name of something that belongs to one volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Qualified<'a> {
    /// The name or ID of the volume.
    pub(crate) volume: &'a str,
    pub(crate) name: &'a str,
}

impl<'a> Qualified<'a> {
    /// Parses `VOLUME@NAME`.
    pub(crate) fn parse(text: &'a str) -> Outcome<Self> {
        match text.split_once('@') {
            Some((volume, name)) if !volume.is_empty() && !name.is_empty() && !name.contains('@') => {
                Ok(Self { volume, name })
            }
            _ => Err(Failure::usage(ACTION, format!("{text:?} is not VOLUME@NAME"))
                .hint("join the volume and the name, as in db@daily")),
        }
    }
}

/// The name that a new snapshot or backup has on each of several volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Group<'a> {
    pub(crate) name: &'a str,
    /// Names or IDs. Never empty.
    pub(crate) volumes: Vec<&'a str>,
}

impl<'a> Group<'a> {
    /// Parses `VOLUME@NAME...`. `words` must not be empty.
    pub(crate) fn parse(words: &'a [String]) -> Outcome<Self> {
        let first = words.first().expect("clap requires an argument");
        let name = Qualified::parse(first)?.name;
        let mut volumes = Vec::new();
        for word in words {
            let item = Qualified::parse(word)?;
            if item.name != name {
                return Err(Failure::usage(ACTION, format!("{first} and {word} have different names"))
                    .hint("use one name for volumes that are captured at the same instant"));
            }
            volumes.push(item.volume);
        }
        Ok(Self { name, volumes })
    }

    /// Returns the resource names of the volumes.
    pub(crate) fn volume_resources(&self) -> Vec<String> {
        self.volumes.iter().map(|volume| format!("volumes/{volume}")).collect()
    }
}

/// An argument that selects a volume, or with `@NAME` one of its snapshots or backups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Selection<'a> {
    pub(crate) volume: &'a str,
    pub(crate) name: Option<&'a str>,
}

impl<'a> Selection<'a> {
    /// Parses `VOLUME` or `VOLUME@NAME`.
    pub(crate) fn parse(text: &'a str) -> Outcome<Self> {
        if !text.contains('@') {
            return Ok(Self { volume: text, name: None });
        }
        let Qualified { volume, name } = Qualified::parse(text)?;
        Ok(Self { volume, name: Some(name) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn group_has_one_name_for_all_volumes() {
        let expected = Group { name: "daily", volumes: vec!["db", "logs"] };
        assert_eq!(Group::parse(&words("db@daily logs@daily")), Ok(expected));
    }

    #[test]
    fn incomplete_or_differing_names_are_refused() {
        for line in ["db", "db@", "@daily", "db@a@b", "db@daily logs", "daily db", "db@daily logs@weekly"] {
            assert!(Group::parse(&words(line)).is_err(), "{line}");
        }
    }
}
