//! Cluster TLS identities: loads a process's certificates and verifies its peers' certificates.
//!
//! Every node and client has a certificate that is signed by the cluster's own certificate authority (CA). No other CA is
//! trusted. A node's certificate contains the DNS name [`NODE_DNS_NAME`], whatever the node's address, so that the owner of a
//! client certificate cannot impersonate a node. A URI in the certificate names its owner's role. A certificate without a
//! role is refused.
//!
//! - [`Tls`] holds the process's certificates and performs handshakes. It reloads the files when they change.
//! - [`CertificateRole`] is what a certificate's owner may do.
//! - [`PeerCertificate`] is a connected peer's certificate, which may expire while the connection is in use.
//! - [`CallerCertificate`] is a certificate that a caller has presented recently, whose expiry a node warns about.
//! - [`ClientStream`] is a connection to a node, whose certificate may expire too.
//! - [`CertificateRefusal`] explains why a connection was refused or closed.
//! - [`TlsError`] names the file that cannot be used, and what is wrong with it.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let tls = hearth_tls::Tls::read(std::path::Path::new("/etc/hearth/tls"))?;
//! let stream = tokio::net::TcpStream::connect("node-1:7400").await?;
//! let stream = tls.connect(stream).await?;
//! # Ok(())
//! # }
//! ```

mod callers;
mod client_stream;
mod grpc;
mod peer;
mod refusal;
mod role;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use hearth_proto::limits::FILE_CHECK_INTERVAL;
use parking_lot::{Mutex, RwLock};

pub use callers::{CallerCertificate, CertificateOwner, CertificateUse};
use callers::{CallerTable, RecordingVerifier};
pub use client_stream::{ClientStream, NodeCertificate};
#[cfg(feature = "sim")]
pub use grpc::SIMULATED_CONNECT;
pub use grpc::{connect_grpc, connect_grpc_lazy, grpc_endpoint};
pub use peer::PeerCertificate;
use peer::{authority_expiry, expiry_of};
pub use refusal::CertificateRefusal;
use refusal::{CLIENT_CERTIFICATE, NODE_CERTIFICATE, RefusalWarnings, explain};
pub use role::{CertificateRole, RoleError, TENANT_URI_PREFIX};
pub use rustls::Connection;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector, server};

/// The DNS name in every node certificate.
pub const NODE_DNS_NAME: &str = "hearth";

/// Environment variable that names the certificate directory, for nodes and clients.
pub const TLS_DIR_VARIABLE: &str = "HEARTH_TLS_DIR";

/// Remaining validity below which a certificate is reported. It is the time that an operator has to replace it.
pub const CERTIFICATE_WARNING: Duration = Duration::from_secs(14 * 86_400);

const AUTHORITY_FILE: &str = "ca.crt";
const CERTIFICATE_FILE: &str = "tls.crt";
const KEY_FILE: &str = "tls.key";
/// Number of consecutive checks that find the certificate files unreadable before the failure is logged. A single check
/// may fail because the files are just being replaced.
const UNREADABLE_CHECKS_MAX: u32 = 2;
/// The ALPN protocol name for HTTP/2. gRPC clients require it.
const HTTP2_PROTOCOL: &[u8] = b"h2";
/// The ALPN protocol name for HTTP/1.1.
const HTTP1_PROTOCOL: &[u8] = b"http/1.1";

/// A TLS connection that this process accepted.
pub type ServerStream = server::TlsStream<TcpStream>;

/// A process's certificates. Clones share them.
///
/// Handshakes use the current file contents, so renewed certificates need no restart.
#[derive(Clone)]
pub struct Tls(Arc<SharedTls>);

struct SharedTls {
    dir: PathBuf,
    current: RwLock<Arc<TlsIdentity>>,
    files: Mutex<CheckedFiles>,
    /// Signals new certificates.
    changes: watch::Sender<()>,
    warnings: RefusalWarnings,
    callers: Arc<Mutex<CallerTable>>,
}

/// The files as they were read last.
struct CheckedFiles {
    files: CertificateFiles,
    checked_at: Instant,
    /// Number of consecutive checks that have found the files unreadable.
    unreadable_count: u32,
}

#[derive(PartialEq, Eq)]
struct CertificateFiles {
    authority: Vec<u8>,
    certificate: Vec<u8>,
    key: Vec<u8>,
}

