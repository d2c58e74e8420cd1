//! Configures, boots and drives a QEMU guest.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use procfs_core::{CpuInfo, FromRead};

use super::console::{GuestRequest, Line, Report};
use super::error::GuestError;
use super::initramfs::{self, TestFiles};
use super::kernel::{Kernel, KernelFiles};
use crate::ports::free_port;

/// Enough for the root file system (twice, while it is unpacked) and a test's data.
const MEMORY_MIB_DEFAULT: u32 = 2048;
/// A boot takes ten seconds; a busy machine may need many times that.
const BOOT_TIMEOUT: Duration = Duration::from_mins(3);
/// Number of output lines included in error messages. Enough for a kernel oops.
const TAIL_LINES: usize = 80;

/// The source of a guest's time.
#[derive(Debug, Clone, Copy)]
enum Clock {
    Host,
    /// See [`Builder::count_instructions`].
    Instructions,
}

impl Clock {
    /// Returns QEMU's options for the virtual CPUs. QEMU 7.2's cx16 breaks 6.12 kernels.
    fn cpu_options(self) -> &'static [&'static str] {
        match self {
            // Two virtual CPUs expose races that one would hide.
            Self::Host => &["-cpu", "max,-cx16", "-smp", "2"],
            // With ERMS or FSRM, copies use `rep movsb`, which counts as one instruction per byte.
            Self::Instructions => {
                &["-cpu", "max,-cx16,-la57,-erms,-fsrm", "-smp", "1", "-icount", "shift=0,sleep=off"]
            }
        }
    }
}

/// Guest configuration.
#[derive(Debug)]
pub struct Builder {
    name: String,
    kernel: Kernel,
    memory_mib: u32,
    clock: Clock,
    /// Additions to the kernel's command line, each after a space.
    kernel_parameters: String,
    variables: BTreeMap<String, String>,
    forwarded: Vec<u16>,
    disks: Vec<PathBuf>,
    capture: bool,
    show: bool,
    test: TestFiles,
}

/// A running guest. QEMU is killed on drop.
///
/// QEMU is also killed when the thread that started it exits, so an aborted test run leaks no processes.
#[derive(Debug)]
pub struct Guest {
    name: String,
    process: Child,
    stdin: ChildStdin,
    lines: Receiver<String>,
    forwarded: BTreeMap<u16, SocketAddr>,
    log_path: PathBuf,
    show: bool,
    started: Instant,
    report: Report,
    /// The initramfs, which is kept until QEMU has exited.
    root: tempfile::NamedTempFile,
}

impl Guest {
    /// Creates a builder. `name` is used for log files and must be unique across tests.
    #[must_use]
    pub fn builder(kernel: Kernel, name: &str) -> Builder {
        Builder {
            name: format!("{name}-{}", kernel.series()),
            kernel,
            memory_mib: MEMORY_MIB_DEFAULT,
            clock: Clock::Host,
            kernel_parameters: String::new(),
            variables: BTreeMap::new(),
            forwarded: Vec::new(),
            disks: Vec::new(),
            capture: false,
            show: false,
            test: TestFiles::default(),
        }
    }

    /// Returns the local address forwarded to `guest_port`.
    #[must_use]
    pub fn address_of(&self, guest_port: u16) -> Option<SocketAddr> {
        self.forwarded.get(&guest_port).copied()
    }

    /// Returns the path of the packet capture (see [`Builder::capture`]).
    #[must_use]
    pub fn capture_path(&self) -> PathBuf {
        capture_path(&self.log_path)
    }

    /// Waits for the script's next `request`.
    ///
    /// # Errors
    /// If the script fails or exits first, or `timeout`, measured from the guest's start, expires.
    pub fn next_request(&mut self, timeout: Duration) -> Result<GuestRequest, GuestError> {
        match self.advance(timeout)? {
            Some(request) => Ok(request),
            None => Err(self.failed("the script exited before making the expected request")),
        }
    }

