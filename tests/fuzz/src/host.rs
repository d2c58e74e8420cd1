//! A byte-level NVMe/TCP host for a real target on loopback. It frames whatever it is given, and checks the replies.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use ashlar_auth::{Requirement, SecurityPolicy};
use ashlar_nvme::ids::{Nguid, Nqn, Nsid};
use ashlar_reactor::{BufferCounts, CoreId, Cores, CoresConfig, next_iteration};
use ashlar_target::Target;
use ashlar_target::inventory::{AnaState, HostAccess, LbaSize, Portal};
use ashlar_target::limits::Limits;
use ashlar_target::target::{NewNamespace, NewSubsystem};
use ashlar_test_backends::Memory;
use uuid::Uuid;

use crate::input::{Input, overwrite};

pub(crate) const HOST: &str = "nqn.2026-01.io.ashlar:host";
pub(crate) const SUBSYSTEM: &str = "nqn.2026-01.io.ashlar:open";

/// Time after which the target counts as hung.
const TIMEOUT: Duration = Duration::from_secs(20);

const NAMESPACE_BYTES: u64 = 4 << 20;

/// Loop iterations in which the target receives a PDU, executes it and sends the reply.
const SETTLE_ITERATIONS: usize = 4;

/// PDU types (NVMe-TCP 1.0 §3.6.2).
pub(crate) const CAPSULE: u8 = 4;
pub(crate) const RESPONSE: u8 = 5;
pub(crate) const H2C_DATA: u8 = 6;
pub(crate) const C2H_DATA: u8 = 7;
pub(crate) const R2T: u8 = 9;

/// Bits of both DGST in ICReq and the flags of a PDU.
const HEADER_DIGEST: u8 = 1;
const DATA_DIGEST: u8 = 2;

/// A target on one data core.
pub(crate) struct Server {
    cores: Cores,
    pub(crate) target: Target<Memory>,
    address: SocketAddr,
}

impl Server {
    /// Starts a target with [`SUBSYSTEM`], which has a namespace of each block size.
    pub(crate) fn start(security: SecurityPolicy) -> Self {
        let buffers = BufferCounts { blocks: 16, capsules: 4, slices: 4 };
        let config = CoresConfig { buffers, spin: Duration::ZERO, ..CoresConfig::unpinned(1) };
        let cores = Cores::start(&config).expect("start core");
        let handle = cores.handle();
        let started = cores.handle().run_on(CoreId(0), move || async move {
            let limits = Limits { stall_max: TIMEOUT, ..Limits::default() };
            let target = Target::start_with(handle, limits).await.expect("start target");
            let nqn = Nqn::parse(SUBSYSTEM).expect("parse NQN");
            let serial = "1".into();
            let model = "Ashlar".into();
            let hosts = HostAccess::any_read_write();
            target
                .add_subsystem(NewSubsystem {
                    nqn: nqn.clone(),
                    serial,
                    model,
                    project: String::new(),
                    hosts,
                    security: security.into(),
                })
                .await
                .expect("add subsystem");
            for (id, lba) in [(1, LbaSize::B512), (2, LbaSize::B4096)] {
                let nsid = Nsid(id.into());
                let uuid = Uuid::from_u128(id.into());
                let nguid = Nguid([id; 16]);
                let new =
                    NewNamespace { nsid, uuid, nguid, lba, blocks: None, ana_state: AnaState::Optimized };
                let opener = Memory::new(NAMESPACE_BYTES);
                target.add_namespace(&nqn, new, opener).await.expect("add namespace");
            }
            let listen = SocketAddr::from(([127, 0, 0, 1], 0));
            let portal = Portal {
                listen,
                advertise: None,
                port_id: 1,
                discovery_only: false,
                tls: Requirement::Optional,
            };
            let address = target.add_portal(portal).await.expect("add portal");
            (target, address)
        });
        let (target, address) = started.wait().expect("set up target");
        Self { cores, target, address }
    }

