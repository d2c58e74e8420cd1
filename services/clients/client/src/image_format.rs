//! The formats of disk images and of the files in which they are distributed, with their signatures and extensions.

use std::fmt;

use crate::image_probe::has;

/// Number of bytes at the end of a file in which [`FileKind::from_tail`] looks.
pub const TAIL_BYTES: u64 = 512;

/// A format that can be imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ImageFormat {
    Raw,
    Qcow2,
    Qcow,
    Qed,
    Vmdk,
    Vdi,
    #[value(alias = "vpc")]
    Vhd,
    Vhdx,
    Parallels,
    Bochs,
    Cloop,
    Dmg,
}

/// A compression of a whole file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Compression {
    None,
    Gzip,
    Xz,
    Zstd,
    Bzip2,
}

/// What a file appears to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    Image(ImageFormat),
    Compressed(Compression),
    /// A disk image that `qemu-img` cannot read.
    ForeignImage(&'static str),
    /// An archive, or a compression that is not supported.
    Archive(&'static str),
    /// HTML or XML, which is how servers report errors.
    WebPage,
}

use FileKind::{Archive, Compressed, ForeignImage, Image, WebPage};

/// Signatures with their offsets. The first match counts.
const SIGNATURES: &[(FileKind, usize, &[u8])] = &[
    (Image(ImageFormat::Qcow), 0, b"QFI\xfb\0\0\0\x01"),
    (Image(ImageFormat::Qcow2), 0, b"QFI\xfb"),
    (Image(ImageFormat::Qed), 0, b"QED\0"),
    (Image(ImageFormat::Vmdk), 0, b"KDMV"),
    (Image(ImageFormat::Vmdk), 0, b"COWD"),
    (Image(ImageFormat::Vmdk), 0, b"# Disk DescriptorFile"),
    (Image(ImageFormat::Vhd), 0, b"conectix"),
    (Image(ImageFormat::Vhdx), 0, b"vhdxfile"),
    (Image(ImageFormat::Vdi), 64, b"\x7f\x10\xda\xbe"),
    (Image(ImageFormat::Parallels), 0, b"WithoutFreeSpace"),
    (Image(ImageFormat::Parallels), 0, b"WithouFreSpacExt"),
    (Image(ImageFormat::Bochs), 0, b"Bochs Virtual HD Image"),
    (Image(ImageFormat::Cloop), 0, b"#!/bin/sh\n#V2.0 Format\n"),
    (ForeignImage("VMA"), 0, b"VMA\0"),
    (ForeignImage("Android sparse"), 0, b"\x3a\xff\x26\xed"),
    (Compressed(Compression::Gzip), 0, b"\x1f\x8b\x08"),
    (Compressed(Compression::Xz), 0, b"\xfd7zXZ\0"),
    (Compressed(Compression::Zstd), 0, b"\x28\xb5\x2f\xfd"),
    // The skippable frame with which pzstd starts.
    (Compressed(Compression::Zstd), 0, b"\x50\x2a\x4d\x18"),
    (Compressed(Compression::Bzip2), 4, b"1AY&SY"),
    (Archive("LZ4"), 0, b"\x04\x22\x4d\x18"),
    (Archive("lzip"), 0, b"LZIP\x01"),
    (Archive("lzop"), 0, b"\x89LZO\0"),
    (Archive("ZIP"), 0, b"PK\x03\x04"),
    (Archive("7z"), 0, b"7z\xbc\xaf\x27\x1c"),
    (Archive("RAR"), 0, b"Rar!\x1a\x07"),
    (Archive("cpio"), 0, b"07070"),
    (Archive("tar or OVA"), 257, b"ustar"),
    (WebPage, 0, b"<!DOCTYPE"),
    (WebPage, 0, b"<!doctype"),
    (WebPage, 0, b"<html"),
    (WebPage, 0, b"<?xml"),
];

impl FileKind {
    /// Recognizes the signature at the start of a file. A raw image has none.
    pub fn from_head(head: &[u8]) -> Option<Self> {
        SIGNATURES.iter().find(|(_, offset, signature)| has(head, *offset, signature)).map(|(kind, ..)| *kind)
    }

    /// Recognizes the footer in the last [`TAIL_BYTES`] of a file.
    pub fn from_tail(tail: &[u8]) -> Option<Self> {
        if tail.starts_with(b"conectix") {
            Some(Image(ImageFormat::Vhd))
        } else if tail.starts_with(b"koly\0\0\0\x04") {
            Some(Image(ImageFormat::Dmg))
        } else {
            None
        }
    }

    /// Recognizes the extension of a file name. `.img` is in use for both raw and qcow2, so it means nothing.
    pub fn from_name(name: &str) -> Option<Self> {
        let name = name.to_ascii_lowercase();
        Some(match name.rsplit_once('.')?.1 {
            "raw" | "iso" => Image(ImageFormat::Raw),
            "vmdk" if name.ends_with("-flat.vmdk") => Image(ImageFormat::Raw),
            "vmdk" => Image(ImageFormat::Vmdk),
            "qcow2" => Image(ImageFormat::Qcow2),
            "qcow" => Image(ImageFormat::Qcow),
            "qed" => Image(ImageFormat::Qed),
            "vdi" => Image(ImageFormat::Vdi),
            "vhd" | "vpc" => Image(ImageFormat::Vhd),
            "vhdx" => Image(ImageFormat::Vhdx),
            "hds" | "parallels" => Image(ImageFormat::Parallels),
            "cloop" => Image(ImageFormat::Cloop),
            "dmg" => Image(ImageFormat::Dmg),
            "gz" | "tgz" => Compressed(Compression::Gzip),
            "xz" => Compressed(Compression::Xz),
            "zst" | "zstd" => Compressed(Compression::Zstd),
            "bz2" => Compressed(Compression::Bzip2),
            "tar" | "ova" => Archive("tar or OVA"),
            "zip" => Archive("ZIP"),
            _ => return None,
        })
    }
}

/// Writes the name by which an option takes `value`.
fn write_value(value: &impl clap::ValueEnum, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
    formatter.write_str(value.to_possible_value().expect("no variant is skipped").get_name())
}

impl fmt::Display for ImageFormat {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_value(self, formatter)
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_value(self, formatter)
    }
}

impl fmt::Display for FileKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Image(format) => write!(formatter, "{format} image"),
            Compressed(compression) => write!(formatter, "{compression} file"),
            ForeignImage(name) => write!(formatter, "{name} image"),
            Archive(name) => write!(formatter, "{name} file"),
            WebPage => formatter.write_str("web page"),
        }
    }
}
