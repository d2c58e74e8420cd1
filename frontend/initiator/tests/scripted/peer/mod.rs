//! A fake controller that builds PDUs by hand and behaves correctly unless a test script overrides it. It shares no
//! code with the production codec except CRC-32C.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use ashlar_nvme::digest::crc32c;

/// Upper bound that only a hang exceeds.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Flags of a data PDU.
pub(crate) const LAST: u8 = 4;
pub(crate) const SUCCESS: u8 = 8;

/// Identifiers of SGL descriptors.
pub(crate) const SGL_IN_CAPSULE: u8 = 0x01;
pub(crate) const SGL_TRANSPORT: u8 = 0x5a;

/// Opcodes.
const IDENTIFY: u8 = 0x06;
const SET_FEATURES: u8 = 0x09;
const FABRICS: u8 = 0x7f;

/// Values of FCTYPE.
const CONNECT: u8 = 1;
const PROPERTY_GET: u8 = 4;

/// Offsets of controller properties.
const CAP: u32 = 0x00;
const VS: u32 = 0x08;
const CSTS: u32 = 0x1c;

/// A feature identifier.
const NUMBER_OF_QUEUES: u32 = 7;

/// A received command capsule.
#[derive(Debug, Clone)]
pub(crate) struct Command {
    /// The 64 bytes of the submission entry.
    pub(crate) sqe: [u8; 64],
    /// In-capsule data.
    pub(crate) data: Vec<u8>,
}

impl Command {
    pub(crate) fn cid(&self) -> u16 {
        u16::from_le_bytes([self.sqe[2], self.sqe[3]])
    }

    pub(crate) fn opcode(&self) -> u8 {
        self.sqe[0]
    }

    pub(crate) fn dword(&self, number: usize) -> u32 {
        let offset = number * 4;
        u32::from_le_bytes([
            self.sqe[offset],
            self.sqe[offset + 1],
            self.sqe[offset + 2],
            self.sqe[offset + 3],
        ])
    }

    /// Returns the length and identifier of the SGL descriptor.
    pub(crate) fn sgl(&self) -> (u32, u8) {
        (u32::from_le_bytes([self.sqe[32], self.sqe[33], self.sqe[34], self.sqe[35]]), self.sqe[39])
    }
}

/// A received H2CData PDU.
#[derive(Debug)]
pub(crate) struct HostData {
    pub(crate) cid: u16,
    pub(crate) ttag: u16,
    pub(crate) offset: u32,
    pub(crate) last: bool,
    pub(crate) data: Vec<u8>,
}

/// The fake controller's limits and framing options.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerConfig {
    pub(crate) header_digest: bool,
    pub(crate) data_digest: bool,
    /// CPDA.
    pub(crate) alignment: u8,
    /// Padding before C2HData's data, in bytes.
    pub(crate) padding: u8,
    /// Whether to grant a request to disable flow control.
    pub(crate) disable_flow_control: bool,
    /// MAXH2CDATA.
    pub(crate) data_max: u32,
    /// In-capsule data of I/O queues, in bytes.
    pub(crate) in_capsule: u32,
}

impl Default for PeerConfig {
    fn default() -> Self {
        Self {
            header_digest: false,
            data_digest: false,
            alignment: 0,
            padding: 0,
            disable_flow_control: false,
            data_max: 8192,
            in_capsule: 8192,
        }
    }
}

/// The controller's end of one connection.
#[derive(Debug)]
pub(crate) struct PeerConnection {
    stream: TcpStream,
    pub(crate) peer_config: PeerConfig,
}

impl PeerConnection {
    pub(crate) fn read_exact(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.stream.read_exact(&mut bytes).expect("read from host");
        bytes
    }

    /// Reads until the host closes.
    pub(crate) fn read_to_end(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        // Treat a reset like end of stream.
        let _ = self.stream.read_to_end(&mut bytes);
        bytes
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("write to host");
    }

