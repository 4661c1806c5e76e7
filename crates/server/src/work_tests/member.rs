//! A complete member on one thread. The work of the raft thread, the work of the network thread and the client run
//! alternately on that thread.

use std::future::poll_fn;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use etched_api::connection::Service;
use etched_api::state::Frontend;
use etched_apply::raft_request::{self, RequestKind};
use etched_authentication::TokenProvider;
use etched_member::peers::links::client::PeerClient;
use etched_member::raft::RaftThread;
use etched_member::raft::interface::event::Event;
use etched_member::start::bootstrap::initial_cluster::InitialCluster;
use etched_member::start::bootstrap::open_storage::OpenedStorage;
use etched_member::start::bootstrap::{Environment, MemberParts, boot};
use etched_member::state::member::MemberState;
use etched_member::store::flush::Flusher;
use etched_proto::etcdserverpb as pb;
use etched_settings::Config;
use etched_sim::{SimDisk, SimMedium};
use etched_storage::Storage;
use etched_wal::disk::Disk as _;
use prost::Message;
use tokio::sync::watch;
use tokio::task::{LocalSet, yield_now};

use super::account::{Account, charge};
use super::client::Client;
use super::disk::CountedDisk;
use crate::listen::{self, AcceptedStream, ListenEndpoint};

/// Entries that [`Member::load`] replicates as one batch.
const LOAD_BATCH: usize = 1000;
/// The number of yields to the runtime that lets the network tasks finish all their work.
const YIELDS_TO_SETTLE: usize = 50;

pub(crate) struct Member {
    pub(crate) state: Arc<MemberState>,
    frontend: Arc<Frontend>,
    raft_thread: RaftThread<CountedDisk>,
    flusher: Flusher,
    /// Set to true to make the connections drain.
    pub(crate) stop: watch::Sender<bool>,
}

fn config() -> Config {
    Config {
        data_dir: "/data".into(),
        // The whole test fits into one WAL segment, and nothing is flushed automatically.
        log_segment_bytes: 32 << 20,
        commit_bytes: usize::MAX,
        election_timeout: Duration::from_secs(3600),
        // Disable the slow request warning, because logging it allocates.
        warning_apply: Duration::from_secs(3600),
        warning_request: Duration::from_secs(3600),
        ..Config::default()
    }
}

impl Member {
    pub(super) fn start() -> Self {
        let disk = SimDisk::new();
        disk.create_dir(Path::new("/data/member/snap")).expect("the simulated disk works");
        let options = etched_storage::Options { cache_bytes: 128 << 20, ..Default::default() };
        let medium = Arc::new(SimMedium::new(&disk));
        let (storage, found) = Storage::open_on(medium, options).expect("a new database opens");
        let found = OpenedStorage { storage, boot: found, indexing: None };
        let tokens =
            TokenProvider::new(&config().auth).expect("the default token provider needs no keys");
        let initial_cluster = InitialCluster::for_restart(&config());
        let environment = Environment::new(PeerClient::default(), 1);
        let booted =
            boot(config(), initial_cluster.as_ref(), environment, CountedDisk(disk), found, tokens);
        let booted = booted.expect("a new member starts");
        let MemberParts { state: member, mut raft_thread, flusher, .. } = booted;
        raft_thread.start().expect("a new member starts");
        let frontend = Frontend::new(Arc::clone(&member), Vec::new);
        frontend.open();
        Self {
            state: member,
            frontend,
            raft_thread,
            flusher: flusher.expect("it is taken only once"),
            stop: watch::Sender::new(false),
        }
    }

    /// Waits until `proposals` proposals are queued, and has the raft thread process them as one batch.
    pub(crate) async fn replicate(&mut self, proposals: usize) {
        let mut events = self.proposed(proposals).await;
        self.round(&mut events);
    }

    /// Waits until `proposals` proposals are queued for the raft thread, and removes them from the queue.
    pub(crate) async fn proposed(&mut self, proposals: usize) -> Vec<Event> {
        let mut events = Vec::new();
        let mut batch = Vec::new();
        while events.len() < proposals {
            self.state.internals().inbox.take(&mut batch);
            events.append(&mut batch);
            yield_now().await;
        }
        assert_eq!(events.len(), proposals);
        events
    }

