//! Gather lists for vectored sends: protocol headers written in place, and payload buffers sent without copying.

use std::fmt;
use std::mem;
use std::rc::Rc;

use crate::buffer::IoBuf;
use crate::limits::{GATHER_HEADER_BYTES, GATHER_SEGMENTS};

/// Source buffer for [`Gather::zeroes`].
static ZEROES: [u8; 128 * 1024] = [0; 128 * 1024];

/// An ordered list of byte ranges to send. Reusing it across sends avoids allocation.
pub struct Gather {
    headers: Box<[u8]>,
    used: usize,
    segments: Vec<libc::iovec>,
    /// The last segment is the end of `headers[..used]`, so a header can extend it.
    ends_with_header: bool,
    buffers: Vec<IoBuf>,
    shared: Vec<Rc<IoBuf>>,
    message: Box<libc::msghdr>,
    /// Number of fully sent segments.
    sent: usize,
    remaining: usize,
}

impl Default for Gather {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Gather {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gather")
            .field("segments", &self.segments.len())
            .field("remaining", &self.remaining)
            .finish_non_exhaustive()
    }
}

impl Gather {
    /// Creates an empty gather list.
    pub fn new() -> Self {
        // SAFETY: an all-zero msghdr is valid and references no memory.
        let message = Box::new(unsafe { mem::zeroed::<libc::msghdr>() });
        Self {
            headers: vec![0; GATHER_HEADER_BYTES].into_boxed_slice(),
            used: 0,
            segments: Vec::with_capacity(64),
            ends_with_header: false,
            buffers: Vec::with_capacity(64),
            shared: Vec::with_capacity(64),
            message,
            sent: 0,
            remaining: 0,
        }
    }

    /// Returns the number of unsent bytes.
    pub fn remaining(&self) -> usize {
        self.remaining
    }

    /// Returns whether there is nothing left to send.
    pub fn is_empty(&self) -> bool {
        self.remaining == 0
    }

    /// Returns whether `bytes` header bytes and three more segments fit, such as a header, its data and the data
    /// digest.
    pub fn has_capacity(&self, bytes: usize) -> bool {
        self.used + bytes <= self.headers.len() && self.segments.len() + 3 <= GATHER_SEGMENTS
    }

    /// Appends `len` header bytes for the caller to fill in. Returns `None` if the list is full.
    #[inline]
    pub fn header(&mut self, len: usize) -> Option<&mut [u8]> {
        if self.used + len > self.headers.len()
            || (!self.ends_with_header && self.segments.len() >= GATHER_SEGMENTS)
        {
            return None;
        }
        let start = self.used;
        self.used += len;
        self.remaining += len;
        let space = &mut self.headers[start..start + len];
        match self.segments.last_mut() {
            Some(last) if self.ends_with_header => last.iov_len += len,
            _ => {
                self.segments.push(libc::iovec { iov_base: space.as_mut_ptr().cast(), iov_len: len });
                self.ends_with_header = true;
            }
        }
        Some(space)
    }

    /// Appends `range` of a buffer, which is kept until sent. Returns the buffer as `Err` if the list is full or the
    /// range is out of bounds.
    #[inline]
    pub fn buffer(&mut self, buffer: IoBuf, range: std::ops::Range<usize>) -> Result<(), IoBuf> {
        if self.segments.len() >= GATHER_SEGMENTS || range.start > range.end || range.end > buffer.len() {
            return Err(buffer);
        }
        let len = range.len();
        if len > 0 {
            let base = buffer.pointer().wrapping_add(range.start);
            self.segments.push(libc::iovec { iov_base: base.cast(), iov_len: len });
            self.ends_with_header = false;
            self.remaining += len;
        }
        self.buffers.push(buffer);
        Ok(())
    }

    /// Appends `range` of a shared buffer, holding the reference until it is sent. Returns the buffer as `Err` if the
    /// list is full or the range is out of bounds.
    pub fn shared(&mut self, buffer: Rc<IoBuf>, range: std::ops::Range<usize>) -> Result<(), Rc<IoBuf>> {
        if self.segments.len() >= GATHER_SEGMENTS || range.start > range.end || range.end > buffer.len() {
            return Err(buffer);
        }
        let len = range.len();
        if len > 0 {
            // The kernel only reads the buffer, and our reference prevents mutation.
            let base = buffer.pointer().wrapping_add(range.start);
            self.segments.push(libc::iovec { iov_base: base.cast(), iov_len: len });
            self.ends_with_header = false;
            self.remaining += len;
        }
        self.shared.push(buffer);
        Ok(())
    }

    /// Appends `len` zero bytes from a static buffer. Returns false if the list is full or `len` exceeds 128 KiB.
    #[must_use]
    pub fn zeroes(&mut self, len: usize) -> bool {
        if self.segments.len() >= GATHER_SEGMENTS || len > ZEROES.len() {
            return false;
        }
        if len > 0 {
            // The kernel only reads through this pointer.
            self.segments.push(libc::iovec { iov_base: ZEROES.as_ptr().cast_mut().cast(), iov_len: len });
            self.ends_with_header = false;
            self.remaining += len;
        }
        true
    }

    /// Returns the unsent bytes if they are contiguous.
    pub(crate) fn only_segment(&self) -> Option<libc::iovec> {
        if let [segment] = self.segments[self.sent..] { Some(segment) } else { None }
    }