    /// Responds to a pending `request`, which prints `reply` and returns.
    ///
    /// # Errors
    /// If the guest has exited.
    pub fn reply(&mut self, reply: &str) -> Result<(), GuestError> {
        writeln!(self.stdin, "{reply}")
            .and_then(|()| self.stdin.flush())
            .map_err(|error| self.failed(&format!("replying '{reply}': {error}")))
    }

    /// Sets the critical warning in the SMART log of a [disk](Builder::disk), counted from 0.
    ///
    /// # Errors
    /// If QEMU has exited.
    pub fn set_critical_warning(&self, disk: usize, warning: u8) -> Result<(), GuestError> {
        let send = || {
            let mut monitor = UnixStream::connect(monitor_path(self.root.path()))?;
            writeln!(monitor, "qom-set /machine/peripheral/nvme{disk} smart_critical_warning {warning}")?;
            // QEMU closes the connection after it has run the command.
            monitor.shutdown(Shutdown::Write)?;
            io::copy(&mut monitor, &mut io::sink()).map(drop)
        };
        send().map_err(GuestError::io("sending a command to the QEMU monitor"))
    }

    /// Runs the script to completion, calling `respond` for each `request`.
    ///
    /// # Errors
    /// If the script fails, the guest dies, or `timeout`, measured from the guest's start, expires.
    pub fn finish(
        mut self,
        timeout: Duration,
        mut respond: impl FnMut(&[&str]) -> String,
    ) -> Result<Report, GuestError> {
        while let Some(request) = self.advance(timeout)? {
            let reply = respond(&request.words());
            self.reply(&reply)?;
        }
        Ok(std::mem::replace(
            &mut self.report,
            Report { release: String::new(), checks: Vec::new(), lines: Vec::new() },
        ))
    }

    /// Waits for the `@booted` message.
    fn wait_for_boot(&mut self) -> Result<(), GuestError> {
        while self.report.release.is_empty() {
            let line = self.next_line(BOOT_TIMEOUT)?;
            self.record(Line::parse(&line))?;
        }
        Ok(())
    }

    /// Reads until the next request. Returns `None` if the script completes successfully.
    fn advance(&mut self, timeout: Duration) -> Result<Option<GuestRequest>, GuestError> {
        loop {
            let line = self.next_line(timeout)?;
            match Line::parse(&line) {
                Line::Request(request) => return Ok(Some(request)),
                Line::Done => return Ok(None),
                other => self.record(other)?,
            }
        }
    }

    fn next_line(&mut self, timeout: Duration) -> Result<String, GuestError> {
        let remaining = timeout.saturating_sub(self.started.elapsed());
        let line = match self.lines.recv_timeout(remaining) {
            Ok(line) => line,
            Err(RecvTimeoutError::Timeout) => {
                return Err(GuestError::TimedOut {
                    name: self.name.clone(),
                    timeout,
                    tail: self.tail(),
                    log: self.log_path.clone(),
                });
            }
            Err(RecvTimeoutError::Disconnected) => return Err(self.failed(&self.describe_unexpected_exit())),
        };
        if self.show && !line.starts_with('@') {
            println!("{line}");
        }
        Ok(line)
    }

    /// Records a line that needs no response.
    fn record(&mut self, line: Line) -> Result<(), GuestError> {
        match line {
            Line::Booted { release } => self.report.release = release,
            Line::Ok { check } => self.report.checks.push(check),
            Line::NotOk { problem } => self.report.lines.push(format!("NOT OK: {problem}")),
            Line::Failed { status } => {
                return Err(self.failed(&format!("the script exited with status {status}")));
            }
            Line::Output(output) => self.report.lines.push(output),
            Line::Request(_) | Line::Done => {}
        }
        Ok(())
    }

    /// Describes an unexpected exit, including the tail of the kernel log.
    fn describe_unexpected_exit(&self) -> String {
        let kernel_log = kernel_log_path(&self.log_path);
        let kernel = fs::read(&kernel_log).unwrap_or_default();
        let kernel = String::from_utf8_lossy(&kernel);
        let lines: Vec<_> = kernel.lines().collect();
        let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n");
        format!(
            "exited without reporting a result; last kernel messages:\n{tail}\n({})",
            kernel_log.display()
        )
    }

