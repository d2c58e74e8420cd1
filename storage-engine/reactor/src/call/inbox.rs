//! The queues through which a core receives messages: one per sender, each on its own cache line.
//!
//! A queue is a linked list of messages, newest first. The sender prepends a whole batch with one atomic operation, and
//! the receiver takes the whole list with another. An empty queue is one pointer, so 48 cores need 288 KiB in total.
//!
//! The receiver polls only the queues in its *active* bitmap. A sender sets its bit after publishing, but only if it is
//! clear, so under load the bitmap is read-only. The receiver occasionally clears the bitmap and then rechecks those
//! queues. All four steps are sequentially consistent: either the sender sees the cleared bit, or the receiver sees the
//! batch.

use std::ptr::{self, NonNull};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicPtr, AtomicU64};

use crossbeam_utils::CachePadded;

use super::message::{Header, Message};
use crate::core_id::CoreId;
use crate::limits::CORES_MAX;

/// Head of a queue whose receiver has stopped.
const CLOSED: *mut Header = ptr::dangling_mut();

const WORD_BITS: usize = u64::BITS as usize;

/// Returns the message at the head of a queue, or `None` if the queue is empty or closed.
fn newest_message(head: *mut Header) -> Option<NonNull<Header>> {
    if head == CLOSED { None } else { NonNull::new(head) }
}

/// An owned list of messages. Iteration yields the newest first.
#[derive(Default)]
pub(super) struct MessageList(Option<NonNull<Header>>);

impl Iterator for MessageList {
    type Item = Message;

    fn next(&mut self) -> Option<Message> {
        // SAFETY: the list owns its messages, and this one is unlinked below.
        let message = unsafe { Message::from_raw(self.0?) };
        self.0 = message.header().next.get();
        Some(message)
    }
}

/// Unpublished messages for one receiver.
#[derive(Default)]
pub(super) struct Batch {
    messages: MessageList,
    oldest: Option<NonNull<Header>>,
    len: usize,
}

impl Batch {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn push(&mut self, message: Message) {
        message.header().next.set(self.messages.0);
        self.messages.0 = Some(message.into_raw());
        self.oldest = self.oldest.or(self.messages.0);
        self.len += 1;
    }
}

/// The incoming queues of one core.
pub(crate) struct Inbox {
    queues: Box<[CachePadded<AtomicPtr<Header>>]>,
    active: CachePadded<[AtomicU64; CORES_MAX.div_ceil(WORD_BITS)]>,
}

/// Returns the senders whose bits are set in word number `word` of the bitmap.
fn senders(word: usize, mut bits: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        if bits == 0 {
            return None;
        }
        let bit = bits.trailing_zeros();
        bits &= bits - 1;
        Some(word * WORD_BITS + bit as usize)
    })
}

impl Inbox {
    pub(crate) fn new(senders: usize) -> Self {
        Self {
            queues: (0..senders).map(|_| CachePadded::default()).collect(),
            active: CachePadded::default(),
        }
    }

    /// Appends a batch to the queue of `sender`. Returns the messages as `Err` if the receiver has stopped.
    pub(super) fn publish(&self, sender: CoreId, batch: Batch) -> Result<(), MessageList> {
        let (Some(newest), Some(oldest)) = (batch.messages.0, batch.oldest) else { return Ok(()) };
        let prepend = |head| {
            // SAFETY: the batch owns its messages until the exchange succeeds.
            unsafe { oldest.as_ref() }.next.set(newest_message(head));
            (head != CLOSED).then_some(newest.as_ptr())
        };
        self.queues[sender.index()].try_update(SeqCst, SeqCst, prepend).map_err(|_| batch.messages)?;
        self.activate(sender.index());
        Ok(())
    }

    fn activate(&self, sender: usize) {
        let word = &self.active[sender / WORD_BITS];
        let bit = 1 << (sender % WORD_BITS);
        if word.load(SeqCst) & bit == 0 {
            word.fetch_or(bit, SeqCst);
        }
    }

    fn has_messages_from(&self, sender: usize) -> bool {
        let head = self.queues[sender].load(SeqCst);
        !head.is_null() && head != CLOSED
    }

    fn ready_senders(&self) -> impl Iterator<Item = usize> {
        let active = self.active.iter().enumerate().flat_map(|(word, bits)| senders(word, bits.load(SeqCst)));
        active.filter(|sender| self.has_messages_from(*sender))
    }

    #[inline]
    pub(crate) fn has_messages(&self) -> bool {
        self.has_active_senders() && self.ready_senders().next().is_some()
    }

    #[inline]
    fn has_active_senders(&self) -> bool {
        self.active.iter().fold(0, |all, bits| all | bits.load(SeqCst)) != 0
    }

    /// Stops polling the queues that are empty. Called only by the receiver.
    #[inline]
    pub(crate) fn deactivate_idle_senders(&self) {
        for (word, bits) in self.active.iter().enumerate().filter(|(_, bits)| bits.load(SeqCst) != 0) {
            let busy = senders(word, bits.swap(0, SeqCst)).filter(|sender| self.has_messages_from(*sender));
            for sender in busy {
                self.activate(sender);
            }
        }
    }

    /// Takes the published messages, newest first for each sender. Called only by the receiver.
    pub(super) fn take(&self) -> impl Iterator<Item = Message> {
        self.ready_senders().flat_map(|sender| self.replace(sender, ptr::null_mut()))
    }

    /// Like [`Inbox::take`], but also rejects all later batches.
    pub(super) fn close(&self) -> Vec<Message> {
        (0..self.queues.len()).flat_map(|sender| self.replace(sender, CLOSED)).collect()
    }

    fn replace(&self, sender: usize, head: *mut Header) -> MessageList {
        MessageList(newest_message(self.queues[sender].swap(head, SeqCst)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::allocation_cache::AllocationCache;
    use crate::call::slot::new_post;

    #[test]
    fn only_senders_with_messages_stay_active() {
        let inbox = Inbox::new(CORES_MAX);
        let cache = AllocationCache::default();
        let send = |sender| {
            let mut batch = Batch::default();
            batch.push(new_post(&cache, CoreId(sender), CoreId(0), || {}));
            inbox.publish(CoreId(sender), batch).map_err(Iterator::count)
        };
        assert_eq!([3, 64, 3].map(send), [Ok(()); 3]);
        assert_eq!(inbox.take().count(), 3);
        assert_eq!(send(65), Ok(()));
        inbox.deactivate_idle_senders();
        assert_eq!(inbox.active.iter().map(|word| word.load(SeqCst)).collect::<Vec<_>>(), [0, 2]);
        assert_eq!(inbox.close().len(), 1);
        assert_eq!(send(3), Err(1));
    }
}
