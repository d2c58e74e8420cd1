//! CA rotation and the lock-out of removed nodes, under verified I/O (CONTROL C26, C28).

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, TryRecvError};
use std::{fs, io, thread};

use ashlar_proto::SERVER_NAME;
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::control::v1::{CheckLeaderRequest, FetchCaKeysRequest};
use ashlar_proto::reason::Reason;
use ashlar_tests::cluster::{Cluster, NAMES, configuration, with_insecure};
use ashlar_tests::command::{TIMEOUT, ashlar, succeed, wait_until};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use rcgen::{CertificateParams, DnType, Issuer, KeyPair};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::cluster::fixture::wait_for_writes;

fn text(value: &Value) -> &str {
    value.as_str().expect("value is a string")
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).expect("read file")).expect("parse JSON")
}

fn keyring(node: &Node) -> Value {
    read_json(&node.directory().join("state/control/keyring.json"))
}

fn query(cluster: &Cluster, command: [&str; 2]) -> Value {
    serde_json::from_str(&cluster.run(&[&command[..], &["-o", "json"]].concat())).expect("parse JSON")
}

/// A client of one node's cluster port that has stolen or forged a node certificate.
struct Intruder {
    address: SocketAddr,
    config: ClientConfig,
}

impl Intruder {
    fn new(address: SocketAddr, keyring: &Value, chain: &str, key: &str) -> Self {
        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_slice(text(&keyring["trust"]["authorities"][0]).as_bytes());
        roots.add(ca.expect("parse CA")).expect("add CA");
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).flatten().collect();
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("parse key");
        #[expect(
            deprecated,
            reason = "the alternative provider builds a C library that dominates compile time"
        )]
        let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let config = config.with_safe_default_protocol_versions().expect("select TLS versions");
        let config = config.with_root_certificates(roots).with_client_auth_cert(chain, key);
        Self { address, config: config.expect("build TLS configuration") }
    }

    fn with_node_key(address: SocketAddr, keyring: &Value) -> Self {
        Self::new(address, keyring, text(&keyring["certificate"]["chain"]), text(&keyring["node_key"]))
    }

    fn with_ca_key(address: SocketAddr, keyring: &Value) -> Self {
        let ca = &keyring["ca_keys"][0];
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, text(&ca["name"]));
        let issuer = Issuer::new(params, KeyPair::from_pem(text(&ca["key"])).expect("parse CA key"));
        let key = KeyPair::generate().expect("generate key");
        let forged = CertificateParams::default().signed_by(&key, &issuer).expect("sign certificate");
        Self::new(address, keyring, &forged.pem(), &key.serialize_pem())
    }

    async fn connect(&self, protocol: &str) -> io::Result<TlsStream<TcpStream>> {
        let mut config = self.config.clone();
        config.alpn_protocols = vec![protocol.into()];
        let name = SERVER_NAME.try_into().expect("parse server name");
        TlsConnector::from(Arc::new(config)).connect(name, TcpStream::connect(self.address).await?).await
    }

    async fn open_data_link(&self) -> io::Result<TcpStream> {
        let mut stream = self.connect("ashlar-link/2").await?;
        stream.write_all(b"ashlar link, core 000000").await?;
        stream.read_u8().await?;
        let (socket, _) = stream.into_inner();
        Ok(socket)
    }

    /// Opens one connection for member calls. It goes through a relay, because tonic cannot select the ALPN protocol.
    async fn open_member_connection(&self) -> MemberServiceClient {
        let relay = TcpListener::bind("127.0.0.1:0").await.expect("bind relay");
        let address = relay.local_addr().expect("get relay address");
        let mut node = self.connect("ashlar-member/1").await.expect("connect to node");
        tokio::spawn(async move {
            let (mut client, _) = relay.accept().await?;
            tokio::io::copy_bidirectional(&mut client, &mut node).await
        });
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"))
            .expect("parse relay address");
        MemberServiceClient::new(endpoint.connect().await.expect("connect to relay"))
    }

    /// Returns why the node rejects a member call on a new connection, or `None` if it answers. A connection that
    /// was admitted just before the lock-out is closed without a reason, which also yields `None`.
    async fn rejection(&self) -> Option<Reason> {
        let response = self.open_member_connection().await.check_leader(CheckLeaderRequest {}).await;
        Reason::from_status(&response.err()?)
    }

    /// Runs `lock_out`, and checks that the intruder has access before and none after, even on open connections.
    fn assert_locked_out_by(&self, runtime: &Runtime, reason: Reason, lock_out: impl FnOnce()) {
        let mut calls = runtime.block_on(self.open_member_connection());
        runtime.block_on(calls.check_leader(CheckLeaderRequest {})).expect("call as a member");
        let mut link = runtime.block_on(self.open_data_link()).expect("open data link");
        lock_out();
        wait_until("the node refuses the intruder", || runtime.block_on(self.rejection()) == Some(reason));
        runtime.block_on(async {
            calls.check_leader(CheckLeaderRequest {}).await.expect_err("the open connection is useless");
            self.open_data_link().await.expect_err("a new data link is refused");
            let closed = tokio::time::timeout(TIMEOUT, link.read_to_end(&mut Vec::new())).await;
            assert!(closed.is_ok(), "the data link is still open");
        });
    }
}

