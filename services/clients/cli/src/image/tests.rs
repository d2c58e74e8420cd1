//! Tests of image files. `qemu-img` is the reference.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Result, Write as _};
use std::net::TcpListener;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use ashlar_client::image_format::{Compression, ImageFormat};

use super::checksum::Checksum;
use super::download::Download;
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

fn detected(path: impl Into<PathBuf>) -> SourceArgs {
    SourceArgs { path: path.into(), ..SourceArgs::default() }
}

fn destination(path: impl Into<PathBuf>) -> SinkArgs {
    SinkArgs { path: path.into(), format: None, force: true, allow_ambiguous: false }
}

/// Returns the path by which this process can open one end of a pipe.
fn pipe_path(end: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", end.as_raw_fd()).into()
}

/// Opens a pipe into which another thread writes `contents`.
fn open_pipe(contents: Vec<u8>, size: Option<u64>) -> Result<Source> {
    let (reader, mut writer) = std::io::pipe().expect("create pipe");
    // Opening a pipe by its path does not wait for a writer, so the writer may already have finished.
    thread::spawn(move || writer.write_all(&contents));
    Source::open(&detected(pipe_path(&reader)), size)
}

/// Answers one request after the other with `replies`, and returns the server's URL.
fn serve(replies: Vec<Vec<u8>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let url = format!("http://{}/image", listener.local_addr().expect("get address"));
    thread::spawn(move || {
        for reply in replies {
            let (mut stream, _) = listener.accept().expect("accept");
            let mut request = BufReader::new(&stream).lines();
            while !request.next().expect("request is complete").expect("read request").is_empty() {}
            let _ = stream.write_all(&reply);
        }
    });
    url
}

fn reply(header: &str, body: &[u8]) -> Vec<u8> {
    [format!("HTTP/1.1 {header}\r\nConnection: close\r\n\r\n").as_bytes(), body].concat()
}

/// Returns the whole disk of an image.
fn contents(mut source: Source) -> Vec<u8> {
    let mut disk = vec![0; source.bytes.next_multiple_of(4096) as usize];
    while let Some((offset, data)) = source.next_data().expect("read image") {
        disk[offset as usize..][..data.len()].copy_from_slice(&data);
    }
    disk.truncate(source.bytes as usize);
    disk
}

fn refusal(opened: Result<Source>) -> String {
    opened.err().expect("the image is refused").to_string()
}

/// Creates a directory with `disk.raw`, which is small and has data at both ends, and returns its contents.
fn small_disk() -> (tempfile::TempDir, Vec<u8>) {
    let directory = tempfile::tempdir().expect("create directory");
    shell(
        directory.path(),
        "seq 20000 >disk.raw; truncate -s 1M disk.raw; seq 9000 | head -c 4608 >>disk.raw",
    );
    let disk = fs::read(directory.path().join("disk.raw")).expect("read image");
    (directory, disk)
}

