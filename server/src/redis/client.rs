//! State of a Redis client and the execution of its commands.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use hearth_proto::BlockKey;

use super::RedisServer;
use super::commands::{
    self, Command, CommandKind, printable, reply_unknown_command, reply_unknown_subcommand, reply_wrong_arity,
};
use super::info;
use super::limits::RESERVE_TIMEOUT;
use super::protocol::limits::WORD_BYTES_MAX;
use super::protocol::{Protocol, Replies, Words};
use super::reply_queue::{PendingReply, ReplyQueue};
use super::values::{SetCondition, ValueBuffer, ValueError, Values, block_key};

const SET_SYNTAX_ERROR: &str = "ERR syntax error: SET supports only the options NX, XX, EX and PX";
const SET_DURATION_ERROR: &str = "ERR invalid expire time in 'set' command";

/// The options of a SET command.
#[derive(Default)]
struct SetOptions {
    condition: SetCondition,
    /// How long the client needs the value.
    duration_ms: Option<u64>,
}

impl SetOptions {
    /// Reads the options, each of which may occur once. Returns the reply to an invalid one.
    fn read<'a>(mut words: impl Iterator<Item = &'a [u8]>) -> Result<Self, &'static str> {
        let mut options = Self::default();
        while let Some(option) = words.next() {
            match option.to_ascii_uppercase().as_slice() {
                b"NX" if options.condition == SetCondition::Always => {
                    options.condition = SetCondition::Absent;
                }
                b"XX" if options.condition == SetCondition::Always => {
                    options.condition = SetCondition::Present;
                }
                unit @ (b"EX" | b"PX") if options.duration_ms.is_none() => {
                    let number = words.next().ok_or(SET_SYNTAX_ERROR)?;
                    let number = str::from_utf8(number).ok().and_then(|text| text.parse::<i64>().ok());
                    let number = number.ok_or("ERR value is not an integer or out of range")?;
                    let unit_ms = if unit == b"EX" { 1_000 } else { 1 };
                    let duration_ms = u64::try_from(number).ok().filter(|number| *number > 0);
                    options.duration_ms =
                        Some(duration_ms.and_then(|n| n.checked_mul(unit_ms)).ok_or(SET_DURATION_ERROR)?);
                }
                _ => return Err(SET_SYNTAX_ERROR),
            }
        }
        Ok(options)
    }
}

/// Whether the connection stays open after a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterCommand {
    Continue,
    Close,
}

/// A connected client.
pub(super) struct RedisClient {
    pub(super) server: Arc<RedisServer>,
    id: u64,
    address: SocketAddr,
    connected_at: Instant,
    is_authenticated: bool,
    name: Vec<u8>,
    /// Name and version of the client's library, as reported by CLIENT SETINFO.
    library: [Vec<u8>; 2],
}

impl RedisClient {
    pub(super) fn new(server: Arc<RedisServer>, id: u64, address: SocketAddr) -> Self {
        let is_authenticated = server.password.is_none();
        Self {
            server,
            id,
            address,
            connected_at: Instant::now(),
            is_authenticated,
            name: Vec::new(),
            library: Default::default(),
        }
    }

    pub(super) fn values(&self) -> Arc<Values> {
        Arc::clone(&self.server.values)
    }

    /// Whether the client has sent the password, or needs none.
    pub(super) fn is_authenticated(&self) -> bool {
        self.is_authenticated
    }

    /// Whether the next word of a command is a value that the command would store.
    pub(super) fn expects_value(&self, words: &Words) -> bool {
        self.is_authenticated
            && Command::find(words.word(0)).is_some_and(|command| command.has_value_at(words.len()))
    }

    /// Reserves a buffer for a value.
    pub(super) async fn reserve(&self, len: usize, deadline: Instant) -> Result<ValueBuffer, ValueError> {
        self.server.values.reserve(len, deadline).await
    }

    /// Executes a command and queues its reply. `received_values` contains the values that were received
    /// outside the parser, by position.
    pub(super) async fn execute(
        &mut self,
        command: Option<&Command>,
        words: &Words,
        received_values: &mut Vec<(usize, Result<ValueBuffer, ValueError>)>,
        reply_queue: &mut ReplyQueue,
    ) -> AfterCommand {
        let Some(command) = command else {
            let name = words.word(0);
            // This is a part of an HTTP request. Close the connection, as Redis does, so that a web page cannot
            // send commands.
            if name.eq_ignore_ascii_case(b"POST") || name.eq_ignore_ascii_case(b"Host:") {
                return AfterCommand::Close;
            }
            reply_queue.push_reply(|replies| reply_unknown_command(words, replies));
            return AfterCommand::Continue;
        };
        let is_key = |(position, _): &(usize, _)| !command.has_value_at(*position);
        if !self.is_authenticated && !command.is_allowed_before_auth() {
            reply_queue.push_reply(|replies| replies.error("NOAUTH Authentication required."));
        } else if !command.accepts_word_count(words.len()) {
            reply_queue.push_reply(|replies| reply_wrong_arity(command, replies));
        } else if received_values.iter().any(is_key) {
            let problem = format!("ERR only values may be longer than {WORD_BYTES_MAX} bytes");
            reply_queue.push_reply(|replies| replies.error(&problem));
        } else {
            return self.dispatch(command, words, received_values, reply_queue).await;
        }
        AfterCommand::Continue
    }