/// The role, certificates and TLS configurations that are built from the certificate files.
struct TlsIdentity {
    role: CertificateRole,
    /// This process's certificate, followed by any intermediate CA certificates.
    own_chain: Vec<CertificateDer<'static>>,
    authority_expires_at: SystemTime,
    client: TlsConnector,
    /// The certificate and the key for the server side of handshakes.
    server_key: Arc<SingleCertAndKey>,
    /// Requires a client certificate.
    client_verifier: Arc<dyn ClientCertVerifier>,
    /// The verifier that also admits clients without a certificate.
    anonymous_verifier: Arc<dyn ClientCertVerifier>,
    node_verifier: Arc<WebPkiServerVerifier>,
}

/// The parsed contents of the certificate files, with their paths for error messages.
struct ParsedFiles {
    authority_path: PathBuf,
    certificate_path: PathBuf,
    key_path: PathBuf,
    roots: Arc<RootCertStore>,
    /// The certificates from which `roots` was built.
    authorities: Vec<CertificateDer<'static>>,
    /// At least one certificate.
    own_chain: Vec<CertificateDer<'static>>,
    own_key: PrivateKeyDer<'static>,
}

/// A certificate file that cannot be used.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum TlsError {
    /// The file cannot be read.
    #[error(
        "cannot read {}: {error}; the directory must contain ca.crt, tls.crt and tls.key, and the user of this process must be \
         allowed to read them",
        path.display()
    )]
    UnreadableFile { path: PathBuf, error: io::Error },
    /// The file has no valid certificate or key.
    #[error("{}: {problem}", path.display())]
    InvalidFile {
        path: PathBuf,
        /// The problem and the fix.
        problem: String,
    },
}

impl Tls {
    /// Reads the PEM files `ca.crt`, `tls.crt` and `tls.key` from a directory.
    ///
    /// # Errors
    /// [`TlsError`], which names the file. An expired certificate is not an error, because its file may be renewed: see
    /// [`Tls::problem`].
    pub fn read(dir: &Path) -> Result<Self, TlsError> {
        let files = CertificateFiles::read(dir)?;
        let identity = TlsIdentity::new(dir, &files)?;
        // Libraries that select no provider explicitly use this default.
        let _ = CryptoProvider::install_default((*provider()).clone());
        Ok(Self(Arc::new(SharedTls {
            dir: dir.to_owned(),
            current: RwLock::new(Arc::new(identity)),
            files: Mutex::new(CheckedFiles { files, checked_at: Instant::now(), unreadable_count: 0 }),
            changes: watch::Sender::new(()),
            warnings: RefusalWarnings::default(),
            callers: Arc::default(),
        })))
    }

    /// Reloads the certificates if their files have changed, and logs the change. Unreadable and invalid files are
    /// logged once, and the previous certificates stay in use.
    ///
    /// Each handshake calls this method, and so does each connection to a node while it is in use. A process that can be idle
    /// for a long time also calls it periodically.
    pub fn refresh(&self) {
        // Another thread is already checking the files.
        let Some(mut last) = self.0.files.try_lock() else { return };
        if last.checked_at.elapsed() < FILE_CHECK_INTERVAL {
            return;
        }
        last.checked_at = Instant::now();

        let files = match CertificateFiles::read(&self.0.dir) {
            Ok(files) => files,
            Err(error) => {
                last.unreadable_count = last.unreadable_count.saturating_add(1);
                if last.unreadable_count == UNREADABLE_CHECKS_MAX {
                    tracing::error!("the previous certificates stay in use: {error}");
                }
                return;
            }
        };
        last.unreadable_count = 0;

        if files != last.files {
            // Invalid files are remembered too, so that they are logged only once.
            last.files = files;
            self.replace_identity(&last.files);
        }
    }

    /// Uses the certificates in `files` from now on, unless they are invalid. Logs the outcome.
    fn replace_identity(&self, files: &CertificateFiles) {
        let dir = &self.0.dir;
        let identity = match TlsIdentity::new(dir, files) {
            Ok(identity) => identity,
            Err(error) => {
                tracing::error!(%error, "the new certificates are invalid; the previous ones stay in use");
                return;
            }
        };
        let role = identity.role.name();
        *self.0.current.write() = Arc::new(identity);
        self.0.changes.send_replace(());

        match self.problem() {
            None => tracing::info!(dir = %dir.display(), role, "uses the renewed certificates"),
            Some(problem) => {
                tracing::error!(dir = %dir.display(), "the new certificates do not work: {problem}");
            }
        }
    }