    /// Returns a `msghdr` that describes the unsent segments.
    pub(crate) fn message(&mut self) -> *const libc::msghdr {
        let unsent = &mut self.segments[self.sent..];
        self.message.msg_iov = unsent.as_mut_ptr();
        self.message.msg_iovlen = unsent.len() as _;
        &raw const *self.message
    }

    /// Marks the next `bytes` bytes as sent. Releases the buffers once everything is sent.
    pub(crate) fn advance(&mut self, bytes: usize) {
        let mut bytes = bytes.min(self.remaining);
        self.remaining -= bytes;
        if self.remaining == 0 {
            self.clear();
            return;
        }
        while let Some(segment) = self.segments.get_mut(self.sent) {
            if bytes < segment.iov_len {
                segment.iov_base = segment.iov_base.wrapping_byte_add(bytes);
                segment.iov_len -= bytes;
                return;
            }
            bytes -= segment.iov_len;
            self.sent += 1;
        }
    }

    /// Moves the next unsent bytes into `destination`, as far as both reach.
    pub(crate) fn read(&mut self, destination: &mut [u8]) {
        let mut filled = 0;
        for segment in &self.segments[self.sent..] {
            if filled == destination.len() {
                break;
            }
            let len = segment.iov_len.min(destination.len() - filled);
            // SAFETY: segments point into the headers, kept buffers or `ZEROES`, none of which is borrowed mutably.
            let bytes = unsafe { std::slice::from_raw_parts(segment.iov_base.cast::<u8>(), len) };
            destination[filled..filled + len].copy_from_slice(bytes);
            filled += len;
        }
        self.advance(filled);
    }

    /// Discards all segments and releases their buffers.
    pub fn clear(&mut self) {
        self.segments.clear();
        self.buffers.clear();
        self.shared.clear();
        self.used = 0;
        self.ends_with_header = false;
        self.sent = 0;
        self.remaining = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents(gather: &Gather) -> Vec<u8> {
        let mut all = Vec::new();
        for segment in &gather.segments[gather.sent..] {
            // SAFETY: segments point into the headers or into kept buffers.
            all.extend_from_slice(unsafe {
                std::slice::from_raw_parts(segment.iov_base.cast::<u8>(), segment.iov_len)
            });
        }
        all
    }

    #[test]
    fn preserves_order_and_merges_adjacent_headers() {
        let mut gather = Gather::new();
        gather.header(2).expect("append to gather").copy_from_slice(b"ab");
        gather.header(2).expect("append to gather").copy_from_slice(b"cd");
        assert_eq!(gather.segments.len(), 1);
        let mut payload = IoBuf::heap(8);
        payload.copy_from_slice(b"01234567");
        gather.buffer(payload, 2..6).expect("append to gather");
        gather.header(1).expect("append to gather").copy_from_slice(b"e");
        assert_eq!(contents(&gather), b"abcd2345e");
        assert_eq!(gather.remaining(), 9);
    }

    #[test]
    fn partial_send_leaves_remaining_bytes() {
        for sent in 0..=9 {
            let mut gather = Gather::new();
            gather.header(4).expect("append to gather").copy_from_slice(b"abcd");
            let mut payload = IoBuf::heap(4);
            payload.copy_from_slice(b"2345");
            gather.buffer(payload, 0..4).expect("append to gather");
            gather.header(1).expect("append to gather").copy_from_slice(b"e");
            gather.advance(sent);
            assert_eq!(contents(&gather), &b"abcd2345e"[sent..]);
            assert_eq!(gather.is_empty(), sent == 9);
        }
    }

    #[test]
    fn appends_succeed_while_has_capacity_is_true() {
        let mut gather = Gather::new();
        let mut pdus = 0;
        while gather.has_capacity(12) {
            gather.header(8).expect("append to gather");
            gather.buffer(IoBuf::heap(4), 0..4).expect("append to gather");
            gather.header(4).expect("append to gather");
            pdus += 1;
        }
        // A digest and the next header are one segment.
        assert_eq!(pdus, (GATHER_SEGMENTS - 1) / 2);
        assert_eq!(gather.remaining(), pdus * 16);
    }

    #[test]
    fn zeroes_take_no_buffer() {
        let mut gather = Gather::new();
        gather.header(1).expect("append to gather")[0] = 1;
        assert!(gather.zeroes(3));
        assert!(!gather.zeroes(ZEROES.len() + 1));
        assert_eq!(contents(&gather), [1, 0, 0, 0]);
    }

    #[test]
    fn shared_buffer_is_released_after_last_send() {
        let mut payload = IoBuf::heap(4);
        payload.copy_from_slice(b"wxyz");
        let payload = Rc::new(payload);
        let mut gather = Gather::new();
        for range in [0..4, 1..3] {
            gather.header(1).expect("append to gather")[0] = b'-';
            gather.shared(Rc::clone(&payload), range).expect("append to gather");
        }
        assert_eq!(contents(&gather), b"-wxyz-xy");
        gather.advance(7);
        assert_eq!(Rc::strong_count(&payload), 3, "the buffer is held until fully sent");
        gather.advance(1);
        assert_eq!(Rc::strong_count(&payload), 1);
    }

    #[test]
    fn out_of_bounds_range_is_rejected() {
        let mut gather = Gather::new();
        assert!(gather.buffer(IoBuf::heap(4), 2..5).is_err());
        assert!(gather.shared(Rc::new(IoBuf::heap(4)), 2..5).is_err());
        assert!(gather.is_empty());
    }
}