/// Starts a node that authenticates its peers. Also returns its cluster address.
fn start_node(name: &str) -> (Node, SocketAddr) {
    let ports = free_ports(2).expect("reserve ports");
    let portal = ports[0];
    let peers = ports[1];
    let config = |directory: &Path| with_insecure(&configuration(directory, name, portal, peers), "false");
    (Node::start(&[portal], config).expect("start process"), peers)
}

/// Starts voters `a` to `c` and learner `d`, with a volume on `a` and `b`. Also returns the cluster address of `a`.
fn start() -> (Cluster, SocketAddr) {
    let (voters, addresses): (Vec<_>, Vec<_>) = NAMES[..3].iter().map(|name| start_node(name)).unzip();
    let mut cluster = Cluster::form(voters);
    let (learner, _) = start_node("d");
    cluster.add(learner);
    for name in ["c", "d"] {
        cluster.run(&["node", "cordon", name]);
    }
    cluster.run(&["volume", "create", "db", "--size", "64m", "--replicas", "2", "--allow-any-host"]);
    cluster.wait_until_healthy("db");
    (cluster, addresses[0])
}

fn rotate_while_the_learner_is_down(cluster: &mut Cluster, runtime: &Runtime, address: SocketAddr) {
    let learner = keyring(&cluster.nodes[3]);
    assert_eq!(learner["ca_keys"], serde_json::json!([]));
    let fetched = runtime.block_on(async {
        let mut calls = Intruder::with_node_key(address, &learner).open_member_connection().await;
        calls.fetch_ca_keys(FetchCaKeysRequest {}).await
    });
    assert_eq!(Reason::from_status(&fetched.expect_err("d is a learner")), Some(Reason::NotAllowed));
    cluster.nodes[3].crash().expect("kill node");
    let forger = Intruder::with_ca_key(address, &keyring(&cluster.nodes[0]));
    forger.assert_locked_out_by(runtime, Reason::OtherCluster, || {
        cluster.run(&["cluster", "rotate-ca"]);
    });
    cluster.nodes[3].restart().expect("start process");
    wait_until("d has a new certificate", || keyring(&cluster.nodes[3])["certificate"]["generation"] == 2);
}

fn remove_a_voter(cluster: &Cluster, runtime: &Runtime, address: SocketAddr) {
    let removed = Intruder::with_node_key(address, &keyring(&cluster.nodes[2]));
    let token = cluster.run(&["cluster", "token"]);
    removed.assert_locked_out_by(runtime, Reason::MemberRemoved, || {
        cluster.run(&["cluster", "remove", "3"]);
    });
    wait_until("the removal has rotated the CA", || {
        let status = query(cluster, ["cluster", "status"]);
        status["ca_generation"] == 3 && text(&status["ca_certificate"]).matches("BEGIN").count() == 1
    });
    let newest = |index: usize| keyring(&cluster.nodes[index])["ca_keys"][2]["generation"] == 3;
    wait_until("d, now a voter, has the key", || newest(3));
    assert!(!newest(2));
    let join = cluster.command_on(2, &["cluster", "join", token.trim(), "--leave-current"]).output();
    let refusal = String::from_utf8(join.expect("run command").stderr).expect("valid UTF-8");
    assert!(refusal.contains("predates a node's removal"), "{refusal}");
}

