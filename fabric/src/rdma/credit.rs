//! Credit-based flow control, which limits how many messages a side may send so that the receiver always has a free buffer.
//!
//! Each side starts with the number of message buffers stated in the handshake. Sending a message uses a credit. The receiver
//! returns the credit after reading the message, either with its next message or, if it has none, in a signal.
//!
//! Signals carry no bytes and use no credit, but have dedicated buffers. Three are enough: a side that has received half its
//! credits in a signal cannot be sent more than the other half before it has read that signal and used the credits.

/// Number of receive buffers for signals, in addition to the message buffers: two for returned credits, and one for EOF.
pub(super) const SIGNALS: usize = 3;

/// The highest bit in a message's immediate value marks EOF. The other bits return credits.
const END: u32 = 1 << 31;

/// The credits that one side may use, and those that it has to return.
#[derive(Clone, Debug)]
pub(super) struct SendCredits {
    /// Messages that may be sent now.
    available: u32,
    /// Messages for which the peer has buffers.
    available_max: u32,
    /// Messages that were read, and whose credits were not returned.
    owed: u32,
    /// Number of messages for which this side has buffers.
    owed_max: u32,
}

/// The peer returned more credits than were used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer returned more credits than were used")]
pub(super) struct TooManyCredits;

impl SendCredits {
    /// Creates the credits for a new connection: one for each of the peer's `peer_messages` receive buffers. `own_messages`
    /// is the local receive buffer count, and must be even.
    pub(super) fn new(peer_messages: u16, own_messages: u16) -> Self {
        assert!(own_messages > 0 && own_messages.is_multiple_of(2), "the number of buffers is even");
        let available = u32::from(peer_messages);
        Self { available, available_max: available, owed: 0, owed_max: u32::from(own_messages) }
    }

    /// Whether a message may be sent.
    pub(super) fn is_available(&self) -> bool {
        self.available > 0
    }

    /// Uses one credit for a message that is about to be sent. Returns the immediate value to send with the message, which
    /// gives back all credits that this side owes. Returns `None` if no credit is available.
    pub(super) fn spend(&mut self) -> Option<u32> {
        self.available = self.available.checked_sub(1)?;
        Some(std::mem::take(&mut self.owed))
    }

    /// Records that a received message was read. Its buffer is free again, so this side owes the peer one more credit.
    pub(super) fn record_read(&mut self) {
        self.owed += 1;
        assert!(self.owed <= self.owed_max, "a message is read once");
    }

    /// Takes the owed credits once they amount to half this side's buffers, and returns their number. The caller sends it in
    /// a signal, which is a message without bytes. Returns `None` while fewer are owed, because they can wait for the next
    /// message.
    pub(super) fn take_signal(&mut self) -> Option<u32> {
        if self.owed * 2 < self.owed_max {
            return None;
        }
        Some(std::mem::take(&mut self.owed))
    }

    /// Returns the immediate value for this side's last signal: the EOF mark and all owed credits.
    pub(super) fn end(&mut self) -> u32 {
        END | std::mem::take(&mut self.owed)
    }

    /// Adds the credits that the peer has returned in `immediate`, the value that came with a message or a signal. Returns
    /// whether the value also marks the end of the peer's stream.
    pub(super) fn receive(&mut self, immediate: u32) -> Result<bool, TooManyCredits> {
        let returned = immediate & !END;
        let in_use = self.available_max - self.available;
        if returned > in_use {
            return Err(TooManyCredits);
        }
        self.available += returned;
        Ok(immediate & END != 0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Copy, PartialEq, Eq)]
    enum Sent {
        Message,
        Signal,
    }

    /// One end, the messages in flight to it, and those that it has not read.
    struct End {
        credit: SendCredits,
        coming: VecDeque<(Sent, u32)>,
        unread: usize,
        received: usize,
    }

    /// Two ends with buffers for `messages` and for [`SIGNALS`].
    struct Pair {
        ends: [End; 2],
        messages: usize,
    }

    impl Pair {
        fn new(messages: u16) -> Self {
            let end = || End {
                credit: SendCredits::new(messages, messages),
                coming: VecDeque::new(),
                unread: 0,
                received: 0,
            };
            Self { ends: [end(), end()], messages: usize::from(messages) }
        }

        fn send(&mut self, from: usize, what: Sent, immediate: u32) {
            let peer = &mut self.ends[1 - from];
            peer.coming.push_back((what, immediate));
            let signals = peer.coming.iter().filter(|(what, _)| *what == Sent::Signal).count();
            assert!(signals < SIGNALS, "there is a buffer for every signal, and for the last one");
            assert!(
                peer.coming.len() - signals + peer.unread <= self.messages,
                "there is a buffer for every message"
            );
        }

        fn write(&mut self, end: usize) -> bool {
            let Some(immediate) = self.ends[end].credit.spend() else { return false };
            self.send(end, Sent::Message, immediate);
            true
        }

        fn deliver(&mut self, end: usize) -> bool {
            let end = &mut self.ends[end];
            let Some((what, immediate)) = end.coming.pop_front() else { return false };
            end.unread += usize::from(what == Sent::Message);
            assert_eq!(end.credit.receive(immediate), Ok(false));
            true
        }

        fn read(&mut self, end: usize) -> bool {
            if self.ends[end].unread == 0 {
                return false;
            }
            self.ends[end].unread -= 1;
            self.ends[end].received += 1;
            self.ends[end].credit.record_read();
            if let Some(immediate) = self.ends[end].credit.take_signal() {
                self.send(end, Sent::Signal, immediate);
            }
            true
        }
    }

    proptest! {
        #[test]
        fn receivers_never_overflow_and_the_stream_never_stalls(
            half in 1_u16..20,
            steps in proptest::collection::vec((0..2_usize, 0..3_u8), 0..2_000),
        ) {
            let mut pair = Pair::new(half * 2);
            for (end, step) in steps {
                match step {
                    0 => pair.write(end),
                    1 => pair.deliver(end),
                    _ => pair.read(end),
                };
            }
            // From any state, one end can send any number of messages, even if the other end only reads, and even if
            // the messages to the first end are never read.
            for end in 0..2 {
                let wanted = pair.ends[1 - end].received + 500;
                let mut idle_rounds = 0;
                while pair.ends[1 - end].received < wanted {
                    let moved = [pair.write(end), pair.deliver(1 - end), pair.read(1 - end), pair.deliver(end)];
                    idle_rounds = if moved.contains(&true) { 0 } else { idle_rounds + 1 };
                    prop_assert!(idle_rounds < 2, "the stream has stalled");
                }
            }
        }

        #[test]
        fn returning_too_many_credits_is_detected(spent in 0_u32..8, immediate in 0..u32::MAX / 2) {
            let mut credit = SendCredits::new(8, 8);
            for _ in 0..spent {
                prop_assert!(credit.spend().is_some());
            }
            let result = credit.receive(immediate);
            prop_assert_eq!(result, if immediate <= spent { Ok(false) } else { Err(TooManyCredits) });
        }
    }

    #[test]
    fn the_end_signal_returns_owed_credits() {
        let (mut from, mut to) = (SendCredits::new(4, 4), SendCredits::new(4, 4));
        assert_eq!(to.spend(), Some(0));
        assert_eq!(from.receive(0), Ok(false));
        from.record_read();
        assert_eq!(from.take_signal(), None);
        assert_eq!(to.receive(from.end()), Ok(true));
        assert_eq!(to.available, 4);
    }
}
