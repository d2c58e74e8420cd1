//! Reads a fuzzer's input as a script. Every byte string is valid: missing bytes read as zeroes.

/// The unread part of an input.
pub(crate) struct Input<'a>(pub(crate) &'a [u8]);

impl<'a> Input<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads at most `len` bytes.
    pub(crate) fn take(&mut self, len: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        taken
    }

    pub(crate) fn array<const N: usize>(&mut self) -> [u8; N] {
        let mut array = [0; N];
        overwrite(&mut array, 0, self.take(N));
        array
    }

    pub(crate) fn u8(&mut self) -> u8 {
        u8::from_le_bytes(self.array())
    }

    pub(crate) fn u16(&mut self) -> u16 {
        u16::from_le_bytes(self.array())
    }

    /// Reads a string that was written by [`string`].
    pub(crate) fn string(&mut self) -> &'a [u8] {
        let len = self.u8();
        self.take(len.into())
    }
}

/// Encodes at most 255 bytes, prefixed with their length.
pub(crate) fn string(bytes: &[u8]) -> Vec<u8> {
    [&[u8::try_from(bytes.len()).expect("string fits its length prefix")], bytes].concat()
}

/// Copies as much of `bytes` as fits to `offset` of `target`.
pub(crate) fn overwrite(target: &mut [u8], offset: usize, bytes: &[u8]) {
    for (slot, byte) in target.iter_mut().skip(offset).zip(bytes) {
        *slot = *byte;
    }
}