    fn failed(&self, problem: &str) -> GuestError {
        GuestError::Failed {
            name: self.name.clone(),
            problem: problem.to_owned(),
            tail: self.tail(),
            log: self.log_path.clone(),
        }
    }

    fn tail(&self) -> String {
        let lines = &self.report.lines;
        let mut tail = format!("(checks passed: {})\n", self.report.checks.join("; "));
        tail.push_str(&lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n"));
        tail
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // The process may already have exited, but must still be reaped.
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = fs::remove_file(monitor_path(self.root.path()));
    }
}

impl Builder {
    /// Appends to the guest's shell script, which can use the functions in `prelude.sh`.
    #[must_use]
    pub fn script(mut self, script: &str) -> Self {
        self.test.script.push_str(script);
        self.test.script.push('\n');
        self
    }

    /// Sets a shell variable for the script.
    #[must_use]
    pub fn variable(mut self, name: &str, value: impl ToString) -> Self {
        self.variables.insert(name.to_owned(), value.to_string());
        self
    }

    /// Adds a file to the guest.
    #[must_use]
    pub fn file(mut self, guest_path: &str, content: &[u8]) -> Self {
        self.test.files.push((guest_path.to_owned(), content.to_vec()));
        self
    }

    /// Adds tlshd, nvme-cli 2.13 and their libraries in `/opt/tls`.
    ///
    /// # Errors
    /// Fails if they are not cached and cannot be downloaded.
    pub fn tls_tools(mut self) -> Result<Self, GuestError> {
        let directory = super::kernel::download("guest-tls-tools", &[])?;
        let context = || GuestError::io(format!("reading {}", directory.display()));
        for entry in std::fs::read_dir(&directory).map_err(context())? {
            let entry = entry.map_err(context())?;
            let content = std::fs::read(entry.path()).map_err(context())?;
            self.test.files.push((format!("opt/tls/{}", entry.file_name().display()), content));
        }
        Ok(self)
    }

    /// Installs mdadm in the guest's PATH.
    ///
    /// # Errors
    /// Fails if it is not cached and cannot be downloaded.
    pub fn mdadm(self) -> Result<Self, GuestError> {
        Ok(self.program(&super::kernel::download("guest-mdadm", &[])?))
    }

    /// Installs a local binary and its libraries in the guest's PATH.
    #[must_use]
    pub fn program(mut self, path: &Path) -> Self {
        self.test.programs.push(path.to_owned());
        self
    }

    /// Forwards a local port to a TCP port in the guest (see [`Guest::address_of`]).
    #[must_use]
    pub fn forward(mut self, guest_port: u16) -> Self {
        self.forwarded.push(guest_port);
        self
    }

    /// Attaches a local file as an NVMe disk with 4 KiB sectors. The script can simulate hotplug with `remove` and
    /// `rescan` under `/sys/bus/pci`.
    #[must_use]
    pub fn disk(mut self, file: &Path) -> Self {
        self.disks.push(file.to_owned());
        self
    }

    /// Captures the guest's network traffic in pcap format (see [`Guest::capture_path`]).
    #[must_use]
    pub fn capture(mut self) -> Self {
        self.capture = true;
        self
    }

    /// Streams the script's output to stdout.
    #[must_use]
    pub fn show(mut self) -> Self {
        self.show = true;
        self
    }

    /// Sets the guest's memory size.
    #[must_use]
    pub fn memory_mib(mut self, memory_mib: u32) -> Self {
        self.memory_mib = memory_mib;
        self
    }

    /// Adds `NAME=VALUE` to the kernel's command line, which is the only way to configure a built-in module.
    #[must_use]
    pub fn kernel_parameter(mut self, parameter: &str) -> Self {
        self.kernel_parameters.push(' ');
        self.kernel_parameters.push_str(parameter);
        self
    }

