//! Validates a namespace's `backend = { … }` table.

use std::ops::Range;
use std::path::PathBuf;

use ashlar_proto::size::parse_size;
use ashlar_target::inventory::LbaSize;
use toml::Spanned;

use super::document::{BackendKind, BackendTable};
use super::validation::Validator;
use super::{BackendSettings, PageCache, RawExtent};

pub(super) fn settings(
    validator: &mut Validator<'_>,
    table: &Spanned<BackendTable>,
    block_size: LbaSize,
) -> Option<BackendSettings> {
    let span = table.span();
    let table = table.get_ref();
    reject_unsupported_keys(validator, table);
    let before = validator.problem_count();
    let bytes = table.size.as_ref().and_then(|text| size(validator, text, block_size));
    let memory_max = table.memory_max.as_ref().and_then(|text| size(validator, text, block_size));
    let settings = match table.kind {
        BackendKind::Raw => raw(validator, table, span, bytes),
        kind => {
            if table.size.is_none() {
                validator.reject(span, "missing key `size`, such as \"10 GiB\"");
            }
            bytes.map(|bytes| match kind {
                BackendKind::Memory => BackendSettings::Memory { bytes, memory_max },
                _ => BackendSettings::Null { bytes },
            })
        }
    };
    settings.filter(|_| validator.problem_count() == before)
}

/// Rejects keys that apply only to other backend kinds.
fn reject_unsupported_keys(validator: &mut Validator<'_>, table: &BackendTable) {
    let (name, allowed) = match table.kind {
        BackendKind::Null => ("null", "kind and size"),
        BackendKind::Memory => ("memory", "kind, size and memory_max"),
        BackendKind::Raw => ("raw", "kind, path, size, create and page_cache"),
    };
    let raw_only = [
        table.path.as_ref().map(Spanned::span),
        table.create.as_ref().map(Spanned::span),
        table.page_cache.as_ref().map(Spanned::span),
    ];
    let memory_only = [table.memory_max.as_ref().map(Spanned::span)];
    let is_raw = table.kind == BackendKind::Raw;
    let is_memory = table.kind == BackendKind::Memory;
    let raw_only = raw_only.into_iter().filter(|_| !is_raw);
    let memory_only = memory_only.into_iter().filter(|_| !is_memory);
    for span in raw_only.chain(memory_only).flatten() {
        validator.reject(span, format!("not supported for kind \"{name}\"; supported keys are {allowed}"));
    }
}

fn raw(
    validator: &mut Validator<'_>,
    table: &BackendTable,
    span: Range<usize>,
    bytes: Option<u64>,
) -> Option<BackendSettings> {
    let Some(path) = &table.path else {
        validator.reject(span, "missing key `path`: the absolute path of a file or block device");
        return None;
    };
    if !path.get_ref().starts_with('/') {
        let message = format!("{:?} is invalid; expected an absolute path", path.get_ref());
        validator.reject(path.span(), message);
    }
    let create = table.create.as_ref().filter(|create| *create.get_ref());
    let extent = match (create, bytes, &table.size) {
        (Some(_), Some(bytes), _) => RawExtent::Create { bytes },
        // The invalid size has already been reported.
        (Some(_), None, Some(_)) => return None,
        (Some(create), None, None) => {
            validator.reject(create.span(), "create = true requires a size, such as \"10 GiB\"");
            return None;
        }
        (None, _, None) => RawExtent::Whole,
        (None, _, Some(size)) => {
            validator.reject(
                size.span(),
                "size requires create = true; omit size to use the whole file or device",
            );
            return None;
        }
    };
    let page_cache = match &table.page_cache {
        Some(used) if *used.get_ref() => PageCache::Used,
        _ => PageCache::Bypassed,
    };
    Some(BackendSettings::Raw { path: PathBuf::from(path.get_ref()), extent, page_cache })
}

fn size(validator: &mut Validator<'_>, text: &Spanned<String>, block_size: LbaSize) -> Option<u64> {
    let bytes = validator.accept(text.span(), parse_size(text.get_ref()))?;
    let block = u64::from(block_size.bytes());
    if bytes == 0 || bytes % block != 0 {
        let value = text.get_ref();
        validator.reject(
            text.span(),
            format!("{value:?} is invalid; expected a nonzero multiple of the block size, {block} B"),
        );
        return None;
    }
    Some(bytes)
}
