//! Limits for the input of Redis clients.

/// Largest number of words in a command.
pub(crate) const WORDS_MAX: usize = 8_193;
/// Longest word that the parser buffers, and so the longest key. A longer word must be a value.
pub(crate) const WORD_BYTES_MAX: usize = 4 << 10;
/// Total length of the words of a command, without its values. It allows the largest number of words
/// with 64 bytes each.
pub(crate) const COMMAND_BYTES_MAX: usize = 512 << 10;
/// Once the words of a command reach this total length, the parser treats any word longer than a usual key as a value.
/// This leaves the rest of the buffer for keys.
pub(crate) const LONG_WORDS_BYTES_MAX: usize = 128 << 10;
/// Length of the longest usual key.
pub(crate) const USUAL_KEY_BYTES_MAX: usize = 512;
/// Longest inline command.
pub(crate) const INLINE_BYTES_MAX: usize = 16 << 10;
/// Longest line with a count or a length.
pub(crate) const COUNT_BYTES_MAX: usize = 32;
/// Longest word that the protocol allows, as in Redis. The store has a lower limit for values.
pub(crate) const ANNOUNCED_BYTES_MAX: usize = 512 << 20;

const _: () = {
    assert!(LONG_WORDS_BYTES_MAX + WORD_BYTES_MAX <= COMMAND_BYTES_MAX);
    assert!(WORD_BYTES_MAX <= COMMAND_BYTES_MAX && INLINE_BYTES_MAX <= COMMAND_BYTES_MAX);
    assert!(COUNT_BYTES_MAX <= INLINE_BYTES_MAX && WORD_BYTES_MAX < ANNOUNCED_BYTES_MAX);
    assert!(COMMAND_BYTES_MAX <= u32::MAX as usize);
};