#[test]
#[ignore = "make test-long: waits for each phase of a rotation"]
fn ca_is_rotated_under_io_and_locks_out_the_old_ca_and_a_removed_node() {
    let (mut cluster, address) = start();
    let runtime = Runtime::new().expect("create runtime");
    let directory = tempfile::tempdir().expect("create temp directory");
    let [credential, backup, state] =
        ["credential", "backup", "state"].map(|name| directory.path().join(name).display().to_string());
    cluster.run(&["credential", "create", "laptop", &credential, "--role", "admin"]);
    let mut host =
        cluster.command(&["io", "verify", "--volume", "db", "--state", &state, "--order", "random"]);
    host.args(["--size", "16k", "--length", "4m", "--rate", "200", "--time", "2s"]);
    thread::scope(|scope| {
        // The host stops when the sender is dropped, even if the test panics.
        let (_running, stopped) = mpsc::channel::<()>();
        scope.spawn(move || {
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                succeed(&mut host);
            }
        });
        wait_for_writes(Path::new(&state));
        rotate_while_the_learner_is_down(&mut cluster, &runtime, address);
        remove_a_voter(&cluster, &runtime, address);
    });
    cluster.wait_until_healthy("db");
    // The credential, which knows only the first CA, still works.
    succeed(ashlar().args(["credential", "refresh", "--api", &credential]));
    let current = &query(&cluster, ["cluster", "status"])["ca_certificate"];
    assert_eq!(read_json(Path::new(&credential))["ca_certificate"], *current);
    succeed(ashlar().args(["cluster", "backup", &backup, "--api", &credential]));
    assert!(!fs::read_to_string(&backup).expect("read backup").contains("PRIVATE KEY"));
}

/// Returns how many current and how many removed members' keys a node has stored.
fn count_keys(node: &Node) -> (usize, usize) {
    let keyring = keyring(node);
    let keys = keyring["trust"]["keys"].as_object().expect("keys are a map");
    let removed = keys.values().filter(|owner| owner["is_removed"] == true).count();
    (keys.len() - removed, removed)
}

#[test]
fn member_that_has_missed_a_removal_learns_of_it_without_a_leader() {
    // Of five voters, four remain, so two nodes can never elect a leader. Of fewer nodes, one could be a quorum.
    let (nodes, addresses): (Vec<_>, Vec<_>) = NAMES.into_iter().map(start_node).unzip();
    let mut cluster = Cluster::form(nodes);
    wait_until("d knows the keys of all members", || count_keys(&cluster.nodes[3]) == (5, 0));
    let runtime = Runtime::new().expect("create runtime");
    let [member, removed] =
        [1, 2].map(|index| Intruder::with_node_key(addresses[3], &keyring(&cluster.nodes[index])));
    cluster.nodes[3].crash().expect("kill node");
    cluster.run(&["cluster", "remove", "c"]);
    wait_until("a has applied the removal and the new CA", || {
        count_keys(&cluster.nodes[0]) == (4, 1)
            && keyring(&cluster.nodes[0])["certificate"]["generation"] == 2
    });
    // Only `a` returns, so there is no leader from which `d` could catch up.
    for index in [0, 1, 2, 4] {
        cluster.nodes[index].crash().expect("kill node");
    }
    for index in [0, 3] {
        cluster.nodes[index].restart().expect("start process");
    }
    wait_until("d accepts b", || runtime.block_on(member.open_data_link()).is_ok());
    // If `a` was too slow for the first round of probes, the next one reaches it.
    wait_until("d refuses c because of the report of a", || {
        let call = async { removed.open_member_connection().await.check_leader(CheckLeaderRequest {}).await };
        runtime.block_on(call).is_err_and(|refusal| refusal.message().contains("another member reports"))
    });
    runtime.block_on(removed.open_data_link()).expect_err("d refuses a data link of c");
    runtime.block_on(member.open_data_link()).expect("d still accepts b");
}
