//! A minimal member that votes, acknowledges appends, and leads a two-member cluster when told to. Its log is in memory
//! only. Tests run it next to a real etcd to exercise the transport in both directions.
//!
//! ```text
//! voter LISTEN_ADDRESS ID CLUSTER_ID PEER_ID=PEER_URL...
//! ```
//! Ids are hexadecimal. It prints one line per received message: the type, the index and the number of entries. It
//! implements only as much of raft as a healthy cluster needs.
//!
//! On becoming leader, it sends a snapshot at index 1 with ten megabytes of zeros. The receiver saves the database, and
//! raft then ignores the snapshot because every member is further ahead.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_proto::MemberId;
use etched_proto::raftpb::{Entry, Message, MessageType, Snapshot, SnapshotMetadata};
use etched_transport::{
    Body, Config, Dialer, IO_TIMEOUT, IdleTimeout, MessageRefused, Raft, SnapshotBody,
    SnapshotRefused, SnapshotSource, Transport,
};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

/// The leader's heartbeat interval.
const HEARTBEAT: Duration = Duration::from_millis(100);
/// The number and size of the chunks in the snapshot that a new leader sends.
const PIECES: u64 = 160;
const PIECE_BYTES: usize = 64 << 10;

/// Forwards all messages to the member's task.
struct Inbox(mpsc::UnboundedSender<Message>);

impl Raft for Inbox {
    fn process(&self, message: Message) -> Result<(), MessageRefused> {
        self.0.send(message).map_err(|_| MessageRefused::Other("it has ended".to_owned()))
    }

    fn is_id_removed(&self, _id: u64) -> bool {
        false
    }

    fn report_unreachable(&self, id: u64) {
        println!("unreachable {id:x}");
    }

    fn report_down(&self, _: u64) {}

    fn report_connected(&self, _: u64) {}

    fn report_snapshot(&self, id: u64, sent: bool) {
        println!("snapshot {id:x} {sent}");
    }

    fn report_removed(&self, _: u64) {
        println!("removed");
    }

    fn receive_snapshot(
        &self,
        message: Message,
        mut database: SnapshotBody,
    ) -> Pin<Box<dyn Future<Output = Result<(), SnapshotRefused>> + Send + '_>> {
        Box::pin(async move {
            let failed = |error: std::io::Error| SnapshotRefused::Save(error.to_string());
            let mut bytes = 0;
            while let Some(chunk) = database.chunk().await.map_err(failed)? {
                bytes += chunk.len();
            }
            println!("database {bytes}");
            self.process(message).map_err(|error| SnapshotRefused::Process(error.to_string()))
        })
    }
}

/// The member.
#[derive(Default)]
struct Member {
    local_id: u64,
    /// The sender of the last message.
    peer: u64,
    term: u64,
    leads: bool,
    commit: u64,
    /// All entries, starting at index 1.
    log: Vec<Entry>,
    /// Index of the next entry to send to the peer, while this member is the leader.
    next: u64,
}