    fn current(&self) -> Arc<TlsIdentity> {
        Arc::clone(&self.0.current.read())
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    /// Returns the role in this process's certificate.
    pub fn role(&self) -> CertificateRole {
        self.current().role.clone()
    }

    /// Returns when this process's certificate expires.
    pub fn expires_at(&self) -> SystemTime {
        expiry_of(&self.current().own_chain[0])
    }

    /// Returns when the CA that signed this process's certificate expires, or an intermediate CA's expiry if that is earlier.
    pub fn authority_expires_at(&self) -> SystemTime {
        self.current().authority_expires_at
    }

    /// Returns why nodes would refuse this process's certificate, with its path and the fix; `None` if it is valid.
    pub fn problem(&self) -> Option<String> {
        let problem = self.own_problem()?;
        Some(format!("{}: the certificate {problem}", self.0.dir.join(CERTIFICATE_FILE).display()))
    }

    /// Verifies the certificate of this process against its own `ca.crt`. Returns the problem and the fix, if there is
    /// one.
    fn own_problem(&self) -> Option<&'static str> {
        let current = self.current();
        current.client_problem(&current.own_chain)
    }

    /// Performs the TLS handshake with a node.
    ///
    /// # Errors
    /// The connection fails, or the peer has no valid node certificate for this cluster.
    ///
    /// The call succeeds even if the node refuses this process's certificate. In TLS 1.3 that refusal arrives after the
    /// handshake, so the first read from the stream reports it.
    ///
    /// *Cancel safety*: dropping the future closes the connection.
    pub async fn connect(&self, stream: TcpStream) -> io::Result<ClientStream> {
        self.refresh();
        let connector = self.current().client.clone();
        let peer = stream.peer_addr().ok();
        let connected = connector.connect(node_name(), stream).await;
        let stream = connected.map_err(|error| self.report(NODE_CERTIFICATE, peer, error))?;
        let (_, connection) = stream.get_ref();
        let node = self.node_certificate(connection, peer)?;
        Ok(ClientStream::new(stream, node))
    }

    /// Returns the client side of a TLS connection, whose bytes the caller carries over any stream. After the handshake, the
    /// caller must call [`Tls::node_certificate`].
    ///
    /// # Errors
    /// The system provides no random numbers.
    pub fn client_connection(&self) -> io::Result<Connection> {
        self.refresh();
        let config = Arc::clone(self.current().client.config());
        let connection = ClientConnection::new(config, node_name()).map_err(io::Error::other)?;
        Ok(connection.into())
    }

    /// Returns the server side of a TLS connection, whose bytes the caller carries over any stream. Its handshake succeeds
    /// only with a client that has a valid certificate for this cluster. `client` is that client's address, if it has one.
    ///
    /// # Errors
    /// The TLS library refuses its configuration.
    pub fn server_connection(&self, client: Option<SocketAddr>) -> io::Result<Connection> {
        self.refresh();
        let config = self.server_config(&self.current().client_verifier, client)?;
        let connection = ServerConnection::new(config).map_err(io::Error::other)?;
        Ok(connection.into())
    }

    /// Performs the TLS handshake with a peer that may have no certificate.
    ///
    /// # Errors
    /// The connection fails, or the peer presents a certificate that is not valid in this cluster. A refused certificate is
    /// also logged.
    ///
    /// *Cancel safety*: dropping the future closes the connection.
    pub async fn accept_optional(&self, stream: TcpStream) -> io::Result<ServerStream> {
        self.refresh();
        let peer = stream.peer_addr().ok();
        let acceptor = TlsAcceptor::from(self.server_config(&self.current().anonymous_verifier, peer)?);
        acceptor.accept(stream).await.map_err(|error| self.report(CLIENT_CERTIFICATE, peer, error))
    }

    /// Returns the server side of one handshake, which checks the client at the address `client` with `verifier`, and
    /// records its certificate.
    fn server_config(
        &self,
        verifier: &Arc<dyn ClientCertVerifier>,
        client: Option<SocketAddr>,
    ) -> io::Result<Arc<ServerConfig>> {
        let verifier = RecordingVerifier {
            inner: Arc::clone(verifier),
            table: Arc::clone(&self.0.callers),
            host: client.map(|address| address.ip()),
        };
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(self.current().server_key.clone());
        config.alpn_protocols = vec![HTTP2_PROTOCOL.to_vec(), HTTP1_PROTOCOL.to_vec()];
        // A resumed session skips the verification of certificates, which may have expired since.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Private keys must not appear in logs.
        f.write_str("Tls")
    }
}

impl CertificateFiles {
    fn read(dir: &Path) -> Result<Self, TlsError> {
        Ok(Self {
            authority: read_file(dir.join(AUTHORITY_FILE))?,
            certificate: read_file(dir.join(CERTIFICATE_FILE))?,
            key: read_file(dir.join(KEY_FILE))?,
        })
    }
}

