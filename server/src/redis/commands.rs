//! Table of the supported Redis commands, the answers to COMMAND, and the errors for unknown commands.

use std::borrow::Cow;

use super::protocol::{Replies, Words};

/// Maximum number of bytes of a client's input that a reply quotes.
const PRINTED_BYTES_MAX: usize = 128;

/// The operation of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CommandKind {
    Auth,
    Client,
    Command,
    Config,
    DbSize,
    Del,
    Echo,
    Exists,
    Get,
    Hello,
    Info,
    MGet,
    MSet,
    Ping,
    Quit,
    Reset,
    Select,
    Set,
    StrLen,
}

/// Description of a command, in the terms of Redis' own command table.
#[derive(Debug)]
pub(super) struct Command {
    pub(super) name: &'static str,
    pub(super) kind: CommandKind,
    /// Number of words, including the name. A negative number is a minimum.
    arity: i32,
    flags: &'static [&'static str],
    /// Positions of the first and the last key, and the distance between two keys. Negative positions
    /// count from the end.
    keys: (i64, i64, i64),
    summary: &'static str,
}

const fn command(
    name: &'static str,
    kind: CommandKind,
    arity: i32,
    flags: &'static [&'static str],
    keys: (i64, i64, i64),
    summary: &'static str,
) -> Command {
    Command { name, kind, arity, flags, keys, summary }
}

const NO_KEYS: (i64, i64, i64) = (0, 0, 0);
const ONE_KEY: (i64, i64, i64) = (1, 1, 1);
const ALL_KEYS: (i64, i64, i64) = (1, -1, 1);
const FAST: &[&str] = &["fast"];
const BEFORE_AUTH: &[&str] = &["fast", "no_auth"];
const READ: &[&str] = &["readonly", "fast"];
const WRITE: &[&str] = &["write", "denyoom"];
const SLOW: &[&str] = &[];

static COMMANDS: [Command; 20] = [
    command("auth", CommandKind::Auth, -2, BEFORE_AUTH, NO_KEYS, "Authenticates with the password"),
    command(
        "client",
        CommandKind::Client,
        -2,
        SLOW,
        NO_KEYS,
        "ID, INFO, SETNAME, GETNAME or SETINFO of this connection",
    ),
    command("command", CommandKind::Command, -1, SLOW, NO_KEYS, "Lists the supported commands"),
    command("config", CommandKind::Config, -3, SLOW, NO_KEYS, "GET returns settings that clients query"),
    command(
        "dbsize",
        CommandKind::DbSize,
        1,
        FAST,
        NO_KEYS,
        "Returns the number of blocks on this node, including those of engines",
    ),
    command("del", CommandKind::Del, -2, &["write"], ALL_KEYS, "Removes values from all nodes"),
    command("echo", CommandKind::Echo, 2, FAST, NO_KEYS, "Returns its argument"),
    command(
        "exists",
        CommandKind::Exists,
        -2,
        READ,
        ALL_KEYS,
        "Returns the number of keys that have a value on any node",
    ),
    command(
        "get",
        CommandKind::Get,
        2,
        READ,
        ONE_KEY,
        "Returns the value of a key, from any node that has it",
    ),
    command("hello", CommandKind::Hello, -1, BEFORE_AUTH, NO_KEYS, "Selects the protocol version"),
    command("info", CommandKind::Info, -1, SLOW, NO_KEYS, "Returns statistics of this node"),
    command("mget", CommandKind::MGet, -2, READ, ALL_KEYS, "Returns the values of several keys"),
    command("mset", CommandKind::MSet, -3, WRITE, (1, -1, 2), "Stores several values, not atomically"),
    command("ping", CommandKind::Ping, -1, FAST, NO_KEYS, "Checks the connection"),
    command("quit", CommandKind::Quit, -1, BEFORE_AUTH, NO_KEYS, "Closes the connection"),
    command("reset", CommandKind::Reset, 1, BEFORE_AUTH, NO_KEYS, "Resets the state of the connection"),
    command("select", CommandKind::Select, 2, FAST, NO_KEYS, "Selects a database; only database 0 exists"),
    command(
        "set",
        CommandKind::Set,
        -3,
        WRITE,
        ONE_KEY,
        "Stores a value; with NX only if the key has none, with XX only if it has one; EX and PX state how long it is needed",
    ),
    command("strlen", CommandKind::StrLen, 2, READ, ONE_KEY, "Returns the length of a value"),
    command("unlink", CommandKind::Del, -2, &["write"], ALL_KEYS, "Same as DEL"),
];