    /// Sends one byte per write, to fragment the stream as much as possible.
    pub(crate) fn send_slowly(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.send(std::slice::from_ref(byte));
        }
    }

    fn pdu(&mut self) -> (Vec<u8>, Vec<u8>) {
        let common = self.read_exact(8);
        let plen = u32::from_le_bytes([common[4], common[5], common[6], common[7]]) as usize;
        let rest = self.read_exact(plen - 8);
        let pdu = [common, rest].concat();
        let hlen = usize::from(pdu[2]);
        let pdo = usize::from(pdu[3]);
        let digests = pdu[1];
        let kind = pdu[0];
        if kind != 0 && kind != 2 {
            assert_eq!(digests & 1 != 0, self.peer_config.header_digest, "header digest flag");
        }
        let mut data = Vec::new();
        if digests & 1 != 0 {
            let crc = crc32c(&pdu[..hlen]).to_le_bytes();
            assert_eq!(pdu[hlen..hlen + 4], crc, "header digest");
        }
        if pdo > 0 {
            let step = (usize::from(self.peer_config.alignment) + 1) * 4;
            assert_eq!(pdo % step, 0, "PDO follows CPDA");
            let end = if digests & 2 != 0 { plen - 4 } else { plen };
            assert_eq!(digests & 2 != 0, self.peer_config.data_digest, "data digest flag");
            data = pdu[pdo..end].to_vec();
            if digests & 2 != 0 {
                assert_eq!(pdu[end..], crc32c(&data).to_le_bytes(), "data digest");
            }
        }
        (pdu[..hlen].to_vec(), data)
    }

    /// Reads the next PDU, which must be a command capsule.
    pub(crate) fn command(&mut self) -> Command {
        let (header, data) = self.pdu();
        assert_eq!(header[0], 4, "a command capsule");
        assert_eq!(header[2], 72, "a command capsule");
        let sqe: [u8; 64] = header[8..72].try_into().expect("64 bytes");
        assert_eq!(sqe[1] >> 6, 1, "PSDT is SGL");
        Command { sqe, data }
    }

    /// Reads the next PDU, which must be H2CData.
    pub(crate) fn host_data(&mut self) -> HostData {
        let (header, data) = self.pdu();
        assert_eq!(header[0], 6, "H2CData");
        assert_eq!(header[2], 24, "H2CData");
        let number = |offset: usize| {
            u32::from_le_bytes([header[offset], header[offset + 1], header[offset + 2], header[offset + 3]])
        };
        assert_eq!(number(16) as usize, data.len(), "DATAL");
        HostData {
            cid: u16::from_le_bytes([header[8], header[9]]),
            ttag: u16::from_le_bytes([header[10], header[11]]),
            offset: number(12),
            last: header[1] & LAST != 0,
            data,
        }
    }

    fn header(&self, kind: u8, flags: u8, fields: &[u8], data: Option<&[u8]>) -> Vec<u8> {
        let digest = if self.peer_config.header_digest { 4 } else { 0 };
        let mut header = vec![kind, flags, 24, 0, 0, 0, 0, 0];
        header.extend_from_slice(fields);
        header.resize(24, 0);
        let mut plen = 24 + digest;
        if digest > 0 {
            header[1] |= 1;
        }
        if let Some(data) = data {
            header[3] = (plen + u32::from(self.peer_config.padding)) as u8;
            plen = u32::from(header[3]) + data.len() as u32;
            if self.peer_config.data_digest {
                header[1] |= 2;
                plen += 4;
            }
        }
        header[4..8].copy_from_slice(&plen.to_le_bytes());
        if digest > 0 {
            let crc = crc32c(&header);
            header.extend_from_slice(&crc.to_le_bytes());
        }
        header
    }

    /// Builds a CapsuleResp PDU.
    pub(crate) fn response(&self, cid: u16, result: u64, sqhd: u16, status: u16) -> Vec<u8> {
        let mut fields = result.to_le_bytes().to_vec();
        for word in [sqhd, 0, cid, status << 1] {
            fields.extend_from_slice(&word.to_le_bytes());
        }
        self.header(5, 0, &fields, None)
    }

    /// Builds a C2HData PDU. `flags` may contain [`LAST`] and [`SUCCESS`].
    pub(crate) fn data(&self, cid: u16, offset: u32, data: &[u8], flags: u8) -> Vec<u8> {
        let mut fields = cid.to_le_bytes().to_vec();
        fields.extend_from_slice(&[0, 0]);
        fields.extend_from_slice(&offset.to_le_bytes());
        fields.extend_from_slice(&(data.len() as u32).to_le_bytes());
        let mut pdu = self.header(7, flags, &fields, Some(data));
        pdu.resize(pdu.len() + usize::from(self.peer_config.padding), 0);
        pdu.extend_from_slice(data);
        if self.peer_config.data_digest {
            pdu.extend_from_slice(&crc32c(data).to_le_bytes());
        }
        pdu
    }

    /// Builds an R2T PDU.
    pub(crate) fn r2t(&self, cid: u16, ttag: u16, offset: u32, len: u32) -> Vec<u8> {
        let mut fields = cid.to_le_bytes().to_vec();
        fields.extend_from_slice(&ttag.to_le_bytes());
        fields.extend_from_slice(&offset.to_le_bytes());
        fields.extend_from_slice(&len.to_le_bytes());
        self.header(9, 0, &fields, None)
    }

    /// Builds a C2HTermReq PDU without the offending header.
    pub(crate) fn termination(&self, reason: u16, information: u32) -> Vec<u8> {
        let mut pdu = vec![3, 0, 24, 0, 24, 0, 0, 0];
        pdu.extend_from_slice(&reason.to_le_bytes());
        pdu.extend_from_slice(&information.to_le_bytes());
        pdu.resize(24, 0);
        pdu
    }

    pub(crate) fn succeed(&mut self, command: &Command, result: u64) {
        let response = self.response(command.cid(), result, 1, 0);
        self.send(&response);
    }

    /// Validates ICReq and sends ICResp.
    fn handshake(&mut self) {
        let request = self.read_exact(128);
        assert_eq!(request[..8], [0, 0, 128, 0, 128, 0, 0, 0], "ICReq");
        let requested =
            u8::from(self.peer_config.header_digest) | u8::from(self.peer_config.data_digest) << 1;
        assert_eq!(request[11], requested, "requested digests");
        let response = self.ic_resp(requested);
        self.send(&response);
    }

    pub(crate) fn ic_resp(&self, digests: u8) -> Vec<u8> {
        let mut response = vec![1, 0, 128, 0, 128, 0, 0, 0, 0, 0, self.peer_config.alignment, digests];
        response.extend_from_slice(&self.peer_config.data_max.to_le_bytes());
        response.resize(128, 0);
        response
    }

    /// Handles the handshake and Connect, and returns the queue ID.
    pub(crate) fn accept_queue(&mut self) -> u16 {
        self.handshake();
        let command = self.command();
        assert_eq!(command.opcode(), FABRICS);
        assert_eq!(command.sqe[4], CONNECT);
        assert_eq!(command.data.len(), 1024, "Connect's data is in the capsule");
        let sqhd = if self.peer_config.disable_flow_control { 0xffff } else { 1 };
        let response = self.response(command.cid(), 7, sqhd, 0);
        self.send(&response);
        u16::from_le_bytes([command.sqe[42], command.sqe[43]])
    }

    /// Serves the controller initialization commands, up to and including Set Features (Number of Queues).
    pub(crate) fn serve_initialization(&mut self) {
        loop {
            let command = self.command();
            match (command.opcode(), command.sqe[4]) {
                (FABRICS, PROPERTY_GET) => {
                    let value = match command.dword(11) {
                        // MQES 127, CQR, NVM command set; no ready timeouts.
                        CAP => 127 | 1 << 16 | 1 << 24 | 1 << 37,
                        VS => 0x0001_0400,
                        CSTS => 1,
                        _ => 0,
                    };
                    self.succeed(&command, value);
                }
                (IDENTIFY, _) => {
                    let data = self.identify_controller();
                    let pdu = self.data(command.cid(), 0, &data, LAST);
                    self.send(&pdu);
                    self.succeed(&command, 0);
                }
                (SET_FEATURES, _) if command.dword(10) == NUMBER_OF_QUEUES => {
                    self.succeed(&command, u64::from(command.dword(11)));
                    return;
                }
                _ => self.succeed(&command, 0),
            }
        }
    }

    /// Controller 7, MDTS 1 MiB, no keep alive, no events.
    fn identify_controller(&self) -> Vec<u8> {
        let mut data = vec![0; 4096];
        data[77] = 8;
        data[78] = 7;
        data[111] = 1;
        let capsule = (64 + self.peer_config.in_capsule) / 16;
        data[1792..1796].copy_from_slice(&capsule.to_le_bytes());
        data
    }
}