    async fn dispatch(
        &mut self,
        command: &Command,
        words: &Words,
        received_values: &mut Vec<(usize, Result<ValueBuffer, ValueError>)>,
        reply_queue: &mut ReplyQueue,
    ) -> AfterCommand {
        let key = |position| block_key(words.word(position));
        match command.kind {
            CommandKind::Get => reply_queue.push(PendingReply::Get(key(1))),
            CommandKind::MGet => {
                reply_queue.push_reply(|replies| replies.array(words.len() - 1));
                words.from(1).for_each(|key| reply_queue.push(PendingReply::Get(block_key(key))));
            }
            CommandKind::Exists => {
                reply_queue.push(PendingReply::Exists(words.from(1).map(block_key).collect()));
            }
            CommandKind::StrLen => reply_queue.push(PendingReply::Len(key(1))),
            CommandKind::Set => self.set(words, received_values, reply_queue).await,
            CommandKind::MSet if words.len().is_multiple_of(2) => {
                reply_queue.push_reply(|replies| reply_wrong_arity(command, replies));
            }
            CommandKind::MSet => self.set_all(words, received_values, reply_queue).await,
            CommandKind::Del => self.delete(words, reply_queue).await,
            CommandKind::Ping if words.len() > 2 => {
                reply_queue.push_reply(|replies| reply_wrong_arity(command, replies));
            }
            CommandKind::Ping if words.len() == 1 => reply_queue.push_reply(|replies| replies.simple("PONG")),
            CommandKind::Ping | CommandKind::Echo => {
                reply_queue.push_reply(|replies| replies.bulk(words.word(1)));
            }
            CommandKind::Auth => reply_queue.push_reply(|replies| self.authenticate(words.from(1), replies)),
            CommandKind::Hello => self.hello(words, reply_queue),
            CommandKind::Select => reply_queue.push_reply(|replies| match words.word(1) {
                b"0" => replies.simple("OK"),
                _ => replies.error("ERR DB index is out of range"),
            }),
            CommandKind::Client => reply_queue.push_reply(|replies| self.client_subcommand(words, replies)),
            CommandKind::Command => {
                reply_queue.push_reply(|replies| commands::write_command_info(words, replies));
            }
            CommandKind::Config => {
                reply_queue.push_reply(|replies| info::write_config(&self.server, words, replies));
            }
            CommandKind::DbSize => {
                reply_queue.push_reply(|replies| replies.integer(self.server.values.stats().blocks as i64));
            }
            CommandKind::Info => {
                reply_queue.push_reply(|replies| replies.bulk(info::info_text(&self.server).as_bytes()));
            }
            CommandKind::Reset => {
                *self = Self::new(Arc::clone(&self.server), self.id, self.address);
                reply_queue.protocol = Protocol::default();
                reply_queue.push_reply(|replies| replies.simple("RESET"));
            }
            CommandKind::Quit => {
                reply_queue.push_reply(|replies| replies.simple("OK"));
                return AfterCommand::Close;
            }
        }
        AfterCommand::Continue
    }

    async fn set(
        &self,
        words: &Words,
        received_values: &mut Vec<(usize, Result<ValueBuffer, ValueError>)>,
        reply_queue: &mut ReplyQueue,
    ) {
        let options = match SetOptions::read(words.from(3)) {
            Ok(options) => options,
            Err(error) => return reply_queue.push_reply(|replies| replies.error(error)),
        };
        let key = block_key(words.word(1));
        match self.store(key, (2, words.word(2)), received_values, options).await {
            Ok(true) => reply_queue.push(PendingReply::Stored([key].into())),
            Ok(false) => reply_queue.push_reply(Replies::null),
            Err(error) => reply_queue.push_reply(|replies| replies.error(&error.to_string())),
        }
    }

    async fn set_all(
        &self,
        words: &Words,
        received_values: &mut Vec<(usize, Result<ValueBuffer, ValueError>)>,
        reply_queue: &mut ReplyQueue,
    ) {
        // Report a value that could not be received before any value is stored.
        if let Some(error) = received_values.iter().find_map(|(_, buffer)| buffer.as_ref().err()) {
            return reply_queue.push_reply(|replies| replies.error(&error.to_string()));
        }
        let mut stored = Vec::with_capacity(words.len() / 2);
        for position in (1..words.len()).step_by(2) {
            let key = block_key(words.word(position));
            let value = (position + 1, words.word(position + 1));
            if let Err(error) = self.store(key, value, received_values, SetOptions::default()).await {
                let problem = format!("{error} ({} values of this MSET are stored)", stored.len());
                return reply_queue.push_reply(|replies| replies.error(&problem));
            }
            stored.push(key);
        }
        reply_queue.push(PendingReply::Stored(stored.into()));
    }

