//! File creation, validation, durability and resizing in the raw backend.

use std::fs;

use ashlar_nvme::Status;
use ashlar_nvme::nvm::RwControl;
use ashlar_nvme::opcode::NvmOpcode;
use ashlar_target::WriteCache;
use ashlar_target::backends::{BackendSource, PageCache, PrepareError};
use ashlar_target::inventory::LbaSize;

use crate::io_commands::fixture::{Fixture, perform, prepare_error, ranged, with_control};

fn raw(path: &std::path::Path, create_bytes: Option<u64>) -> BackendSource {
    BackendSource::Raw { path: path.to_owned(), create_bytes, page_cache: PageCache::Bypassed }
}

fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create temp directory")
}

#[test]
fn file_is_created_only_if_size_is_given() {
    let directory = directory();
    let path = directory.path().join("file");
    assert!(matches!(prepare_error(raw(&path, None)), PrepareError::Path { .. }));
    assert!(!path.exists());
    let fixture = Fixture::start(1, &raw(&path, Some(1 << 20)), LbaSize::B4096);
    assert_eq!(fixture.info.bytes, 1 << 20);
    assert!(fixture.info.volatile_cache, "files must report a volatile cache");
    assert_eq!(fs::metadata(&path).expect("stat file").len(), 1 << 20);
}

#[test]
fn a_larger_file_keeps_its_size() {
    let directory = directory();
    let path = directory.path().join("file");
    fs::write(&path, vec![3; 1 << 20]).expect("write");
    let fixture = Fixture::start(1, &raw(&path, Some(4096)), LbaSize::B4096);
    assert_eq!(fixture.info.bytes, 1 << 20);
    let (status, data) = fixture.command(0, ranged(NvmOpcode::Read, 255, 1, 4096), Vec::new());
    assert_eq!((status, data), (Status::SUCCESS, vec![3; 4096]));
}

#[test]
fn unusable_storage_is_rejected_with_specific_error() {
    let directory = directory();
    assert!(matches!(prepare_error(raw(directory.path(), None)), PrepareError::UnsupportedFileType { .. }));
    let path = directory.path().join("empty");
    fs::write(&path, []).expect("write");
    assert!(matches!(prepare_error(raw(&path, None)), PrepareError::Empty { .. }));
    assert!(matches!(prepare_error(BackendSource::Null { bytes: 0 }), PrepareError::Empty { .. }));
}

#[test]
fn locked_file_is_rejected() {
    let directory = directory();
    let path = directory.path().join("file");
    let _world = Fixture::start(1, &raw(&path, Some(1 << 20)), LbaSize::B4096);
    assert!(matches!(prepare_error(raw(&path, None)), PrepareError::InUse { .. }));
}

#[test]
fn fua_and_write_through_commands_reach_the_file() {
    let directory = directory();
    let path = directory.path().join("file");
    let fixture = Fixture::start(2, &raw(&path, Some(1 << 20)), LbaSize::B4096);
    let fua = with_control(NvmOpcode::Write, 1, 1, 4096, RwControl(0).with_fua(true));
    assert_eq!(fixture.status(0, fua, vec![1; 4096]), Status::SUCCESS);
    let status = fixture.run(1, |namespace| async move {
        let write = ranged(NvmOpcode::Write, 2, 1, 4096);
        perform(&namespace, &write, vec![2; 4096], WriteCache::Disabled).await.0
    });
    assert_eq!(status, Status::SUCCESS);
    let forced = with_control(NvmOpcode::Read, 2, 1, 4096, RwControl(0).with_fua(true));
    assert_eq!(fixture.command(0, forced, Vec::new()), (Status::SUCCESS, vec![2; 4096]));
    let zeroes = with_control(NvmOpcode::WriteZeroes, 1, 1, 0, RwControl(0).with_fua(true));
    assert_eq!(fixture.status(1, zeroes, Vec::new()), Status::SUCCESS);
    let bytes = fs::read(&path).expect("read");
    assert!(bytes[4096..8192].iter().all(|&byte| byte == 0));
    assert!(bytes[8192..12288].iter().all(|&byte| byte == 2));
}

#[test]
fn resized_file_is_usable_to_new_size() {
    let directory = directory();
    let path = directory.path().join("file");
    let fixture = Fixture::start(1, &raw(&path, Some(8192)), LbaSize::B4096);
    fixture.shared().opener().resize(1 << 20).expect("grow file");
    let grown = std::sync::Arc::new(fixture.describe(256));
    fixture.run(0, move |namespace| async move { namespace.set_namespace(grown) });
    assert_eq!(fixture.status(0, ranged(NvmOpcode::Write, 255, 1, 4096), vec![4; 4096]), Status::SUCCESS);
    assert_eq!(
        fixture.command(0, ranged(NvmOpcode::Read, 255, 1, 4096), Vec::new()),
        (Status::SUCCESS, vec![4; 4096])
    );
}

#[test]
fn read_past_end_of_truncated_file_fails() {
    let directory = directory();
    let path = directory.path().join("file");
    let fixture = Fixture::start(1, &raw(&path, Some(1 << 20)), LbaSize::B4096);
    fs::OpenOptions::new().write(true).open(&path).expect("open").set_len(4096).expect("truncate");
    let (status, _) = fixture.command(0, ranged(NvmOpcode::Read, 0, 2, 8192), Vec::new());
    assert_eq!(status, Status::UNRECOVERED_READ);
    let (status, _) = fixture.command(0, ranged(NvmOpcode::Read, 0, 1, 4096), Vec::new());
    assert_eq!(status, Status::SUCCESS);
}
