//! Lists a directory page by page, within limits that no server can exceed.

use std::time::Duration;

use object_store::path::Path;
use quick_xml::Reader;
use quick_xml::events::Event;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};

use super::S3;
use super::dialect::encode_query;
use super::reply::Failure;
use super::request::Request;
use crate::bucket::StoredObject;
use crate::error::BackupError;

/// A page has up to 1,000 entries. Those of a versioned bucket can be empty.
const PAGES_MAX: usize = 10_000;

/// Time allowed for all pages.
const LISTING_TIMEOUT: Duration = Duration::from_secs(1800);

/// The memory for the entries of one listing, which suffices for a million chunks.
const LISTING_BYTES_MAX: usize = 64 << 20;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    #[serde(default)]
    contents: Vec<Object>,
    #[serde(default)]
    common_prefixes: Vec<CommonPrefix>,
    #[serde(default)]
    is_truncated: bool,
    #[serde(default)]
    next_continuation_token: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Object {
    key: String,
    size: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CommonPrefix {
    prefix: String,
}

impl Page {
    /// Any other document would pass for an empty page, and all objects for lost.
    fn parse(body: &[u8]) -> Option<Self> {
        let text = str::from_utf8(body).ok()?;
        let mut reader = Reader::from_str(text);
        let root = loop {
            match reader.read_event().ok()? {
                Event::Start(element) | Event::Empty(element) => break element,
                Event::Eof => return None,
                _ => {}
            }
        };
        let name = root.local_name().into_inner();
        if !name.starts_with("ListBucket") && !name.starts_with("ListObjects") {
            return None;
        }
        quick_xml::de::from_str(text).ok()
    }

    fn next(&self) -> Position {
        if !self.next_continuation_token.is_empty() {
            return Position::Token(self.next_continuation_token.clone());
        }
        if !self.is_truncated {
            return Position::End;
        }
        let keys = self.contents.iter().map(|object| &object.key);
        let last = keys.chain(self.common_prefixes.iter().map(|common| &common.prefix)).max();
        Position::Marker(last.cloned().unwrap_or_default())
    }
}

#[derive(PartialEq, Eq)]
enum Position {
    Start,
    Token(String),
    /// The last key, for a server that has only the first version of the request.
    Marker(String),
    End,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// Objects and directories.
    Children,
    /// Only objects.
    Recursive,
}

pub(super) struct Listing<'a> {
    s3: &'a S3,
    directory: &'a str,
    depth: Depth,
    position: Position,
    pages: usize,
    deadline: Instant,
}

impl<'a> Listing<'a> {
    pub(super) fn new(s3: &'a S3, directory: &'a str, depth: Depth) -> Self {
        let deadline = Instant::now() + LISTING_TIMEOUT;
        Self { s3, directory, depth, position: Position::Start, pages: 0, deadline }
    }

    fn error(&self, failure: Failure) -> BackupError {
        failure.into_error(&format!("list {}", self.directory))
    }

    /// Returns the entries of the next page, or `None` after the last.
    pub(super) async fn next_page(&mut self) -> Result<Option<Vec<StoredObject>>, BackupError> {
        let prefix = format!("{}/", self.s3.key(self.directory));
        let mut parameters = match &self.position {
            Position::Start => vec![("list-type", "2")],
            Position::Token(token) => vec![("list-type", "2"), ("continuation-token", token.as_str())],
            Position::Marker(key) => vec![("marker", key.as_str())],
            Position::End => return Ok(None),
        };
        parameters.push(("prefix", &prefix));
        if self.depth == Depth::Children {
            parameters.push(("delimiter", "/"));
        }
        let request = Request::List { query: encode_query(&parameters) };
        let endless = || Failure::Unexpected("the listing does not end");
        let reply = timeout_at(self.deadline, self.s3.execute(&request)).await;
        let body = reply.unwrap_or_else(|_| Err(endless())).map_err(|failure| self.error(failure))?;
        let page = Page::parse(&body)
            .ok_or_else(|| self.error(Failure::Unexpected("the reply is not a listing of a bucket")))?;
        let next = page.next();
        self.pages += 1;
        if next == self.position || self.pages > PAGES_MAX {
            return Err(self.error(endless()));
        }
        self.position = next;

        let objects = page.contents.iter().map(|object| (object.key.as_str(), object.size));
        let directories = page.common_prefixes.iter().map(|common| (common.prefix.trim_end_matches('/'), 0));
        let mut entries = Vec::new();
        for (key, bytes) in objects.chain(directories) {
            // Consoles store a directory as an object that ends in a slash. A name with `..` would leave the directory.
            if let Some(name) = key.strip_prefix(&prefix)
                && !name.is_empty()
                && Path::parse(name).is_ok_and(|path| path.to_string() == name)
                && (self.depth == Depth::Recursive || !name.contains('/'))
            {
                entries.push(StoredObject { name: name.to_owned(), bytes });
            }
        }
        Ok(Some(entries))
    }

    pub(super) async fn collect(mut self) -> Result<Vec<StoredObject>, BackupError> {
        let mut all = Vec::new();
        let mut bytes = 0;
        while let Some(entries) = self.next_page().await? {
            bytes += entries.iter().map(|entry| size_of::<StoredObject>() + entry.name.len()).sum::<usize>();
            if bytes > LISTING_BYTES_MAX {
                return Err(self.error(Failure::TooLarge(LISTING_BYTES_MAX)));
            }
            all.extend(entries);
        }
        // Pages can overlap.
        all.sort_unstable();
        all.dedup_by(|one, other| one.name == other.name);
        Ok(all)
    }
}