/// Copies an image, and returns the bytes that were read.
fn copy(from: &Path, to: &Path) -> Result<usize> {
    let mut source = Source::open(&detected(from), None)?;
    let mut sink = Sink::open(&SinkArgs { force: false, ..destination(to) })?;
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
    let inputs = [("raw", ""), ("qcow2", ""), ("qcow2", "-c"), ("qcow2", "-o cluster_size=512")];
    for (index, (format, options)) in inputs.into_iter().enumerate() {
        let input = format!("in:{index}.{format}");
        shell(directory.path(), &format!("qemu-img convert -O {format} {options} disk.raw ./{input}"));
        for output in [format!("{index}.raw"), format!("{index}.qcow2")] {
            let read = copy(&path(&input), &path(&output)).expect("copy image");
            shell(directory.path(), &format!("qemu-img compare disk.raw {output}"));
            let allocated = fs::metadata(path(&output)).expect("get size").blocks() * 512;
            assert!(read <= 4 << 20 && allocated <= 3 << 20, "{input}: read {read}, allocated {allocated}");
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
        ("tar cf in disk.raw --sparse", "tar or OVA file"),
        ("tar czf in disk.raw --sparse", "tar or OVA file"),
        ("echo '<html>Not found</html>' >in", "web page"),
        ("seq 9999 | gzip | head -c -9 >in", "gzip file is truncated"),
        ("seq 9999 | xz | head -c -9 >in", "xz file is truncated"),
        ("seq 9999 | zstd | head -c -9 >in", "zstd file is truncated"),
        ("seq 9999 | bzip2 | head -c -9 >in", "bzip2 file is truncated"),
        ("qemu-img convert -O vdi disk.raw in; truncate -s -512 in", "truncated"),
        ("qemu-img convert -O vmdk disk.raw in; truncate -s -512 in", "truncated"),
        ("qemu-img convert -O qcow disk.raw in; truncate -s -512 in", "truncated"),
        ("qemu-img convert -O vhdx disk.raw in; truncate -s -512 in", "truncated"),
        ("qemu-img convert -O qcow2 disk.raw in; truncate -s 960K in", "truncated"),
        ("qemu-img convert -O qcow2 disk.raw in; truncate -s -512 in", "truncated"),
        ("qemu-img convert -c -O qcow2 disk.raw in; truncate -s -512 in", "truncated"),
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
        let source = Source::open(&detected(directory.path().join("in")), None).expect("open image");
        let other = source.block_size(Some(512 + 4096 - expected));
        assert_eq!(source.block_size(None).ok(), Some(expected), "{script}");
        assert_eq!(other.is_ok(), allows_other, "{script}");
    }
}

#[test]
fn every_format_is_read_from_a_file_and_a_pipe() {
    let (directory, disk) = small_disk();
    let path = directory.path().join("in.img");
    for options in [
        "qcow2 -o compat=0.10",
        "qcow2 -c -o compression_type=zstd",
        "qcow2 -o extended_l2=on",
        "qcow",
        "qed",
        "vmdk",
        "vmdk -o subformat=streamOptimized",
        "vdi",
        "vpc",
        "vpc -o subformat=fixed,force_size=on",
    ] {
        shell(directory.path(), &format!("rm -f in.img; qemu-img convert -O {options} disk.raw in.img"));
        let piped = open_pipe(fs::read(&path).expect("read image"), None);
        for opened in [Source::open(&detected(&path), None), piped] {
            let read = contents(opened.expect(options));
            assert!(read.starts_with(&disk), "{options}");
        }
    }
}

#[test]
fn image_with_the_size_of_a_disk_needs_its_name_or_format() {
    let (directory, disk) = small_disk();
    let unnamed = directory.path().join("in.img");
    for (format, options) in [(ImageFormat::Vhdx, "-o block_size=1M"), (ImageFormat::Parallels, "")] {
        let script = format!("qemu-img convert -O {format} {options} disk.raw in.img; cp in.img in.{format}");
        shell(directory.path(), &script);
        assert!(refusal(Source::open(&detected(&unnamed), None)).contains(&format!("--format {format}")));
        let named = detected(unnamed.with_extension(format.to_string()));
        for args in [named, SourceArgs { format: Some(format), ..detected(&unnamed) }] {
            assert!(contents(Source::open(&args, None).expect(&script)).starts_with(&disk), "{script}");
        }
    }
}

#[test]
fn unnamed_qcow2_may_end_in_free_clusters() {
    let (directory, disk) = small_disk();
    shell(directory.path(), "qemu-img convert -O qcow2 disk.raw in.img; truncate -s +128K in.img");
    let source = Source::open(&detected(directory.path().join("in.img")), None).expect("open image");
    assert!(contents(source) == disk);
}

/// `qemu-img` cannot write this format.
#[test]
fn bochs_image_is_read_unless_it_is_truncated() {
    let mut image = b"Bochs Virtual HD Image".to_vec();
    for (offset, text) in [(32, "Redolog"), (48, "Growing")] {
        image.resize(offset, 0);
        image.extend(text.bytes());
    }
    image.resize(64, 0);
    // The version, the sizes of the header, the catalog, a bitmap and an extent, a time, and the size of the disk.
    image.extend([0x2_0000, 512, 128, 1, 4096, 0, 8192, 0].into_iter().flat_map(u32::to_le_bytes));
    image.resize(512, 0);
    // The catalog has only the second extent, and its bitmap has all sectors.
    image.resize(1536, 0xff);
    image[516..520].fill(0);
    image.extend([7; 4096]);
    let disk = contents(open_pipe(image.clone(), None).expect("open image"));
    assert!(disk == [[0; 4096], [7; 4096]].concat());
    image.truncate(image.len() - 512);
    assert!(refusal(open_pipe(image, None)).contains("truncated"));
}

#[test]
fn all_members_of_a_compressed_file_are_read() {
    let (directory, disk) = small_disk();
    shell(
        directory.path(),
        "qemu-img convert -O qcow2 disk.raw disk.qcow2; qemu-img snapshot -c old disk.qcow2",
    );
    for program in ["gzip", "xz -0", "zstd", "bzip2"] {
        for image in ["disk.raw", "disk.qcow2"] {
            let script =
                format!("(head -c 70000 {image} | {program}; tail -c +70001 {image} | {program}) >in");
            shell(directory.path(), &script);
            let opened = open_pipe(fs::read(directory.path().join("in")).expect("read image"), None);
            assert!(contents(opened.expect(&script)) == disk, "{script}");
        }
    }
}

/// Opening the FIFO `other` would block, so the test would time out.
#[test]
fn other_files_are_refused_and_never_opened() {
    let descriptor =
        "printf 'version=1\\nCID=1\\ncreateType=\"monolithicFlat\"\\nRW 8 FLAT \"%s/other\" 0\\n' $PWD";
    let patch = |offset: u32| format!("dd of=in bs=1 seek={offset} conv=notrunc");
    let cases = [
        ("qemu-img create -f qcow2 -u -b $PWD/other -F raw in 1M".to_owned(), "backing file"),
        ("qemu-img create -f qcow2 -u -b nbd://127.0.0.1:1 -F raw in 1M".to_owned(), "backing file"),
        ("qemu-img create -f qcow -u -b $PWD/other -F raw in 1M".to_owned(), "backing file"),
        ("qemu-img create -f qed -u -b $PWD/other -F raw in 1M".to_owned(), "backing file"),
        ("qemu-img create -f qcow2 -o data_file=$PWD/other in 1M".to_owned(), "external data file"),
        (
            "qemu-img create -f vmdk other 1M; qemu-img create -f vmdk -b $PWD/other -F vmdk in".to_owned(),
            "backing file",
        ),
        ("qemu-img create -f vmdk -o subformat=monolithicFlat in 1M".to_owned(), "several files"),
        (
            "qemu-img create -f vmdk -o subformat=twoGbMaxExtentSparse x 1M; mv x-s001 in".to_owned(),
            "several files",
        ),
        (
            format!(
                "qemu-img create -f vmdk in 1M; head -c 8 /dev/zero | {}; {descriptor} | {}",
                patch(12),
                patch(512)
            ),
            "several files",
        ),
        (format!("qemu-img create -f vpc in 1M; printf '\\4' | {}", patch(63)), "backing file"),
    ];
    for (script, expected) in cases {
        let directory = tempfile::tempdir().expect("create directory");
        shell(directory.path(), &format!("{script}; rm -f other; mkfifo other"));
        let error = refusal(Source::open(&detected(directory.path().join("in")), None));
        assert!(error.contains(expected), "{script}: {error}");
    }
}

/// Writes all of a disk, but does not finish the export.
fn export(disk: &[u8], args: &SinkArgs) -> Result<Sink> {
    let mut sink = Sink::open(args)?;
    sink.set_size(disk.len() as u64)?;
    sink.write(0..disk.len() as u64, disk)?;
    Ok(sink)
}

#[test]
fn raw_export_is_never_taken_for_what_its_guest_wrote() {
    let (directory, _) = small_disk();
    let path = |name: &str| directory.path().join(name);
    for script in [
        "qemu-img convert -O qcow2 -o cluster_size=1M disk.raw guest",
        "qemu-img convert -O qcow2 disk.raw guest; truncate -s 2M guest",
        "qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw guest; truncate -s 2M guest",
        "qemu-img create -f vpc -o subformat=fixed,force_size=on guest 1048064",
        "qemu-img create -f vpc -o subformat=fixed,force_size=on guest 7680",
        "xz -0 <disk.raw >guest; truncate -s 2M guest",
        "tar cf guest disk.raw; truncate -s 2052K guest",
    ] {
        shell(directory.path(), &format!("rm -f guest; {script}"));
        let disk = fs::read(path("guest")).expect("read disk");
        let check = |opened: Result<Source>| assert!(contents(opened.expect(script)) == disk, "{script}");

        export(&disk, &destination(path("marked.img"))).and_then(Sink::finish).expect(script);
        check(Source::open(&detected(path("marked.img")), None));
        let (reader, writer) = std::io::pipe().expect("create pipe");
        let exported = disk.clone();
        thread::spawn(move || export(&exported, &destination(pipe_path(&writer))).and_then(Sink::finish));
        check(Source::open(&detected(pipe_path(&reader)), None));

        // These copies have no marker.
        shell(directory.path(), "cat guest >copy.raw; gzip -1 <guest >copy.raw.gz; cp copy.raw.gz copy.gz");
        check(Source::open(&detected(path("copy.raw")), None));
        check(Source::open(&detected(path("copy.raw.gz")), None));
        check(Source::open(&SourceArgs { format: Some(ImageFormat::Raw), ..detected(path("guest")) }, None));
        assert!(refusal(Source::open(&detected(path("copy.gz")), None)).contains("--format raw"), "{script}");
        assert!(refusal(open_pipe(disk.clone(), None)).contains("--format raw"), "{script}");
    }
}

#[test]
fn export_that_an_import_would_mistake_needs_a_name_or_consent() {
    let (directory, _) = small_disk();
    let path = |name: &str| directory.path().join(name);
    for script in
        ["qemu-img convert -O qcow2 disk.raw guest", "xz -0 <disk.raw >guest; truncate -s %4K guest"]
    {
        shell(directory.path(), script);
        let disk = fs::read(path("guest")).expect("read disk");
        for output in [path("out.img"), "/dev/null".into()] {
            let error = export(&disk, &destination(output)).err().expect(script);
            assert!(error.to_string().contains("--allow-ambiguous"), "{script}: {error}");
        }
        let allowed = SinkArgs { allow_ambiguous: true, ..destination(path("out.img")) };
        for args in [allowed, destination(path("out.raw")), destination(path("out.qcow2"))] {
            export(&disk, &args).and_then(Sink::finish).expect(script);
            assert!(contents(Source::open(&detected(&args.path), None).expect(script)) == disk, "{script}");
        }
    }
}

#[test]
fn pipe_of_a_failed_export_is_refused() {
    let (reader, writer) = std::io::pipe().expect("create pipe");
    drop(export(&[7; 4096], &destination(pipe_path(&writer))).expect("write image"));
    drop(writer);
    assert!(refusal(Source::open(&detected(pipe_path(&reader)), None)).contains("did not finish"));
}

#[test]
fn download_follows_redirects_and_is_verified() {
    let (directory, disk) = small_disk();
    shell(directory.path(), "gzip -k disk.raw; sha256sum disk.raw.gz | head -c 64 >sum");
    let body = fs::read(directory.path().join("disk.raw.gz")).expect("read image");
    let sum = fs::read_to_string(directory.path().join("sum")).expect("read checksum");
    let fetch = |sum: &str| {
        let url = serve(vec![reply("302 Found\r\nLocation: /mirror", b""), reply("200 OK", &body)]);
        let checksum = Some(Checksum::parse(sum).expect("checksum is valid"));
        Source::open(&SourceArgs { checksum, ..detected(url) }, None)
    };
    let source = fetch(&sum).expect("download image");
    assert_eq!(source.compression, Compression::Gzip);
    assert!(contents(source) == disk);
    assert!(refusal(fetch(&"0".repeat(64))).contains(&sum));
}

#[test]
fn failed_downloads_are_refused() {
    let cases = [
        (reply("404 Not Found", &[7; 512]), "404"),
        (reply("206 Partial Content", &[7; 512]), "206"),
        (reply("200 OK\r\nContent-Length: 1024", &[7; 512]), "incomplete"),
        (reply("200 OK\r\nTransfer-Encoding: chunked", b"1\r\n7\r\n"), "incomplete"),
        (reply("200 OK\r\nContent-Type: text/html", &[b' '; 512]), "web page"),
    ];
    for (reply, expected) in cases {
        let error = refusal(Source::open(&detected(serve(vec![reply])), None));
        assert!(error.contains(expected), "{expected}: {error}");
    }
    assert_eq!(detected("https://user:secret@host/a.img?token=secret").display(), "https://host/a.img");
    assert_eq!(detected("https://user:secret@ho st/a.img").display(), "an invalid URL");
}

#[test]
fn stalled_download_fails() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let url =
        format!("http://{}/", listener.local_addr().expect("get address")).parse().expect("URL is valid");
    thread::spawn(move || {
        let (mut stream, _) = listener.accept()?;
        stream.read_exact(&mut [0])?;
        stream.write_all(&reply("200 OK", b"start"))?;
        stream.read_to_end(&mut Vec::new())
    });
    let result = Download::start(url, Duration::from_millis(300))
        .and_then(|mut download| download.read_to_end(&mut Vec::new()));
    assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::TimedOut));
}