    /// Gives the guest one CPU and a clock that advances by 1 ns per instruction, whatever the load on this machine.
    /// While the guest is idle, the clock jumps to its next timer, so it must not wait for anything outside.
    #[must_use]
    pub fn count_instructions(mut self) -> Self {
        self.clock = Clock::Instructions;
        self
    }

    /// Boots the guest and waits until its script starts. The first call downloads the kernel and builds the initramfs.
    ///
    /// # Errors
    /// If a required binary or the kernel is missing, or the boot fails.
    pub fn start(mut self) -> Result<Guest, GuestError> {
        let kernel = self.kernel.fetch()?;
        let base = initramfs::base(&kernel)?;
        let variables: String =
            self.variables.iter().map(|(name, value)| format!("{name}='{value}'\n")).collect();
        self.test.script.insert_str(0, &variables);
        let mut guest = self.boot(&kernel, &base)?;
        guest.wait_for_boot()?;
        Ok(guest)
    }

    fn boot(&self, kernel: &KernelFiles, base: &Path) -> Result<Guest, GuestError> {
        let root = initramfs::with_test(base, &self.test)?;
        let log_path = log_directory()?.join(format!("{}.log", self.name));
        let context = || GuestError::io(format!("starting guest {}", self.name));
        let log = File::create(&log_path).map_err(context())?;
        let forwarded = self.choose_ports().map_err(context())?;

        let mut command = self.qemu(&kernel.image(), root.path(), &log_path, &forwarded)?;
        let mut process = command.spawn().map_err(context())?;
        let (Some(stdin), Some(stdout), Some(stderr)) =
            (process.stdin.take(), process.stdout.take(), process.stderr.take())
        else {
            return Err(GuestError::Program {
                program: "qemu".to_owned(),
                message: "standard streams were not captured".to_owned(),
            });
        };
        let lines = read_lines(stdout, stderr, log).map_err(context())?;
        Ok(Guest {
            name: self.name.clone(),
            process,
            stdin,
            lines,
            forwarded,
            log_path,
            show: self.show,
            // Timeouts are measured from this point.
            started: Instant::now(),
            report: Report { release: String::new(), checks: Vec::new(), lines: Vec::new() },
            root,
        })
    }

    fn choose_ports(&self) -> io::Result<BTreeMap<u16, SocketAddr>> {
        self.forwarded.iter().map(|port| Ok((*port, free_port()?))).collect()
    }

