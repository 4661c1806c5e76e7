//! One peer: its streams, its pipeline, and their tasks.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use etched_proto::raftpb::{Message, MessageType};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::codec::StreamType;
use crate::link::Link;
use crate::local::LocalMember;
use crate::pipeline::PIPELINE_QUEUE_MAX;
use crate::snapshot::SnapshotSource;
use crate::stream_writer::{QueueResult, Stream, StreamWriter};
use crate::url::PeerUrl;
use crate::{pipeline, probe, snapshot, stream_reader, wire};

/// A member with which the local member exchanges messages.
pub(crate) struct Peer {
    pub(crate) link: Arc<Link>,
    msgapp: StreamWriter,
    message: StreamWriter,
    pipeline: mpsc::Sender<Message>,
    tasks: Mutex<JoinSet<()>>,
}

impl Peer {
    pub(crate) fn start(local: &Arc<LocalMember>, id: u64, urls: Vec<PeerUrl>) -> Self {
        let link = Link::new(local, id, urls);
        let (pipeline, queue) = mpsc::channel(PIPELINE_QUEUE_MAX);
        let mut tasks = JoinSet::new();
        let runtime = &local.config.runtime;
        tasks.spawn_on(pipeline::run(Arc::clone(&link), queue), runtime);
        tasks.spawn_on(stream_reader::run(Arc::clone(&link), StreamType::MsgApp), runtime);
        tasks.spawn_on(stream_reader::run(Arc::clone(&link), StreamType::Message), runtime);
        tasks.spawn_on(probe::run(Arc::clone(&link)), runtime);
        Self {
            link,
            msgapp: StreamWriter::new(StreamType::MsgApp),
            message: StreamWriter::new(StreamType::Message),
            pipeline,
            tasks: Mutex::new(tasks),
        }
    }

    /// Sends a message on the stream for its type. Falls back to the general stream, and then to the pipeline. Never
    /// blocks.
    pub(crate) fn send(&self, message: Message) {
        let kind = wire::kind(&message);
        let mut slot = Some(message);
        let mut queued = QueueResult::Down;
        if kind == MessageType::MsgApp as i32 {
            queued = self.msgapp.try_enqueue(&mut slot);
        }
        if queued == QueueResult::Down {
            queued = self.message.try_enqueue(&mut slot);
        }
        let sent = match (queued, slot) {
            (QueueResult::Queued, _) => true,
            (QueueResult::Down, Some(message)) => self.pipeline.try_send(message).is_ok(),
            _ => false,
        };
        if !sent {
            self.link.report_dropped(kind);
        }
    }

    /// Sends a snapshot, unless another snapshot is already in flight to this peer. If a newer snapshot overtook an
    /// older one, the older snapshot would roll the peer back.
    pub(crate) fn send_snapshot(&self, message: Message, source: SnapshotSource) {
        if self.link.snapshot_in_flight.swap(true, Ordering::Relaxed) {
            self.link.local.raft.report_snapshot(self.link.id, false);
            return;
        }
        self.spawn(snapshot::send(Arc::clone(&self.link), message, source));
    }

    /// Runs a task that is cancelled when the peer is removed.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn_on(task, &self.link.local.config.runtime);
    }

    /// Opens the stream that the peer has requested.
    pub(crate) fn attach(&self, kind: StreamType) -> Stream {
        match kind {
            StreamType::MsgApp => self.msgapp.attach(&self.link),
            StreamType::Message => self.message.attach(&self.link),
        }
    }

    /// Aborts the peer's tasks and closes its streams.
    pub(crate) fn stop(&self) {
        self.tasks.lock().abort_all();
        self.msgapp.close();
        self.message.close();
        self.link.status.end();
    }
}

/// A member that is not yet known as a peer. No streams are opened to it, but responses are sent to it by POST, because
/// it may need them to join the cluster.
pub(crate) struct Remote {
    link: Arc<Link>,
    pipeline: mpsc::Sender<Message>,
    /// Holds the pipeline task, which is aborted on drop.
    _task: JoinSet<()>,
}

impl Remote {
    pub(crate) fn start(local: &Arc<LocalMember>, id: u64, urls: Vec<PeerUrl>) -> Self {
        let link = Link::new(local, id, urls);
        let (pipeline, queue) = mpsc::channel(PIPELINE_QUEUE_MAX);
        let mut task = JoinSet::new();
        task.spawn_on(pipeline::run(Arc::clone(&link), queue), &local.config.runtime);
        Self { link, pipeline, _task: task }
    }

    pub(crate) fn send(&self, message: Message) {
        let kind = wire::kind(&message);
        if self.pipeline.try_send(message).is_err() {
            self.link.report_dropped(kind);
        }
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        self.link.status.end();
    }
}
