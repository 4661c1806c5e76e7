//! A member and its client, for synchronous tests. Calls run one at a time.

use std::cell::{Cell, RefCell};
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::{Arc, Once};

use bytes::Bytes;
use etched_api::connection::Service;
use etched_api::state::Frontend;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::{LocalSet, yield_now};

use super::client::Client;
use super::member::Member;
use crate::listen::{self, AcceptedStream, ListenEndpoint};

/// Maximum number of times that the member is stepped for one call. A call that is still pending after that, such as a
/// watch, is cancelled.
const TURNS: usize = 60;

thread_local! {
    /// Whether anything has panicked on this thread. tokio catches a task's panic here, but a release build would
    /// abort.
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

fn install_panic_hook() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            HAS_PANICKED.set(true);
            default_hook(info);
        }));
    });
    HAS_PANICKED.set(false);
}

pub(crate) struct Live {
    runtime: Runtime,
    local: LocalSet,
    member: Rc<RefCell<Member>>,
    client: Client,
    _stop: watch::Sender<bool>,
}

impl Live {
    pub(crate) fn start() -> Self {
        install_panic_hook();
        let member = Member::start();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("the runtime starts");
        let local = LocalSet::new();
        etched_member::network_thread::enter::enter(&local, &member.state, 0);
        let (server_socket, client_socket) = UnixStream::pair().expect("a socket pair is created");
        for socket in [&server_socket, &client_socket] {
            socket.set_nonblocking(true).expect("the socket is usable");
        }
        let (stop, stopped) = watch::channel(false);
        let frontend = Frontend::new(Arc::clone(&member.state), Vec::new);
        frontend.open();
        let endpoint = Arc::new(ListenEndpoint { service: Service::Grpc, plain: true, tls: None });
        local.spawn_local(listen::serve(
            frontend,
            endpoint,
            AcceptedStream::Unix(server_socket),
            stopped,
        ));
        let client = local.block_on(&runtime, async {
            let socket =
                tokio::net::UnixStream::from_std(client_socket).expect("the socket is usable");
            let handshake = h2::client::handshake(socket).await;
            let (requests, connection) = handshake.expect("the HTTP/2 handshake succeeds");
            tokio::task::spawn_local(async { drop(connection.await) });
            Client(requests)
        });
        let member = Rc::new(RefCell::new(member));
        Self { runtime, local, member, client, _stop: stop }
    }

    /// Sends `body`, including its framing, to the method at `path`. Returns the call's status code, or `None` if the
    /// call did not finish.
    ///
    /// # Panics
    /// If the server has closed the connection, or if one of its tasks has panicked.
    pub(crate) fn call(&mut self, path: &str, body: Bytes) -> Option<i32> {
        let client = &mut self.client;
        let member = &self.member;
        let status = self.local.block_on(&self.runtime, async {
            let call = client.send(path, body).await;
            let response = tokio::task::spawn_local(call.status());
            for _ in 0..TURNS {
                yield_now().await;
                member.borrow_mut().turn();
                if response.is_finished() {
                    return response.await.expect("a client's task does not panic");
                }
            }
            response.abort();
            None
        });
        assert!(!HAS_PANICKED.get(), "a task has panicked");
        status
    }
}

#[test]
#[should_panic(expected = "a task has panicked")]
fn task_panic_fails_the_call() {
    let mut live = Live::start();
    live.local.spawn_local(async { panic!("as a handler of requests could") });
    live.call("/etcdserverpb.Maintenance/Status", Bytes::from_static(&[0; 5]));
}