impl Member {
    /// Handles a message, and returns the responses.
    fn step(&mut self, message: Message) -> Vec<Message> {
        let kind = MessageType::try_from(message.r#type.unwrap_or_default());
        let term = message.term.unwrap_or_default();
        self.peer = message.from.unwrap_or_default();
        if term > self.term && kind != Ok(MessageType::MsgPreVote) {
            self.term = term;
            self.leads = false;
        }
        match kind {
            Ok(MessageType::MsgPreVote) => vec![self.granted(MessageType::MsgPreVoteResp, term)],
            Ok(MessageType::MsgVote) => vec![self.granted(MessageType::MsgVoteResp, term)],
            Ok(MessageType::MsgHeartbeat) => {
                let response = self.message(MessageType::MsgHeartbeatResp);
                vec![Message { context: message.context, ..response }]
            }
            Ok(MessageType::MsgApp) => vec![self.append(message)],
            Ok(MessageType::MsgSnap) => vec![self.restore(&message)],
            Ok(MessageType::MsgTimeoutNow) => vec![self.campaign()],
            Ok(MessageType::MsgVoteResp) if !message.reject.unwrap_or_default() => {
                (self.leads, self.next) = (true, self.last() + 1);
                self.propose(vec![Entry::default()])
            }
            Ok(MessageType::MsgAppResp) if self.leads => self.acknowledged(&message),
            Ok(MessageType::MsgProp) if self.leads => self.propose(message.entries),
            Ok(MessageType::MsgReadIndex) if self.leads => {
                let response = self.message(MessageType::MsgReadIndexResp);
                let index = Some(self.commit);
                vec![Message { index, entries: message.entries, ..response }]
            }
            _ => Vec::new(),
        }
    }

    fn message(&self, kind: MessageType) -> Message {
        Message {
            r#type: Some(kind as i32),
            from: Some(self.local_id),
            to: Some(self.peer),
            term: Some(self.term),
            ..Message::default()
        }
    }

    fn granted(&self, kind: MessageType, term: u64) -> Message {
        Message { term: Some(term), ..self.message(kind) }
    }

    fn last(&self) -> u64 {
        self.log.len() as u64
    }

    fn term_at(&self, index: u64) -> u64 {
        let position = usize::try_from(index).unwrap_or(usize::MAX);
        let entry = position.checked_sub(1).and_then(|position| self.log.get(position));
        entry.and_then(|entry| entry.term).unwrap_or_default()
    }

    /// Handles an append, which is accepted if the local log matches at its previous index.
    fn append(&mut self, message: Message) -> Message {
        let index = message.index.unwrap_or_default();
        let mut response = self.message(MessageType::MsgAppResp);
        if index > self.last() || self.term_at(index) != message.log_term.unwrap_or_default() {
            let hint = index.min(self.last());
            response.index = Some(index);
            response.reject = Some(true);
            response.reject_hint = Some(hint);
            response.log_term = Some(self.term_at(hint));
            return response;
        }
        if !message.entries.is_empty() {
            self.log.truncate(usize::try_from(index).expect("the index is within the log"));
            self.log.extend(message.entries);
        }
        self.commit = message.commit.unwrap_or_default().min(self.last());
        response.index = Some(self.last());
        response
    }

    /// Replaces the log with empty entries up to the snapshot's index.
    fn restore(&mut self, message: &Message) -> Message {
        let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
        let (index, term) =
            metadata.map(|metadata| (metadata.index, metadata.term)).unwrap_or_default();
        let entry = |index| Entry { index: Some(index), term, ..Entry::default() };
        self.log = (1..=index.unwrap_or_default()).map(entry).collect();
        Message { index: Some(self.last()), ..self.message(MessageType::MsgAppResp) }
    }

    fn campaign(&mut self) -> Message {
        self.term += 1;
        Message {
            index: Some(self.last()),
            log_term: Some(self.term_at(self.last())),
            context: Some(Bytes::from_static(b"CampaignTransfer")),
            ..self.message(MessageType::MsgVote)
        }
    }

    fn propose(&mut self, entries: Vec<Entry>) -> Vec<Message> {
        for entry in entries {
            let term = Some(self.term);
            let index = Some(self.last() + 1);
            self.log.push(Entry { term, index, ..entry });
        }
        vec![self.next_append()]
    }

    fn acknowledged(&mut self, message: &Message) -> Vec<Message> {
        let index = message.index.unwrap_or_default();
        if message.reject.unwrap_or_default() {
            self.next = message.reject_hint.unwrap_or_default() + 1;
            return vec![self.next_append()];
        }
        if index <= self.commit || self.term_at(index) != self.term {
            return Vec::new();
        }
        self.commit = index;
        vec![self.next_append()]
    }

    /// Builds an append with the unsent entries and the commit index.
    fn next_append(&mut self) -> Message {
        let index = self.next - 1;
        let position = usize::try_from(index).expect("the index is within the log");
        self.next = self.last() + 1;
        Message {
            index: Some(index),
            log_term: Some(self.term_at(index)),
            entries: self.log[position..].to_vec(),
            commit: Some(self.commit),
            ..self.message(MessageType::MsgApp)
        }
    }

    fn heartbeat(&self) -> Option<Message> {
        let beat = self.message(MessageType::MsgHeartbeat);
        let commit = Some(self.commit.min(self.next.saturating_sub(1)));
        self.leads.then_some(Message { commit, ..beat })
    }
}

/// Runs the member: handles incoming messages, and sends responses and heartbeats.
async fn run_member(
    mut member: Member,
    mut inbox: mpsc::UnboundedReceiver<Message>,
    transport: Arc<Transport>,
) {
    let mut heartbeats = tokio::time::interval(HEARTBEAT);
    loop {
        tokio::select! {
            _ = heartbeats.tick() => transport.send(member.heartbeat()),
            message = inbox.recv() => {
                let Some(message) = message else { return };
                let kind = MessageType::try_from(message.r#type.unwrap_or_default());
                let kind = kind.map_or("unknown", |kind| kind.as_str_name());
                println!("{kind} {} {}", message.index.unwrap_or_default(), message.entries.len());
                let was_leader = member.leads;
                transport.send(member.step(message));
                if member.leads && !was_leader {
                    send_snapshot(&member, &transport);
                }
            }
        }
    }
}

/// Sends a snapshot that the receiver saves and raft ignores.
fn send_snapshot(member: &Member, transport: &Transport) {
    let metadata = SnapshotMetadata { index: Some(1), term: Some(1), conf_state: None };
    let snapshot = Snapshot { data: None, metadata: Some(metadata) };
    let message = Message { snapshot: Some(snapshot), ..member.message(MessageType::MsgSnap) };
    let (to, chunks) = mpsc::channel(2);
    tokio::spawn(async move {
        for _ in 0..PIECES {
            if to.send(Ok(Bytes::from(vec![0; PIECE_BYTES]))).await.is_err() {
                return;
            }
        }
    });
    transport
        .send_snapshot(message, SnapshotSource { size: Some(PIECES * PIECE_BYTES as u64), chunks });
}

async fn respond(transport: &Transport, request: Request<Incoming>) -> Response<Body> {
    let version = br#"{"etcdserver":"3.7.1","etcdcluster":"3.7.0","storage":"3.7.0"}"#;
    if request.uri().path() == "/version" {
        return Response::new(Body::Full(Some(Bytes::from_static(version))));
    }
    transport.serve("peer", request).await
}

async fn serve(stream: TcpStream, transport: Arc<Transport>) {
    let service =
        service_fn(|request| async { Ok::<_, Infallible>(respond(&transport, request).await) });
    let io = TokioIo::new(IdleTimeout::for_writes(stream, IO_TIMEOUT));
    if let Err(error) =
        hyper::server::conn::http1::Builder::new().serve_connection(io, service).await
    {
        println!("connection: {error}");
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [listen, id, cluster_id, peers @ ..] = &arguments[..] else {
        return Err("usage: voter LISTEN_ADDRESS ID CLUSTER_ID PEER_ID=PEER_URL...".into());
    };
    let id_of = |text: &str| u64::from_str_radix(text, 16);
    let local_id = id_of(id)?;
    let listener = TcpListener::bind(listen).await?;
    let config = Config {
        id: MemberId::new(local_id).ok_or("ID must not be 0")?,
        cluster_id: id_of(cluster_id)?,
        urls: vec![format!("http://{listen}")],
        version: "3.7.1",
        dialer: Dialer::new(Duration::from_secs(2), None),
        read_timeout: IO_TIMEOUT,
        write_timeout: IO_TIMEOUT,
        runtime: tokio::runtime::Handle::current(),
    };
    let (to, inbox) = mpsc::unbounded_channel();
    let transport = Arc::new(Transport::new(config, Arc::new(Inbox(to)))?);
    for peer in peers {
        let (id, url) = peer.split_once('=').ok_or("a peer is ID=URL")?;
        transport.add_peer(id_of(id)?, &[url]);
    }
    let member = Member { local_id, ..Member::default() };
    tokio::spawn(run_member(member, inbox, Arc::clone(&transport)));
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        tokio::spawn(serve(stream, Arc::clone(&transport)));
    }
}
