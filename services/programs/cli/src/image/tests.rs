//! Tests of image files. `qemu-img` is the reference.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Command;

use super::*;

const DISK_BYTES: u64 = 64 << 20;

fn shell(directory: &Path, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().expect("run shell");
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Creates a directory with `disk.raw`, which has data at its start, at its end and across a message boundary.
fn sparse_disk() -> tempfile::TempDir {
    let directory = tempfile::tempdir().expect("create directory");
    let file = File::create(directory.path().join("disk.raw")).expect("create image");
    for (offset, bytes) in [(512, 512), ((9 << 20) - 1024, 3 << 19), (DISK_BYTES - 512, 512)] {
        let data = Vec::from_iter((0..bytes).map(|index: u32| (index % 251) as u8));
        file.write_all_at(&data, offset).expect("write image");
    }
    directory
}

/// Copies an image, and returns the bytes that were read.
fn copy(from: &Path, to: &Path) -> std::io::Result<usize> {
    let mut source = Source::open(from, None, None)?;
    let mut sink = Sink::open(&SinkArgs { path: to.to_owned(), format: None, force: false })?;
    let mut read = 0;
    sink.set_size(source.bytes)?;
    while let Some((offset, data)) = source.next_data()? {
        read += data.len();
        for (range, part) in ashlar_backup::split_zeroes(offset, &data) {
            sink.write(range, part)?;
        }
    }
    sink.finish()?;
    Ok(read)
}

#[test]
fn copies_keep_contents_and_holes() {
    let directory = sparse_disk();
    let path = |name: &str| directory.path().join(name);
    for (index, options) in
        ["-O raw", "-O qcow2", "-O qcow2 -c", "-O qcow2 -o cluster_size=512"].iter().enumerate()
    {
        shell(directory.path(), &format!("qemu-img convert {options} disk.raw ./in:{index}"));
        for output in [format!("{index}.raw"), format!("{index}.qcow2")] {
            let read = copy(&path(&format!("in:{index}")), &path(&output)).expect("copy image");
            shell(directory.path(), &format!("qemu-img compare disk.raw {output}"));
            let allocated = fs::metadata(path(&output)).expect("get size").blocks() * 512;
            assert!(read <= 4 << 20 && allocated <= 3 << 20, "{options}: read {read}, allocated {allocated}");
        }
    }
    assert_eq!(
        copy(&path("disk.raw"), &path("0.raw")).map_err(|error| error.kind()),
        Err(ErrorKind::AlreadyExists)
    );
}

#[test]
fn unusable_images_are_refused_and_leave_no_file() {
    let cases = [
        ("qemu-img convert -O vmdk disk.raw in", "VMDK format is not supported"),
        ("qemu-img convert -O vhdx disk.raw in", "VHDX format is not supported"),
        ("qemu-img convert -O vpc -o subformat=fixed disk.raw in", "VHD format is not supported"),
        ("qemu-img convert -O qcow disk.raw in", "QCOW version 1 format is not supported"),
        ("head -c 4096 disk.raw | gzip >in", "gzip file"),
        ("qemu-img create -f qcow2 -b disk.raw -F raw in", "has a backing file"),
        ("qemu-img create -f qcow2 -o data_file=data in 1M", "external data file"),
        ("qemu-img convert -O qcow2 disk.raw in; truncate -s 1M in", "truncated"),
        ("qemu-img convert -O qcow2 disk.raw in; truncate -s -512 in", "truncated"),
        ("qemu-img convert -c -O qcow2 disk.raw in; truncate -s -1 in", "its data needs"),
        ("qemu-img create -f qcow2 -o cluster_size=2M in 1P", "larger than a volume"),
        ("head -c 1000 disk.raw >in", "not a multiple of 512"),
        ("PATH=$PATH:/sbin; mkfs.ext4 -q in 8M; truncate -s 4M in", "its ext4 needs 8388608"),
        (": >in", "empty"),
    ];
    for (script, expected) in cases {
        let directory = sparse_disk();
        shell(directory.path(), script);
        let error = copy(&directory.path().join("in"), &directory.path().join("out")).expect_err(script);
        assert!(error.to_string().contains(expected), "{script}: {error}");
        shell(directory.path(), "! ls out*");
    }
}

#[test]
fn block_size_is_4096_only_if_the_image_is_known_to_work_with_it() {
    let gpt =
        |block| format!("truncate -s 8M in; printf 'EFI PART' | dd of=in bs={block} seek=1 conv=notrunc");
    let ext4 = |block| format!("PATH=$PATH:/sbin; mkfs.ext4 -q -b {block} in 16M");
    let cases = [
        (gpt(512), 512, false),
        (gpt(512) + "; qemu-img convert -O qcow2 in out; mv out in", 512, false),
        (gpt(4096), 4096, false),
        (ext4(1024), 512, false),
        (ext4(4096), 4096, true),
        ("truncate -s 8M in".to_owned(), 512, true),
    ];
    for (script, expected, allows_other) in cases {
        let directory = tempfile::tempdir().expect("create directory");
        shell(directory.path(), &script);
        let source = Source::open(&directory.path().join("in"), None, None).expect("open image");
        let other = source.block_size(Some(512 + 4096 - expected));
        assert_eq!(source.block_size(None).ok(), Some(expected), "{script}");
        assert_eq!(other.is_ok(), allows_other, "{script}");
    }
}