impl TlsIdentity {
    /// Builds the identity from the certificate files in `dir`. Errors name that directory.
    fn new(dir: &Path, files: &CertificateFiles) -> Result<Self, TlsError> {
        let parsed = ParsedFiles::parse(dir, files)?;
        let role = CertificateRole::from_certificate(&parsed.own_chain[0])
            .map_err(|error| invalid(&parsed.certificate_path, &error))?;

        let node_verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&parsed.roots), provider())
                .build()
                .map_err(|error| invalid(&parsed.authority_path, &error))?;
        let client = parsed.connector(Arc::clone(&node_verifier))?;

        let verifier_builder =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&parsed.roots), provider());
        let client_verifier =
            verifier_builder.clone().build().map_err(|error| invalid(&parsed.authority_path, &error))?;
        let anonymous_verifier = verifier_builder
            .allow_unauthenticated()
            .build()
            .map_err(|error| invalid(&parsed.authority_path, &error))?;
        let server_key =
            CertifiedKey::from_der(parsed.own_chain.clone(), parsed.own_key.clone_key(), &provider())
                .map_err(|error| parsed.explain_unusable_pair(&error))?;

        Ok(Self {
            role,
            authority_expires_at: authority_expiry(&parsed.own_chain, &parsed.authorities),
            own_chain: parsed.own_chain,
            client,
            server_key: Arc::new(server_key.into()),
            client_verifier,
            anonymous_verifier,
            node_verifier,
        })
    }

    /// Verifies a client's certificate chain against this identity's CAs. Returns the problem and the fix, or `None` if the
    /// chain is valid.
    fn client_problem(&self, chain: &[CertificateDer<'_>]) -> Option<&'static str> {
        match self.client_verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()) {
            Ok(_) => None,
            Err(error) => Some(explain(&error)),
        }
    }
}

impl ParsedFiles {
    fn parse(dir: &Path, files: &CertificateFiles) -> Result<Self, TlsError> {
        let authority_path = dir.join(AUTHORITY_FILE);
        let mut roots = RootCertStore::empty();
        let authorities = parse_certificates(&authority_path, &files.authority)?;
        for root in &authorities {
            roots.add(root.clone()).map_err(|error| malformed(&authority_path, &error))?;
        }

        let certificate_path = dir.join(CERTIFICATE_FILE);
        let own_chain = parse_certificates(&certificate_path, &files.certificate)?;

        let key_path = dir.join(KEY_FILE);
        let own_key =
            PrivateKeyDer::from_pem_slice(&files.key).map_err(|error| unusable_key(&key_path, &error))?;

        Ok(Self {
            authority_path,
            certificate_path,
            key_path,
            roots: Arc::new(roots),
            authorities,
            own_chain,
            own_key,
        })
    }

    /// Returns the client side of handshakes, which checks nodes with `node_verifier`.
    fn connector(&self, node_verifier: Arc<WebPkiServerVerifier>) -> Result<TlsConnector, TlsError> {
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid(&self.certificate_path, &error))?
            .with_webpki_verifier(node_verifier)
            .with_client_auth_cert(self.own_chain.clone(), self.own_key.clone_key())
            .map_err(|error| self.explain_unusable_pair(&error))?;
        // A resumed session skips the verification of certificates, which may have expired since.
        config.resumption = Resumption::disabled();
        config.alpn_protocols = vec![HTTP2_PROTOCOL.to_vec()];
        Ok(TlsConnector::from(Arc::new(config)))
    }

    /// Names the file that is at fault when `rustls` refuses the certificate of this process together with its key.
    fn explain_unusable_pair(&self, error: &rustls::Error) -> TlsError {
        match error {
            rustls::Error::InconsistentKeys(_) => {
                invalid(&self.key_path, &"the key does not belong to tls.crt; replace both files together")
            }
            rustls::Error::InvalidCertificate(_) => malformed(&self.certificate_path, error),
            _ => unusable_key(&self.key_path, error),
        }
    }
}

fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_DNS_NAME).expect("the constant is a DNS name")
}

/// Returns the provider of the `ring` library, which needs no build tools besides a C compiler.
#[allow(deprecated, reason = "it is deprecated only for its lack of a post-quantum key exchange")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn read_file(path: PathBuf) -> Result<Vec<u8>, TlsError> {
    let text =
        hearth_text::file::read_pem(&path).map_err(|error| TlsError::UnreadableFile { path, error })?;
    Ok(text.into_bytes())
}

