//! In-memory connections that behave like TCP. They deliver bytes in order after a delay, and can be stalled or reset.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep};

const CLIENT: usize = 0;
const SERVER: usize = 1;

/// The properties of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Route {
    pub(crate) latency: Duration,
    /// The server's writes block while the client has this many unread bytes.
    pub(crate) buffer_bytes: usize,
}

/// One direction of a connection.
#[derive(Default)]
struct Lane {
    /// Each write, and when it arrives.
    segments: VecDeque<(Instant, Bytes)>,
    bytes: usize,
    /// When the end of the stream arrives.
    ends_at: Option<Instant>,
    /// Nothing arrives before this time.
    stalled_until: Option<Instant>,
    is_reader_gone: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

struct State {
    route: Route,
    /// The two directions, indexed by the receiving end (`CLIENT` or `SERVER`).
    lanes: [Lane; 2],
    is_reset: bool,
}

/// A handle to a connection, through which a test can stall or reset it.
#[derive(Clone)]
pub(crate) struct Link(Rc<RefCell<State>>);

impl Link {
    /// Delivers nothing for `time`.
    pub(crate) fn stall(&self, time: Duration) {
        self.stall_lane(SERVER, time);
        self.stall_responses(time);
    }

    /// Delivers nothing to the client for `time`.
    pub(crate) fn stall_responses(&self, time: Duration) {
        self.stall_lane(CLIENT, time);
    }

    fn stall_lane(&self, reader: usize, time: Duration) {
        let lane = &mut self.0.borrow_mut().lanes[reader];
        lane.stalled_until = lane.stalled_until.max(Some(Instant::now() + time));
    }

    /// Resets the connection: all bytes in flight are lost, and reads and writes fail at both ends.
    pub(crate) fn reset(&self) {
        let mut state = self.0.borrow_mut();
        state.is_reset = true;
        for lane in &mut state.lanes {
            wake(&mut lane.reader);
            wake(&mut lane.writer);
        }
    }

    fn is_open(&self) -> bool {
        self.0.borrow().lanes.iter().any(|lane| !lane.is_reader_gone)
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

/// One end of a connection.
pub(crate) struct Socket {
    pub(crate) link: Link,
    side: usize,
    timer: Pin<Box<Sleep>>,
}

impl Socket {
    fn close_for_writes(&self) {
        let mut state = self.link.0.borrow_mut();
        let arrives_at = Instant::now() + state.route.latency;
        let lane = &mut state.lanes[1 - self.side];
        lane.ends_at.get_or_insert(arrives_at);
        wake(&mut lane.reader);
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.close_for_writes();
        let lane = &mut self.link.0.borrow_mut().lanes[self.side];
        lane.is_reader_gone = true;
        wake(&mut lane.writer);
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let state = &mut *this.link.0.borrow_mut();
        if state.is_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let lane = &mut state.lanes[this.side];
        lane.reader = Some(cx.waker().clone());
        let next = lane.segments.front().map(|(arrives_at, _)| *arrives_at).or(lane.ends_at);
        let Some(arrives_at) = next.and(next.max(lane.stalled_until)) else {
            return Poll::Pending;
        };
        if arrives_at > Instant::now() {
            this.timer.as_mut().reset(arrives_at);
            ready!(this.timer.as_mut().poll(cx));
        }
        if let Some((_, segment)) = lane.segments.front_mut() {
            let part = segment.split_to(segment.len().min(out.remaining()));
            out.put_slice(&part);
            lane.bytes -= part.len();
            lane.segments.pop_front_if(|(_, segment)| segment.is_empty());
            wake(&mut lane.writer);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let state = &mut *self.link.0.borrow_mut();
        if state.is_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let lane = &mut state.lanes[1 - self.side];
        if lane.is_reader_gone || bytes.is_empty() {
            return Poll::Ready(Ok(bytes.len()));
        }
        if self.side == SERVER && lane.bytes >= state.route.buffer_bytes {
            lane.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let arrives_at = Instant::now() + state.route.latency;
        lane.segments.push_back((arrives_at, Bytes::copy_from_slice(bytes)));
        lane.bytes += bytes.len();
        wake(&mut lane.reader);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.close_for_writes();
        Poll::Ready(Ok(()))
    }
}

/// A listening socket. It starts closed.
#[derive(Default)]
pub(crate) struct Port {
    backlog: RefCell<Option<VecDeque<Socket>>>,
    arrived: Notify,
    links: RefCell<Vec<Link>>,
}

impl Port {
    pub(crate) fn open(&self) {
        self.backlog.borrow_mut().get_or_insert_default();
    }

    pub(crate) fn close(&self) {
        self.backlog.take();
    }

    /// Returns None if the port is closed.
    pub(crate) fn connect(&self, route: Route) -> Option<Socket> {
        let lanes = Default::default();
        let state = State { route, lanes, is_reset: false };
        let link = Link(Rc::new(RefCell::new(state)));
        let end =
            |side| Socket { link: link.clone(), side, timer: Box::pin(sleep(Duration::ZERO)) };
        self.backlog.borrow_mut().as_mut()?.push_back(end(SERVER));
        self.arrived.notify_waiters();
        let client = end(CLIENT);
        let mut links = self.links.borrow_mut();
        links.retain(Link::is_open);
        links.push(link);
        Some(client)
    }

    pub(crate) async fn accept(&self) -> Socket {
        loop {
            if let Some(socket) = self.backlog.borrow_mut().as_mut().and_then(VecDeque::pop_front) {
                return socket;
            }
            self.arrived.notified().await;
        }
    }

    /// Discards the connections in the backlog that their clients have already closed, as the server does when it
    /// starts accepting connections.
    pub(crate) fn discard_closed(&self) {
        if let Some(backlog) = &mut *self.backlog.borrow_mut() {
            backlog.retain(|socket| socket.link.0.borrow().lanes[SERVER].ends_at.is_none());
        }
    }

    /// The recent connections to this port, including all open ones.
    pub(crate) fn links(&self) -> Vec<Link> {
        self.links.borrow().clone()
    }
}