    fn qemu(
        &self,
        image: &Path,
        root: &Path,
        log_path: &Path,
        forwarded: &BTreeMap<u16, SocketAddr>,
    ) -> Result<Command, GuestError> {
        // setpriv makes the kernel kill QEMU when the spawning thread exits.
        let mut command = Command::new(initramfs::find_program("setpriv")?);
        command.args(["--pdeathsig", "KILL"]).arg(initramfs::find_program("qemu-system-x86_64")?);
        command.args(["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"]);
        command.args(["-monitor", &format!("unix:{},server,nowait", monitor_path(root).display())]);
        // Emulation, not KVM: nested virtualization does not boot stock kernels everywhere. The virtual CPUs share a
        // thread: otherwise one can keep a stale translation of code that the other has patched, and the kernel panics
        // with "Oops: int3".
        command.args(["-machine", "q35", "-accel", "tcg,thread=single"]);
        command.args(self.clock.cpu_options());
        command.args(["-m", &self.memory_mib.to_string()]);
        command.args(["-serial", &format!("file:{}", kernel_log_path(log_path).display())]);
        command.args(["-chardev", "stdio,id=script,signal=off", "-serial", "chardev:script"]);
        command.arg("-kernel").arg(image).arg("-initrd").arg(root);
        command.args(["-append", &(kernel_command_line(self.clock) + &self.kernel_parameters)]);
        let forwards: String = forwarded
            .iter()
            .map(|(guest, local)| format!(",hostfwd=tcp:{}:{}-:{guest}", local.ip(), local.port()))
            .collect();
        command.args(["-netdev", &format!("user,id=net{forwards}")]);
        command.args(["-device", "virtio-net-pci,netdev=net,romfile="]);
        for (number, disk) in self.disks.iter().enumerate() {
            // cache=unsafe is enough: writes must survive QEMU, but not a crash of the test machine.
            let file = format!("file={},format=raw,cache=unsafe,discard=unmap", disk.display());
            command.args(["-drive", &format!("if=none,id=disk{number},{file}")]);
            let device = format!("nvme,id=nvme{number},drive=disk{number},serial=disk{number}");
            command.args(["-device", &format!("{device},logical_block_size=4096,physical_block_size=4096")]);
        }
        if self.capture {
            let file = capture_path(log_path);
            let filter = format!("filter-dump,id=capture,netdev=net,maxlen=262144,file={}", file.display());
            command.args(["-object", &filter]);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }
}

/// Merges the lines of both streams into a channel, which closes when both reach EOF. Lines are logged on arrival, so
/// their timestamps do not depend on the test.
fn read_lines(
    stdout: impl Read + Send + 'static,
    stderr: impl Read + Send + 'static,
    log: File,
) -> io::Result<Receiver<String>> {
    let (sender, receiver) = mpsc::channel();
    let for_errors = sender.clone();
    let errors_log = log.try_clone()?;
    thread::spawn(move || send_lines(stdout, "", log, &sender));
    thread::spawn(move || send_lines(stderr, "qemu: ", errors_log, &for_errors));
    Ok(receiver)
}

fn send_lines(stream: impl Read, prefix: &str, mut log: File, to: &mpsc::Sender<String>) {
    let started = Instant::now();
    let mut stream = BufReader::new(stream);
    let mut line = Vec::new();
    while stream.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
        let text = String::from_utf8_lossy(&line);
        let text = format!("{prefix}{}", text.trim_end_matches(['\r', '\n']));
        // The log is diagnostic only; a full disk must not fail the test.
        let _ = log.write_all(format!("{:8.3} {text}\n", started.elapsed().as_secs_f64()).as_bytes());
        // Keep logging even if the test has dropped the receiver.
        let _ = to.send(text);
        line.clear();
    }
}

fn kernel_command_line(clock: Clock) -> String {
    // Without tsc=reliable, Linux 6.1 falls back to the HPET and runs several times slower.
    // Under emulation, the self-tests of the large DH groups time out. On a busy host, so can the timer check.
    let options =
        "console=ttyS0 quiet panic=-1 mitigations=off tsc=reliable cryptomgr.notests no_timer_check";
    match clock {
        // The guest reads the host's TSC. On a busy host, its own calibration can be off by a factor of ten.
        Clock::Host => match host_tsc_khz() {
            Some(khz) => format!("{options} tsc_early_khz={khz:.0}"),
            None => options.to_owned(),
        },
        // The TSC counts instructions. Watchdogs and random addresses would make the counts vary.
        Clock::Instructions => format!("{options} tsc_early_khz=1000000 nowatchdog norandmaps"),
    }
}

/// Returns the TSC frequency of an x86 host, where BogoMIPS is twice that frequency in MHz.
fn host_tsc_khz() -> Option<f64> {
    if !cfg!(target_arch = "x86_64") {
        return None;
    }
    let cpus = CpuInfo::from_file("/proc/cpuinfo").ok()?;
    let bogomips = cpus.get_field(0, "bogomips")?.parse::<f64>().ok()?;
    Some(bogomips * 500.0)
}

fn kernel_log_path(log_path: &Path) -> PathBuf {
    log_path.with_extension("kernel.log")
}

/// Returns the path of the monitor's socket, which must be short.
fn monitor_path(initramfs: &Path) -> PathBuf {
    initramfs.with_extension("monitor")
}

fn capture_path(log_path: &Path) -> PathBuf {
    log_path.with_extension("pcap")
}

/// Returns the directory for guest logs, which are kept whether or not the test passes.
fn log_directory() -> Result<PathBuf, GuestError> {
    let directory = crate::target_directory().join("guests");
    fs::create_dir_all(&directory).map_err(GuestError::io(format!("creating {}", directory.display())))?;
    Ok(directory)
}