    /// Stores a value of a command. A long value is already in its buffer; a short one is copied
    /// from the command.
    async fn store(
        &self,
        key: BlockKey,
        (position, word): (usize, &[u8]),
        received_values: &mut Vec<(usize, Result<ValueBuffer, ValueError>)>,
        options: SetOptions,
    ) -> Result<bool, ValueError> {
        let found = received_values.iter().position(|(at, _)| *at == position);
        let buffer = match found {
            Some(found) => received_values.swap_remove(found).1?,
            None => {
                let mut buffer = self.reserve(word.len(), Instant::now() + RESERVE_TIMEOUT).await?;
                buffer.as_mut().copy_from_slice(word);
                buffer
            }
        };
        let SetOptions { condition, duration_ms } = options;
        self.server.values.set(key, buffer, condition, duration_ms, self.server.values.deadline()).await
    }

    async fn delete(&self, words: &Words, reply_queue: &mut ReplyQueue) {
        let deadline = self.server.values.deadline();
        let mut removed = 0;
        for key in words.from(1) {
            match self.server.values.remove(block_key(key), deadline).await {
                Ok(was_there) => removed += i64::from(was_there),
                Err(error) => return reply_queue.push_reply(|replies| replies.error(&error.to_string())),
            }
        }
        reply_queue.push_reply(|replies| replies.integer(removed));
    }

    /// Authenticates with `[user] password`. The only user is `default`.
    fn authenticate<'a>(&mut self, words: impl ExactSizeIterator<Item = &'a [u8]>, replies: &mut Replies) {
        let words: Vec<&[u8]> = words.collect();
        let (user, given) = match words[..] {
            [given] => (&b"default"[..], given),
            [user, given] => (user, given),
            _ => return replies.error("ERR syntax error"),
        };
        match &self.server.password {
            None => replies.error(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
                 configuration is correct?",
            ),
            Some(password) if user == b"default" && password.matches(given) => {
                self.is_authenticated = true;
                replies.simple("OK");
            }
            Some(_) => replies.error("WRONGPASS invalid username-password pair or user is disabled."),
        }
    }

    fn hello(&mut self, words: &Words, reply_queue: &mut ReplyQueue) {
        let protocol = match words.word(1) {
            b"" => reply_queue.protocol,
            b"2" => Protocol::Resp2,
            b"3" => Protocol::Resp3,
            _ => {
                return reply_queue
                    .push_reply(|replies| replies.error("NOPROTO unsupported protocol version"));
            }
        };
        let mut position = 2;
        while position < words.len() {
            match (words.word(position).to_ascii_uppercase().as_slice(), words.len() - position) {
                (b"AUTH", 3..) => {
                    let mut auth_reply = Replies::default();
                    self.authenticate(words.from(position + 1).take(2), &mut auth_reply);
                    if auth_reply.bytes.starts_with(b"-") {
                        return reply_queue.push_reply(|replies| replies.bytes = auth_reply.bytes);
                    }
                    position += 3;
                }
                (b"SETNAME", 2..) => {
                    self.name = words.word(position + 1).to_vec();
                    position += 2;
                }
                _ => {
                    return reply_queue
                        .push_reply(|replies| replies.error("ERR Syntax error in HELLO option"));
                }
            }
        }
        if !self.is_authenticated {
            let problem = "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO \
                           <proto> AUTH <user> <pass> option can be used to authenticate the client and select the \
                           RESP protocol version at the same time";
            return reply_queue.push_reply(|replies| replies.error(problem));
        }
        reply_queue.protocol = protocol;
        reply_queue.push_reply(|replies| info::write_hello(self.id, replies));
    }

    /// Answers CLIENT.
    fn client_subcommand(&mut self, words: &Words, replies: &mut Replies) {
        match (words.word(1).to_ascii_uppercase().as_slice(), words.len()) {
            (b"ID", 2) => replies.integer(self.id as i64),
            (b"GETNAME", 2) if self.name.is_empty() => replies.null(),
            (b"GETNAME", 2) => replies.bulk(&self.name),
            (b"SETNAME", 3) => {
                self.name = words.word(2).to_vec();
                replies.simple("OK");
            }
            (b"SETINFO", 4) => {
                match words.word(2).to_ascii_uppercase().as_slice() {
                    b"LIB-NAME" => self.library[0] = words.word(3).to_vec(),
                    b"LIB-VER" => self.library[1] = words.word(3).to_vec(),
                    _ => return replies.error("ERR Unrecognized option"),
                }
                replies.simple("OK");
            }
            (b"INFO", 2) => {
                let [library, version] = self.library.each_ref().map(|text| printable(text));
                let (name, protocol) =
                    (printable(&self.name), if replies.protocol == Protocol::Resp3 { 3 } else { 2 });
                let text = format!(
                    "id={} addr={} name={name} age={} db=0 resp={protocol} lib-name={library} lib-ver={version}\n",
                    self.id,
                    self.address,
                    self.connected_at.elapsed().as_secs(),
                );
                replies.bulk(text.as_bytes());
            }
            _ => reply_unknown_subcommand("CLIENT", words.word(1), replies),
        }
    }
}