/// Starts a fake controller that initializes the admin queue and then runs `io` on the I/O queue's connection.
pub(crate) fn listen(
    peer_config: PeerConfig,
    io: impl FnOnce(&mut PeerConnection) + Send + 'static,
) -> (SocketAddr, thread::JoinHandle<()>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("bind listener");
    let address = listener.local_addr().expect("get local address");
    let peer = thread::spawn(move || {
        let mut admin = accept(&listener, peer_config);
        assert_eq!(admin.accept_queue(), 0);
        admin.serve_initialization();
        let mut queue = accept(&listener, peer_config);
        assert_eq!(queue.accept_queue(), 1);
        io(&mut queue);
        // Close the I/O connection when the script finishes.
        drop(queue);
        admin.read_to_end();
    });
    (address, peer)
}

/// Starts a peer that runs `serve` on the first connection, without a handshake.
pub(crate) fn listen_raw(
    peer_config: PeerConfig,
    serve: impl FnOnce(&mut PeerConnection) + Send + 'static,
) -> (SocketAddr, thread::JoinHandle<()>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("bind listener");
    let address = listener.local_addr().expect("get local address");
    let peer = thread::spawn(move || serve(&mut accept(&listener, peer_config)));
    (address, peer)
}

fn accept(listener: &TcpListener, peer_config: PeerConfig) -> PeerConnection {
    let (stream, _) = listener.accept().expect("accept connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set socket option");
    stream.set_nodelay(true).expect("set socket option");
    PeerConnection { stream, peer_config }
}
