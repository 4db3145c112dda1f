//! The operator's keys: where they come from, and their text form.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hearth_proto::hex;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};

use crate::KEY_BYTES;

/// Most bytes that are read from a file or a command: hundreds of keys.
const KEY_TEXT_BYTES_MAX: u64 = 64 << 10;
/// Timeout of the command, which may call a service.
const KEY_COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of the digest that names a key.
const KEY_ID_BYTES: usize = 8;

/// Where the encryption keys come from: 32 bytes per line, as 64 hexadecimal digits or as base64. The first line is the
/// current key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeySource {
    /// Path of a file that contains the keys.
    File(PathBuf),
    /// The standard output of a shell command.
    Command(String),
}

/// The operator's keys. The current one wraps data keys; former ones only unwrap them.
pub struct EncryptionKeys {
    current: EncryptionKey,
    former: Vec<EncryptionKey>,
}

/// One key of the operator.
pub(crate) struct EncryptionKey(pub(crate) [u8; KEY_BYTES]);

/// The name of a key in messages and files: a digest, from which the key cannot be derived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KeyId(String);

/// Why there are no encryption keys.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum KeyError {
    /// The file cannot be read.
    #[error("--encryption-key-file: cannot read {}: {source}; check the path and its permissions", path.display())]
    UnreadableFile { path: PathBuf, source: io::Error },
    /// The command cannot be started, or its output cannot be read.
    #[error("--encryption-key-command: cannot run `{command}`: {source}")]
    UnusableCommand { command: String, source: io::Error },
    /// The command failed. Its own messages are in the log.
    #[error(
        "--encryption-key-command: `{command}` failed with {status}; run it as the user of hearthd to see the cause"
    )]
    FailedCommand {
        command: String,
        /// How it ended.
        status: ExitStatus,
    },
    /// The command did not end in time, and was killed.
    #[error(
        "--encryption-key-command: `{command}` did not end within {} s; run it as the user of hearthd to see what it \
         waits for", KEY_COMMAND_TIMEOUT.as_secs()
    )]
    SlowCommand { command: String },
    /// The file or the output is not a list of keys.
    #[error(
        "{origin}: {problem}; each line must be a key of 32 bytes, as 64 hexadecimal digits or as base64, such as the \
         output of `openssl rand -hex 32`"
    )]
    Malformed {
        /// The file or the command.
        origin: KeySource,
        /// The problem found, without any part of a key.
        problem: String,
    },
}

impl EncryptionKeys {
    /// Reads the keys.
    ///
    /// # Errors
    /// [`KeyError`], which names the setting and the fix.
    ///
    /// *Cancel safety*: dropping the future may leave the command running.
    pub async fn read(source: &KeySource) -> Result<Self, KeyError> {
        let text = match source {
            KeySource::File(path) => {
                read_file(path).map_err(|source| KeyError::UnreadableFile { path: path.clone(), source })?
            }
            KeySource::Command(command) => run(command, KEY_COMMAND_TIMEOUT).await?,
        };
        Self::parse(&text).map_err(|problem| KeyError::Malformed { origin: source.clone(), problem })
    }

    /// Parses the text form. Returns the problem if it is invalid.
    pub(crate) fn parse(text: &[u8]) -> Result<Self, String> {
        if text.len() as u64 > KEY_TEXT_BYTES_MAX {
            return Err(format!("there are more than {KEY_TEXT_BYTES_MAX} bytes"));
        }
        let mut keys = Vec::new();
        for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
            let line = line.trim_ascii();
            if !line.is_empty() {
                keys.push(EncryptionKey::parse(line).map_err(|problem| format!("line {number} {problem}"))?);
            }
        }
        let mut keys = keys.into_iter();
        let current = keys.next().ok_or("there is no key")?;
        Ok(Self { current, former: keys.collect() })
    }

    pub(crate) fn current(&self) -> &EncryptionKey {
        &self.current
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &EncryptionKey> {
        std::iter::once(&self.current).chain(&self.former)
    }
}

impl fmt::Debug for EncryptionKeys {
    /// Shows only the ids, because debug output reaches logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.all().map(EncryptionKey::id)).finish()
    }
}

impl EncryptionKey {
    fn parse(line: &[u8]) -> Result<Self, String> {
        let digits = std::str::from_utf8(line).ok().and_then(hex::decode_array);
        let decoded = || BASE64.decode(line).ok().and_then(|bytes| bytes.try_into().ok());
        let key = digits.or_else(decoded);
        let key: [u8; KEY_BYTES] = key.ok_or_else(|| format!("is not a key ({} characters)", line.len()))?;
        if key == [key[0]; KEY_BYTES] {
            return Err("is a placeholder: all of its bytes are equal".into());
        }
        Ok(Self(key))
    }

    pub(crate) fn id(&self) -> KeyId {
        KeyId::of("hearth id of an encryption key", &self.0)
    }
}

impl KeyId {
    /// The id of a key. `context` names the kind of key.
    pub(crate) fn of(context: &str, key: &[u8; KEY_BYTES]) -> Self {
        Self(hex::encode(&blake3::derive_key(context, key)[..KEY_ID_BYTES]))
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "--encryption-key-file: {}", path.display()),
            Self::Command(command) => write!(f, "--encryption-key-command: the output of `{command}`"),
        }
    }
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    if file.metadata()?.permissions().mode() & 0o004 != 0 {
        tracing::warn!(
            ?path,
            "every user of this machine can read the encryption keys: change the mode to 0400"
        );
    }
    let mut text = Vec::new();
    file.take(KEY_TEXT_BYTES_MAX + 1).read_to_end(&mut text)?;
    Ok(text)
}