    /// Replicates requests without waiting for their responses.
    pub(crate) fn load(
        &mut self,
        kind: RequestKind,
        requests: impl IntoIterator<Item = impl Message>,
    ) {
        let mut requests = requests.into_iter().peekable();
        while requests.peek().is_some() {
            let batch = requests.by_ref().take(LOAD_BATCH).map(|request| {
                let id = self.state.raft.next_id();
                let data = raft_request::encode_message(id, kind, &request);
                Event::Propose { id, data, waiter: None }
            });
            let mut batch = batch.collect();
            self.round(&mut batch);
        }
    }

    /// Adds the user root with the role root, so that authentication can be enabled.
    pub(crate) fn add_root(&mut self) {
        let name = || etched_permissions::ROOT.to_owned();
        let hashed_password = "aGFzaA==".to_owned();
        let user = pb::AuthUserAddRequest { name: name(), hashed_password, ..Default::default() };
        self.load(RequestKind::AuthUserAdd, [user]);
        let grant = pb::AuthUserGrantRoleRequest { user: name(), role: name() };
        self.load(RequestKind::AuthUserGrantRole, [grant]);
    }

    /// Opens a further connection.
    pub(crate) async fn connect(&self) -> Client {
        let (server_socket, client_socket) =
            tokio::net::UnixStream::pair().expect("a socket pair is created");
        let frontend = Arc::clone(&self.frontend);
        let stopped = self.stop.subscribe();
        let server_socket =
            AcceptedStream::Unix(server_socket.into_std().expect("the socket is usable"));
        tokio::task::spawn_local(listen::serve(frontend, endpoint(), server_socket, stopped));
        let (requests, connection) =
            h2::client::handshake(client_socket).await.expect("the HTTP/2 handshake succeeds");
        tokio::task::spawn_local(connection);
        Client(requests)
    }

    /// Flushes all changes to the database file.
    pub(super) fn flush(&mut self) {
        self.flusher.commit_waiting().expect("the simulated disk works");
        let mut events = Vec::new();
        self.state.internals().inbox.take(&mut events);
        self.round(&mut events);
    }

    /// Lets the raft thread handle all waiting events.
    pub(crate) fn turn(&mut self) {
        let mut events = Vec::new();
        self.state.internals().inbox.take(&mut events);
        if !events.is_empty() {
            self.round(&mut events);
        }
    }

    pub(crate) fn round(&mut self, events: &mut Vec<Event>) {
        charge(Account::Raft, || self.raft_thread.handle_events(events))
            .expect("the simulated disk works");
    }
}

fn endpoint() -> Arc<ListenEndpoint> {
    Arc::new(ListenEndpoint { service: Service::Grpc, plain: true, tls: None })
}

/// Lets the network thread finish its work.
pub(crate) async fn settle() {
    for _ in 0..YIELDS_TO_SETTLE {
        yield_now().await;
    }
}

/// Runs `work` with a fresh member and a client that is connected to it.
pub(crate) fn with_member<T>(work: impl AsyncFnOnce(&mut Member, &mut Client) -> T) -> T {
    let mut member = Member::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("the runtime starts");
    let local = LocalSet::new();
    etched_member::network_thread::enter::enter(&local, &member.state, 0);
    let (server_socket, client_socket) = UnixStream::pair().expect("a socket pair is created");
    for socket in [&server_socket, &client_socket] {
        socket.set_nonblocking(true).expect("the socket is usable");
    }
    let stopped = member.stop.subscribe();
    let frontend = Arc::clone(&member.frontend);
    local.spawn_local(listen::serve(
        frontend,
        endpoint(),
        AcceptedStream::Unix(server_socket),
        stopped,
    ));
    let client = async {
        let socket = tokio::net::UnixStream::from_std(client_socket).expect("the socket is usable");
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(16 << 20).initial_connection_window_size(16 << 20);
        let (requests, connection) =
            builder.handshake(socket).await.expect("the HTTP/2 handshake succeeds");
        let mut client = Client(requests);
        tokio::select! {
            biased;
            ended = connection => panic!("the connection ended: {ended:?}"),
            result = work(&mut member, &mut client) => result,
        }
    };
    let mut client = pin!(client);
    let client = poll_fn(|cx| charge(Account::Uncharged, || client.as_mut().poll(cx)));
    charge(Account::Network, || local.block_on(&runtime, client))
}