    /// Lets the target process what it has received.
    pub(crate) fn settle(&self) {
        let iterate = || async {
            for _ in 0..SETTLE_ITERATIONS {
                next_iteration().await;
            }
        };
        self.cores.handle().run_on(CoreId(0), iterate).wait().expect("reach core");
    }

    /// Waits until the target has released all connections, which the host must have closed.
    pub(crate) fn wait_until_idle(&self) {
        let deadline = Instant::now() + TIMEOUT;
        self.settle();
        while self.target.metrics().connections > 0 {
            assert!(Instant::now() < deadline, "the target did not release a closed connection");
            self.settle();
        }
    }
}

/// A received PDU without its digests.
pub(crate) struct Pdu {
    pub(crate) header: Vec<u8>,
    pub(crate) data: Vec<u8>,
}

impl Pdu {
    pub(crate) fn kind(&self) -> u8 {
        self.header[0]
    }

    pub(crate) fn u16_at(&self, offset: usize) -> u16 {
        Input(&self.header[offset..]).u16()
    }

    pub(crate) fn u32_at(&self, offset: usize) -> u32 {
        u32::from_le_bytes(Input(&self.header[offset..]).array())
    }

    /// Returns the ID of the command that the PDU completes, and whether it succeeded.
    pub(crate) fn completion(&self) -> Option<(u16, bool)> {
        match self.kind() {
            RESPONSE => Some((self.u16_at(20), self.u16_at(22) >> 1 == 0)),
            // The SUCCESS flag.
            C2H_DATA if self.header[1] & 8 != 0 => Some((self.u16_at(8), true)),
            _ => None,
        }
    }
}

/// A connection that has exchanged ICReq and ICResp. Methods return `None` once the target has closed it.
pub(crate) struct Connection {
    stream: TcpStream,
    digests: u8,
}

impl Connection {
    /// Connects with the digests, MAXR2T and HPDA that the bits of `options` select.
    pub(crate) fn open(server: &Server, options: u8) -> Option<Self> {
        let stream = TcpStream::connect(server.address).expect("connect");
        stream.set_nodelay(true).expect("set socket option");
        stream.set_read_timeout(Some(TIMEOUT)).expect("set socket option");
        // The target may stop receiving while it waits for the host to read.
        stream.set_write_timeout(Some(Duration::from_secs(1))).expect("set socket option");
        let mut connection = Self { stream, digests: 0 };
        let mut request = [0; 120];
        overwrite(&mut request, 2, &[options >> 4, options & 3, options >> 2 & 3]);
        connection.send(&connection.frame(0, 0, &request, &[]))?;
        connection.receive()?;
        connection.digests = options & 3;
        Some(connection)
    }

    /// Encodes a PDU from the type-specific part of its header and its data.
    pub(crate) fn frame(&self, kind: u8, flags: u8, header: &[u8], data: &[u8]) -> Vec<u8> {
        let digests = if data.is_empty() { self.digests & HEADER_DIGEST } else { self.digests };
        let digest = |bit: u8, bytes: &[u8]| match digests & bit {
            0 => Vec::new(),
            _ => crc32c::crc32c(bytes).to_le_bytes().to_vec(),
        };
        let hlen = 8 + header.len();
        let trailer = digest(DATA_DIGEST, data);
        let start = hlen + 4 * usize::from(digests & HEADER_DIGEST);
        let pdo = if data.is_empty() { 0 } else { start };
        let plen = start + data.len() + trailer.len();
        let header =
            [&[kind, flags | digests, hlen as u8, pdo as u8], &(plen as u32).to_le_bytes(), header].concat();
        [&header, &digest(HEADER_DIGEST, &header), data, &trailer].concat()
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) -> Option<()> {
        self.stream.write_all(bytes).ok()
    }

