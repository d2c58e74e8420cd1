//! Namespace identification descriptor list, CNS 03h (NVMe Base 2.0 figure 278).

use crate::identify::IDENTIFY_SIZE;
use crate::ids::{Eui64, Nguid};
use crate::opcode::Csi;

/// A namespace identification descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NsIdDescriptor {
    /// NIDT 1, 8 bytes.
    Eui64(Eui64),
    /// NIDT 2, 16 bytes.
    Nguid(Nguid),
    /// NIDT 3, 16 bytes in printed order.
    Uuid([u8; 16]),
    /// NIDT 4, 1 byte.
    Csi(u8),
}

impl NsIdDescriptor {
    /// The descriptor of a command set.
    #[must_use]
    pub fn csi(csi: Csi) -> NsIdDescriptor {
        NsIdDescriptor::Csi(csi.code())
    }

    fn parts(&self) -> (u8, &[u8]) {
        match self {
            NsIdDescriptor::Eui64(id) => (1, &id.0),
            NsIdDescriptor::Nguid(id) => (2, &id.0),
            NsIdDescriptor::Uuid(id) => (3, id),
            NsIdDescriptor::Csi(id) => (4, std::slice::from_ref(id)),
        }
    }
}

/// Builds a descriptor list, terminated by a zero header.
#[derive(Debug)]
pub struct NsIdWriter {
    bytes: Box<[u8; IDENTIFY_SIZE]>,
    len: usize,
}

impl Default for NsIdWriter {
    fn default() -> NsIdWriter {
        NsIdWriter { bytes: Box::new([0; IDENTIFY_SIZE]), len: 0 }
    }
}

impl NsIdWriter {
    /// Appends a descriptor. One that does not fit is left out; all four kinds together take 57 bytes.
    #[must_use]
    pub fn with(mut self, descriptor: NsIdDescriptor) -> NsIdWriter {
        let (nidt, nid) = descriptor.parts();
        let end = self.len + HEADER + nid.len();
        if let Some([to_nidt, to_nidl, _, _, to_nid @ ..]) = self.bytes.get_mut(self.len..end) {
            *to_nidt = nidt;
            *to_nidl = nid.len() as u8;
            to_nid.copy_from_slice(nid);
            self.len = end;
        }
        self
    }

    /// Returns the encoded 4096-byte list.
    #[must_use]
    pub fn finish(self) -> Box<[u8; IDENTIFY_SIZE]> {
        self.bytes
    }
}

/// Bytes before each identifier: NIDT, NIDL, two reserved.
const HEADER: usize = 4;

/// Iterates over descriptors, skipping unknown types and invalid lengths, and stopping at a truncated one.
#[derive(Debug, Clone)]
pub struct NsIdDescriptors<'a>(&'a [u8]);

impl<'a> NsIdDescriptors<'a> {
    /// Creates an iterator over Identify data.
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> NsIdDescriptors<'a> {
        NsIdDescriptors(bytes)
    }
}

impl Iterator for NsIdDescriptors<'_> {
    type Item = NsIdDescriptor;

    fn next(&mut self) -> Option<NsIdDescriptor> {
        loop {
            let [nidt, nidl, _, _, rest @ ..] = self.0 else { return None };
            // A zero length ends the list (NVMe Base 2.0 figure 278).
            if *nidl == 0 {
                self.0 = &[];
                return None;
            }
            let Some((nid, rest)) = rest.split_at_checked(usize::from(*nidl)) else {
                self.0 = &[];
                return None;
            };
            self.0 = rest;
            let found = match nidt {
                1 => nid.try_into().ok().map(|id| NsIdDescriptor::Eui64(Eui64(id))),
                2 => nid.try_into().ok().map(|id| NsIdDescriptor::Nguid(Nguid(id))),
                3 => nid.try_into().ok().map(NsIdDescriptor::Uuid),
                4 => <[u8; 1]>::try_from(nid).ok().map(|[id]| NsIdDescriptor::Csi(id)),
                _ => None,
            };
            if found.is_some() {
                return found;
            }
        }
    }
}