async fn run(command: &str, timeout: Duration) -> Result<Vec<u8>, KeyError> {
    let unusable = |source| KeyError::UnusableCommand { command: command.to_owned(), source };
    // A process group of its own, so that a timeout also ends the processes that the shell has started.
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0);
    let mut child = shell.spawn().map_err(unusable)?;
    let group = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    match tokio::time::timeout(timeout, output_of(&mut child)).await {
        Ok(ended) => {
            let (text, status) = ended.map_err(unusable)?;
            // A command whose output is too long fails, because nothing reads the rest.
            if !status.success() && text.len() as u64 <= KEY_TEXT_BYTES_MAX {
                return Err(KeyError::FailedCommand { command: command.to_owned(), status });
            }
            Ok(text)
        }
        Err(_) => {
            // Fails only if all of them have just ended.
            let _ = group.map(|group| kill_process_group(group, Signal::KILL));
            Err(KeyError::SlowCommand { command: command.to_owned() })
        }
    }
}

async fn output_of(child: &mut Child) -> io::Result<(Vec<u8>, ExitStatus)> {
    let mut text = Vec::new();
    let output = child.stdout.take().expect("the standard output is a pipe");
    output.take(KEY_TEXT_BYTES_MAX + 1).read_to_end(&mut text).await?;
    Ok((text, child.wait().await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEX: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
    const BASE64_OF_HEX: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    async fn read_command(command: &str) -> Result<EncryptionKeys, KeyError> {
        EncryptionKeys::read(&KeySource::Command(command.into())).await
    }

    #[test]
    fn keys_are_hexadecimal_or_base64() {
        let other = HEX.replace('0', "f").to_uppercase();
        let keys =
            EncryptionKeys::parse(format!("\n {BASE64_OF_HEX}\r\n\n{HEX}\n{other}").as_bytes()).unwrap();
        let ids: Vec<_> = keys.all().map(EncryptionKey::id).collect();
        assert_eq!(keys.current().0.to_vec(), (0..32).collect::<Vec<u8>>());
        assert_eq!(ids.len(), 3);
        assert!(ids[0] == ids[1] && ids[1] != ids[2]);
        let shown = format!("{keys:?}");
        assert!(shown.contains(ids[2].as_str()) && !shown.contains("0001"), "{shown}");
    }

    #[test]
    fn malformed_keys_are_refused_without_showing_them() {
        let long = "ab".repeat(40_000);
        for (text, expected) in [
            ("", "no key"),
            (" \n\n", "no key"),
            (&HEX[..62], "line 1 is not a key (62 characters)"),
            (&format!("{HEX}\n\nsecret"), "line 3 is not a key (6 characters)"),
            (&BASE64_OF_HEX[..40], "line 1 is not a key"),
            (&"0".repeat(64), "placeholder"),
            (&long, "more than 65536 bytes"),
        ] {
            let problem = EncryptionKeys::parse(text.as_bytes()).unwrap_err();
            assert!(problem.contains(expected) && !problem.contains("secret"), "{problem}");
        }
        assert!(EncryptionKeys::parse(&[0xff; 32]).is_err());
    }

    #[tokio::test]
    async fn unreadable_files_are_named() {
        let dir = tempfile::tempdir().unwrap();
        for path in [dir.path().join("absent"), dir.path().to_owned()] {
            let error = EncryptionKeys::read(&KeySource::File(path.clone())).await.unwrap_err().to_string();
            assert!(
                error.contains("--encryption-key-file") && error.contains(path.to_str().unwrap()),
                "{error}"
            );
        }
        let path = dir.path().join("keys");
        std::fs::write(&path, "").unwrap();
        let error = EncryptionKeys::read(&KeySource::File(path)).await.unwrap_err().to_string();
        assert!(error.contains("no key") && error.contains("openssl rand -hex 32"), "{error}");
    }

    #[tokio::test]
    async fn a_command_prints_the_same_keys_as_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        std::fs::write(&path, HEX).unwrap();
        let of_file = EncryptionKeys::read(&KeySource::File(path.clone())).await.unwrap();
        let of_command = read_command(&format!("cat '{}'", path.display())).await.unwrap();
        assert_eq!(of_file.current().id(), of_command.current().id());
    }

    #[tokio::test]
    async fn failures_of_the_command_are_reported() {
        for (command, expected) in [
            ("exit 7", "exit status: 7"),
            ("no-such-program", "exit status: 127"),
            ("true", "no key"),
            ("yes", "more than 65536 bytes"),
        ] {
            let error = read_command(command).await.unwrap_err().to_string();
            assert!(error.contains(expected) && error.contains(command), "{error}");
        }
    }

    #[tokio::test]
    async fn a_command_that_hangs_is_reported() {
        let error = run("sleep 1000 & wait", Duration::ZERO).await.unwrap_err();
        assert!(matches!(error, KeyError::SlowCommand { .. }), "{error}");
    }
}