/// Parses the contents of the PEM file at `path`, which must have at least one certificate.
fn parse_certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let mut certificates = Vec::new();
    for parsed in CertificateDer::pem_slice_iter(pem) {
        certificates.push(parsed.map_err(|error| malformed(path, &error))?);
    }
    if certificates.is_empty() {
        return Err(malformed(path, &"the file contains no certificate"));
    }
    Ok(certificates)
}

fn invalid(path: &Path, problem: &dyn fmt::Display) -> TlsError {
    TlsError::InvalidFile { path: path.to_owned(), problem: problem.to_string() }
}

/// Returns the error for a file that should contain certificates, with the fix.
fn malformed(path: &Path, problem: &dyn fmt::Display) -> TlsError {
    invalid(path, &format!("{problem}; write an X.509 certificate of version 3 to it, in PEM format"))
}

/// Returns the error for a file that should contain the private key, with the fix.
fn unusable_key(path: &Path, problem: &dyn fmt::Display) -> TlsError {
    let fix = "write the key of tls.crt to it, in PEM format and without a passphrase";
    invalid(path, &format!("the file contains no usable private key ({problem}); {fix}"))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, SanType};
    use tempfile::TempDir;
    use tokio::net::TcpListener;

    use super::*;

    fn folder(files: &[(&str, &str)]) -> TempDir {
        let dir = tempfile::tempdir().expect("a temporary folder");
        for (name, text) in files {
            std::fs::write(dir.path().join(name), text).expect("the folder is writable");
        }
        dir
    }

    /// Returns a self-signed certificate with the DNS name of a node, and its key.
    fn self_signed(uri: Option<&str>) -> (String, String) {
        let mut params = CertificateParams::new([NODE_DNS_NAME.to_owned()]).expect("a DNS name");
        params.subject_alt_names.extend(uri.map(|uri| SanType::URI(uri.try_into().expect("ascii"))));
        let key = KeyPair::generate().expect("a key");
        (params.self_signed(&key).expect("a certificate").pem(), key.serialize_pem())
    }

    #[tokio::test]
    async fn a_client_connects_only_to_a_certificate_with_the_role_of_a_node() {
        for (uri, is_accepted) in [("hearth://node", true), ("hearth://operator", false)] {
            let (certificate, key) = self_signed(Some(uri));
            let files =
                [(AUTHORITY_FILE, &*certificate), (CERTIFICATE_FILE, &*certificate), (KEY_FILE, &*key)];
            let tls = Tls::read(folder(&files).path()).expect("all files are valid");
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            let stream =
                TcpStream::connect(listener.local_addr().expect("an address")).await.expect("it listens");
            let (accepted, _) = listener.accept().await.expect("a connection");
            let (connected, _accepted) = tokio::join!(tls.connect(stream), tls.accept_optional(accepted));
            match connected {
                Ok(_) => assert!(is_accepted, "{uri}"),
                Err(error) => assert!(!is_accepted && error.to_string().contains("hearth://node"), "{error}"),
            }
        }
    }

    #[test]
    fn errors_name_the_unusable_file_and_the_fix() {
        let (certificate, key) = self_signed(Some("hearth://node"));
        let (without_role, other_key) = self_signed(None);
        let all = [(AUTHORITY_FILE, &*certificate), (CERTIFICATE_FILE, &*certificate), (KEY_FILE, &*key)];
        Tls::read(folder(&all).path()).expect("all files are valid");
        for (file, text, expected) in [
            (AUTHORITY_FILE, "", "ca.crt: the file contains no certificate; write"),
            (CERTIFICATE_FILE, "nothing", "tls.crt: the file contains no certificate; write"),
            (CERTIFICATE_FILE, &*without_role, "tls.crt: the certificate has no URI with a role: issue one"),
            (KEY_FILE, &*certificate, "tls.key: the file contains no usable private key"),
            (
                KEY_FILE,
                "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
                "without a passphrase",
            ),
            (KEY_FILE, &*other_key, "tls.key: the key does not belong to tls.crt; replace"),
        ] {
            let files = all.map(|(name, old)| (name, if name == file { text } else { old }));
            let error = Tls::read(folder(&files).path()).expect_err("the files must be refused").to_string();
            assert!(error.contains(expected), "{error}");
        }
        let error = Tls::read(folder(&all[..2]).path()).expect_err("the files must be refused").to_string();
        assert!(error.contains("tls.key") && error.contains("ca.crt, tls.crt and tls.key"), "{error}");
    }
}