    fn read(&mut self, buffer: &mut [u8]) -> Option<()> {
        let result = self.stream.read_exact(buffer);
        assert!(
            !result.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock),
            "the target hangs"
        );
        result.ok()
    }

    /// Returns whether [`Self::receive`] has anything to return.
    pub(crate) fn is_readable(&self) -> bool {
        self.stream.set_nonblocking(true).expect("set socket option");
        let peeked = self.stream.peek(&mut [0]);
        self.stream.set_nonblocking(false).expect("set socket option");
        !peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    /// Waits for the next PDU and verifies its digests.
    pub(crate) fn receive(&mut self) -> Option<Pdu> {
        let mut pdu = vec![0; 8];
        self.read(&mut pdu)?;
        let mut common = Input(&pdu);
        let [_, flags, hlen, pdo] = common.array();
        let plen = u32::from_le_bytes(common.array());
        let hlen = usize::from(hlen);
        let pdo = usize::from(pdo);
        pdu.resize(plen as usize, 0);
        self.read(&mut pdu[8..])?;
        let verify =
            |bytes: &[u8], digest: &[u8]| assert_eq!(crc32c::crc32c(bytes).to_le_bytes(), digest[..4]);
        if flags & HEADER_DIGEST != 0 {
            verify(&pdu[..hlen], &pdu[hlen..]);
        }
        let mut data = if pdo > 0 { pdu.split_off(pdo) } else { Vec::new() };
        if flags & DATA_DIGEST != 0 {
            let digest = data.split_off(data.len() - 4);
            verify(&data, &digest);
        }
        Some(Pdu { header: pdu, data })
    }

    /// Executes a command whose data fits in the capsule. Returns its completion, with the data that it read, or
    /// `None` if the target asks for more data.
    pub(crate) fn execute(&mut self, sqe: &[u8; 64], data: &[u8]) -> Option<Pdu> {
        self.send(&self.frame(CAPSULE, 0, sqe, data))?;
        let mut data = Vec::new();
        loop {
            let mut pdu = self.receive()?;
            if pdu.kind() == R2T {
                return None;
            }
            data.append(&mut pdu.data);
            if pdu.completion().is_some() {
                return Some(Pdu { data, ..pdu });
            }
        }
    }

    /// Sends a Connect with CATTR `attributes`, and returns the controller ID if it succeeds.
    pub(crate) fn connect(&mut self, subsystem: &str, cntlid: u16, qid: u8, attributes: u8) -> Option<u16> {
        let mut data = [0; 1024];
        overwrite(&mut data, 0, &[7; 16]);
        overwrite(&mut data, 16, &cntlid.to_le_bytes());
        overwrite(&mut data, 256, subsystem.as_bytes());
        overwrite(&mut data, 512, HOST.as_bytes());
        let sqe = command(0x7F, 1, Sgl::Capsule(1024), &[0, 0, qid, 0, 31, 0, attributes]);
        let response = self.execute(&sqe, &data)?;
        let (_, has_succeeded) = response.completion()?;
        if has_succeeded { Some(response.u16_at(8)) } else { None }
    }

    /// Sets CC.EN. Returns whether the command succeeded.
    pub(crate) fn enable(&mut self) -> Option<bool> {
        let sqe = command(0x7F, 0, Sgl::Transport(0), &[0, 0, 0, 0, 0x14, 0, 0, 0, 1, 0, 0x46]);
        let response = self.execute(&sqe, &[])?;
        let (_, has_succeeded) = response.completion()?;
        Some(has_succeeded)
    }
}

/// The location and length in bytes of a command's data.
#[derive(Clone, Copy)]
pub(crate) enum Sgl {
    Capsule(u32),
    Transport(u32),
}

/// Encodes a command with ID 0. `nsid` is the FCTYPE of a Fabrics command, and `dwords` start at CDW10.
pub(crate) fn command(opcode: u8, nsid: u8, sgl: Sgl, dwords: &[u8]) -> [u8; 64] {
    let (len, kind) = match sgl {
        Sgl::Capsule(len) => (len, 0x01),
        Sgl::Transport(len) => (len, 0x5A),
    };
    let mut sqe = [0; 64];
    overwrite(&mut sqe, 0, &[opcode, 0x40, 0, 0, nsid]);
    overwrite(&mut sqe, 32, &len.to_le_bytes());
    overwrite(&mut sqe, 39, &[kind]);
    overwrite(&mut sqe, 40, dwords);
    sqe
}