impl Command {
    /// Finds a command by its name, which is not case-sensitive.
    pub(super) fn find(name: &[u8]) -> Option<&'static Self> {
        COMMANDS.iter().find(|command| command.name.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Whether the command accepts this number of words, including its name.
    pub(super) fn accepts_word_count(&self, words: usize) -> bool {
        let arity = self.arity.unsigned_abs() as usize;
        if self.arity < 0 { words >= arity } else { words == arity }
    }

    /// Whether the word at `position` is a value, which may be long.
    pub(super) fn has_value_at(&self, position: usize) -> bool {
        match self.kind {
            CommandKind::Set => position == 2,
            CommandKind::MSet => position > 0 && position.is_multiple_of(2),
            _ => false,
        }
    }

    /// Whether the lookups of earlier commands must finish before this command runs. Otherwise they would see
    /// its changes, or their replies would use another protocol version.
    pub(super) fn is_barrier(&self) -> bool {
        matches!(
            self.kind,
            CommandKind::Set | CommandKind::MSet | CommandKind::Del | CommandKind::Hello | CommandKind::Reset
        )
    }

    /// Whether the command is allowed before authentication.
    pub(super) fn is_allowed_before_auth(&self) -> bool {
        self.flags.contains(&"no_auth")
    }

    fn describe(&self, replies: &mut Replies) {
        replies.array(6);
        replies.bulk(self.name.as_bytes());
        replies.integer(self.arity.into());
        replies.array(self.flags.len());
        self.flags.iter().for_each(|flag| replies.simple(flag));
        let (first, last, step) = self.keys;
        [first, last, step].into_iter().for_each(|number| replies.integer(number));
    }
}

/// Answers COMMAND and its subcommands.
pub(super) fn write_command_info(words: &Words, replies: &mut Replies) {
    let part = words.word(1).to_ascii_uppercase();
    match &part[..] {
        b"" => {
            replies.array(COMMANDS.len());
            COMMANDS.iter().for_each(|command| command.describe(replies));
        }
        b"COUNT" => replies.integer(COMMANDS.len() as i64),
        b"LIST" => {
            replies.array(COMMANDS.len());
            COMMANDS.iter().for_each(|command| replies.bulk(command.name.as_bytes()));
        }
        b"INFO" if words.len() > 2 => {
            replies.array(words.len() - 2);
            words.from(2).for_each(|name| match Command::find(name) {
                Some(command) => command.describe(replies),
                None => replies.null(),
            });
        }
        b"DOCS" => {
            let is_requested = |command: &&Command| {
                words.len() == 2
                    || words.from(2).any(|name| command.name.as_bytes().eq_ignore_ascii_case(name))
            };
            replies.map(COMMANDS.iter().filter(is_requested).count());
            for command in COMMANDS.iter().filter(is_requested) {
                replies.bulk(command.name.as_bytes());
                replies.map(1);
                replies.bulk(b"summary");
                replies.bulk(command.summary.as_bytes());
            }
        }
        _ => reply_unknown_subcommand("COMMAND", words.word(1), replies),
    }
}

/// Replies that a command has no such subcommand, or that its number of arguments is wrong.
pub(super) fn reply_unknown_subcommand(command: &str, part: &[u8], replies: &mut Replies) {
    replies.error(&format!(
        "ERR unknown subcommand or wrong number of arguments for '{}' of {command}",
        printable(part)
    ));
}

pub(super) fn reply_wrong_arity(command: &Command, replies: &mut Replies) {
    replies.error(&format!("ERR wrong number of arguments for '{}' command", command.name));
}

pub(super) fn reply_unknown_command(words: &Words, replies: &mut Replies) {
    let mut problem =
        format!("ERR unknown command '{}', with args beginning with: ", printable(words.word(0)));
    for word in words.from(1).take(3) {
        problem += &format!("'{}' ", printable(word));
    }
    replies.error(&problem);
}

/// Returns the beginning of a client's input as text.
pub(super) fn printable(bytes: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&bytes[..bytes.len().min(PRINTED_BYTES_MAX)])
}
