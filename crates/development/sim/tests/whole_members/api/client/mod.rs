//! A simulated client. It chooses endpoints, logs in, retries calls by the rules of the Go client, and gives up at
//! deadlines or at random.
//!
//! The checks that apply to every call are here: a healthy cluster answers promptly, a fact justifies each error, a member
//! keeps the tokens that it has accepted, and an invalidated token has no effect. They need the model.

mod errors;
mod grpc;
mod json;
mod promises;
pub(super) mod rpc;
mod situations;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use http::{HeaderMap, HeaderValue};
use prost::Message;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status};

use super::history::GUEST;
use super::plan::{Auth, below, millis};
use super::proxy::PROXY;
use super::world::{Task, World};
use crate::exemptions::Exemption;
use crate::pipe::Route;
use errors::Attempt;
pub(super) use errors::is_outage;
use grpc::{Balancer, Channel};
pub(super) use grpc::{REFUSED, Stream};
use promises::DEPARTED;
use rpc::Rpc;

/// The users, other than the guest. Each has the role of the same name.
pub(super) const ROOT: &str = "root";
pub(super) const APP: &str = "app";
pub(super) const PASSWORD: &str = "password";

/// A healthy cluster answers within this time.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(5);
/// The counter that rises when a change to users or roles begins, and again when it ends.
const USER_CHANGES: &str = "starts and ends of user changes";
const ATTEMPTS_MAX: usize = 100;
const BACKOFF: Duration = Duration::from_millis(25);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    Go,
    /// A gRPC client that retries a call only after a new login, or if its stream was refused.
    Plain,
    /// Opens a connection to the JSON gateway for each call.
    Json,
}

/// Identifies one server process on one machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ServerInstance {
    pub(super) machine: usize,
    pub(super) process: u64,
}

impl ServerInstance {
    pub(super) fn of(world: &World, machine: usize) -> Self {
        Self {
            machine,
            process: world.machines.get(machine).map_or(0, |machine| machine.exits.get()),
        }
    }
}

/// What the attempts of one call have done so far.
#[derive(Default)]
struct CallTrace {
    /// Where each attempt went, including those to log in.
    instances: Vec<ServerInstance>,
    /// If the client leaves before this time, the member must drop the last attempt.
    held_until: Option<Instant>,
    /// Whether the attempts require a leader, even if the client's other calls do not.
    requires_leader: bool,
}

struct Token {
    text: String,
    /// How many times the guest's password had been changed when this token was issued.
    password_changes: u64,
    issued_at: Instant,
    /// The entry of the login comes after this index.
    login_index: u64,
    /// The entry of the login has at most this index.
    issue_index: u64,
    /// The value of [`World::restarts`] when the login began.
    restarts: Vec<u64>,
    accepted_by: RefCell<BTreeSet<ServerInstance>>,
}

/// The result of a call, with details of its attempts.
pub(super) struct Reply<M> {
    pub(super) result: Result<M, Status>,
    /// Where each attempt went.
    pub(super) instances: Vec<ServerInstance>,
}

pub(super) struct Client {
    pub(super) world: Rc<World>,
    pub(super) style: Style,
    pub(super) user: &'static str,
    pub(super) endpoints: Vec<usize>,
    number: u64,
    route: Route,
    balancer: Balancer,
    token: RefCell<Option<Rc<Token>>>,
    deadline: Option<Duration>,
    /// The percentage of calls that the client cancels after a few milliseconds.
    early_cancel_percent: u64,
    requires_leader: bool,
    half_closes: bool,
    rng: RefCell<Rng>,
    _connecting: Vec<Task>,
}

impl Client {
    /// Creates a client with a random style and random settings.
    pub(super) fn any(world: &Rc<World>, user: &'static str, rng: &mut Rng) -> Rc<Self> {
        let style = rng.pick(&[Style::Go, Style::Go, Style::Plain, Style::Json]);
        Self::with_style(world, user, style, rng)
    }

    /// Like `any`, but always uses gRPC, so the client can open streams.
    pub(super) fn grpc(world: &Rc<World>, user: &'static str, rng: &mut Rng) -> Rc<Self> {
        let style = rng.pick(&[Style::Go, Style::Go, Style::Plain]);
        Self::with_style(world, user, style, rng)
    }

    /// Creates a Go client with one endpoint, which never cancels calls at random.
    pub(super) fn at(world: &Rc<World>, user: &'static str, machine: usize, rng: &mut Rng) -> Self {
        Self::new(world, user, Style::Go, vec![machine], rng)
    }

    fn with_style(world: &Rc<World>, user: &'static str, style: Style, rng: &mut Rng) -> Rc<Self> {
        let size = world.machines.len();
        if let Some((client_settings, first)) =
            world.settings.client_settings.zip(world.settings.victim)
        {
            let endpoints =
                (first..first + client_settings.endpoints).map(|number| number % size).collect();
            let client = Self::new(world, user, client_settings.style, endpoints, rng);
            return Rc::new(Self { deadline: None, ..client });
        }
        let random_machine = rng.below(size);
        let first = world.settings.victim.filter(|_| rng.chance(40)).unwrap_or(random_machine);
        let count = rng.pick(&[1, 2, size, size]).min(size);
        let share = world.settings.proxy.map_or(0, |proxy| proxy.share);
        let endpoints = match style != Style::Json && rng.chance(share) {
            true => vec![PROXY],
            false => (first..first + count).map(|number| number % size).collect(),
        };
        Rc::new(Self {
            deadline: rng.pick(&[None, Some(Duration::from_millis(700)), Some(RESPONSE_TIME_MAX)]),
            early_cancel_percent: rng.pick(&[0, 0, 5, 25]),
            requires_leader: rng.chance(30),
            half_closes: style == Style::Json && rng.chance(30),
            ..Self::new(world, user, style, endpoints, rng)
        })
    }

    fn new(
        world: &Rc<World>,
        user: &'static str,
        style: Style,
        endpoints: Vec<usize>,
        rng: &mut Rng,
    ) -> Self {
        let latency = millis(rng, &[0, 1, 1, 8]);
        let route = Route { latency, buffer_bytes: rng.pick(&[8 << 10, 1 << 20]) };
        let window = rng.pick(&[8 << 10, 65_535, 1 << 20]);
        let changed = Rc::new(Notify::new());
        let mut balancer = Balancer { channels: Vec::new(), changed, next: Cell::new(0) };
        let mut connecting = Vec::new();
        for machine in endpoints.iter().copied().filter(|_| style != Style::Json) {
            let channel = Rc::new(Channel::default());
            balancer.channels.push(Rc::clone(&channel));
            let world = Rc::clone(world);
            let changed = Rc::clone(&balancer.changed);
            connecting.push(Task::spawn(async move {
                channel.maintain(&world, machine, route, window, &changed).await;
            }));
        }
        let number = world.count("clients", 1);
        world.log(format_args!("c{number} is {user}, {style:?}, at {endpoints:?}"));
        Self {
            world: Rc::clone(world),
            style,
            user,
            endpoints,
            number,
            route,
            balancer,
            token: RefCell::default(),
            deadline: Some(2 * RESPONSE_TIME_MAX),
            early_cancel_percent: 0,
            requires_leader: false,
            half_closes: false,
            rng: RefCell::new(Rng::new(rng.next_u64())),
            _connecting: connecting,
        }
    }

    pub(super) fn log(&self, message: std::fmt::Arguments<'_>) {
        self.world.log(format_args!("c{} {message}", self.number));
    }

    /// Stops reading and writing without closing the connections, as if the client's machine had lost its power.
    pub(super) fn vanish(&self) {
        self.log(format_args!("vanishes"));
        for channel in &self.balancer.channels {
            if let Some(ready) = &*channel.ready.borrow() {
                ready.link.stall(Duration::from_secs(15));
            }
        }
    }

    /// A message reaches a member within this time, unless a fault delays it.
    pub(super) fn transit(&self) -> Duration {
        let proxy = self.world.settings.proxy.filter(|_| self.is_proxied());
        self.route.latency
            + proxy.map_or(Duration::ZERO, |proxy| proxy.latency)
            + Duration::from_millis(2)
    }

    pub(super) fn is_proxied(&self) -> bool {
        self.endpoints == [PROXY]
    }

    /// Calls with the client's usual deadline.
    pub(super) async fn call<M: Message + Default>(
        &self,
        rpc: &Rpc,
        request: &impl Message,
    ) -> Result<M, Status> {
        let limit = {
            let rng = &mut *self.rng.borrow_mut();
            let short = below(rng, Duration::from_millis(30));
            if rng.chance(self.early_cancel_percent) { Some(short) } else { self.deadline }
        };
        self.call_within(rpc, request, limit).await.result
    }

    /// Makes a call, and gives up after `limit`. The server learns of the limit either from a deadline or only from the
    /// cancellation.
    pub(super) async fn call_within<M: Message + Default>(
        &self,
        rpc: &Rpc,
        request: &impl Message,
        limit: Option<Duration>,
    ) -> Reply<M> {
        self.call_until(rpc, request, limit, pending()).await
    }

    /// Like [`Self::call_within`], but also gives up when `cancel` completes.
    pub(super) async fn call_until<M: Message + Default>(
        &self,
        rpc: &Rpc,
        request: &impl Message,
        limit: Option<Duration>,
        cancel: impl Future<Output = ()>,
    ) -> Reply<M> {
        let began = Instant::now();
        let deadline = limit.map(|limit| began + limit);
        let sent_deadline = deadline.filter(|_| self.rng.borrow_mut().chance(60));
        let changes_before = self.world.count(USER_CHANGES, 0);
        let changes_users = usize::from(rpc.changes_users());
        self.world.count(USER_CHANGES, changes_users);
        let mut trace = CallTrace::default();
        let attempts = self.repeat(rpc, request, sent_deadline, &mut trace);
        let result = tokio::select! {
            biased;
            result = attempts => Some(result),
            () = sleep_until(deadline.unwrap_or(began)), if deadline.is_some() => None,
            () = cancel => None,
        };
        let CallTrace { instances, held_until, .. } = trace;
        let is_dropped = self.has_left_in_time(began, held_until);
        let reason = if is_dropped { DEPARTED } else { "the client gave up" };
        let result = result.unwrap_or_else(|| Err(Status::deadline_exceeded(reason)));
        let machines: Vec<usize> = instances.iter().map(|instance| instance.machine).collect();
        let outcome = result.as_ref().err().map_or("ok", Status::message);
        self.log(format_args!(
            "{} at {machines:?} after {:?}: {outcome}",
            rpc.name,
            began.elapsed()
        ));
        self.world.count("failed calls", usize::from(result.is_err()));
        let changes = self.world.count(USER_CHANGES, changes_users) - changes_before;
        let has_deadline = rpc.is_prompt && self.world.has_model();
        if has_deadline && self.must_be_served(rpc, began, &instances, result.as_ref().err()) {
            self.check_prompt(rpc, began, changes, limit, result.as_ref().err());
        }
        Reply { result, instances }
    }

    async fn repeat<M: Message + Default>(
        &self,
        rpc: &Rpc,
        request: &impl Message,
        deadline: Option<Instant>,
        trace: &mut CallTrace,
    ) -> Result<M, Status> {
        let mut was_refused = false;
        loop {
            let status = match self.attempt(rpc, request, deadline, trace).await {
                Err(status) if trace.instances.len() < ATTEMPTS_MAX => status,
                result => return result,
            };
            if status.message() == REFUSED && !std::mem::replace(&mut was_refused, true) {
                continue;
            }
            was_refused = false;
            let is_safe = rpc.is_repeatable || is(&status, Error::Redirect);
            if needs_login(&status) {
                // If the login fails, the call has still had no effect.
                Box::pin(self.log_in(trace)).await?;
            } else if !(self.style == Style::Go && status.code() == Code::Unavailable && is_safe) {
                return Err(status);
            }
            sleep(BACKOFF).await;
        }
    }

    async fn attempt<M: Message + Default>(
        &self,
        rpc: &Rpc,
        request: &impl Message,
        deadline: Option<Instant>,
        trace: &mut CallTrace,
    ) -> Result<M, Status> {
        let began = Instant::now();
        // Only Go's client sends its previous token with a login.
        let is_login = rpc.name == rpc::AUTHENTICATE.name;
        let token = self.token.borrow().clone().filter(|_| !is_login || self.style == Style::Go);
        let text = token.as_ref().map(|token| token.text.as_str());
        // A member that has not applied AuthEnable yet accepts any token.
        let auth_enabled = self
            .world
            .machines
            .iter()
            .map(|machine| machine.api().is_some_and(|api| api.member.auth.is_enabled()));
        let auth_enabled: Vec<bool> = auth_enabled.collect();
        let checks_tokens =
            |instance: ServerInstance| auth_enabled.get(instance.machine) == Some(&true);
        let is_invalid = self.is_invalid(rpc, token.as_deref());
        self.world.count("calls", 1);
        let result = if self.style == Style::Json {
            self.world.count("JSON calls", 1);
            let (instance, socket) = self.connect_for_json().await;
            trace.instances.push(instance);
            trace.held_until = self.holds_write_until(instance, text);
            json::call(socket, rpc, request, text, self.half_closes && rpc.is_prompt).await
        } else {
            let mut headers = self.headers(text, deadline);
            if trace.requires_leader {
                headers.insert("hasleader", HeaderValue::from_static("true"));
            }
            let mut stream = self.balancer.open(rpc.name, &headers).await;
            trace.instances.push(stream.instance);
            self.count_call_after_snapshot(stream.instance);
            stream.send(request, true);
            stream.single_response().await
        };
        trace.held_until = None;
        if !self.world.has_model() {
            return result;
        }
        let instance = *trace.instances.last().expect("the attempt recorded its member");
        self.world.count("proxied calls", usize::from(instance.machine == PROXY));
        let request = request.encode_to_vec().into();
        let attempt = Attempt { rpc, request, instance, began, token: token.as_deref(), deadline };
        match &result {
            Ok(_) => self.check_success(&attempt),
            Err(status) => self.check_failure(&attempt, status),
        }
        self.count_rare_attempt(&attempt, result.as_ref().err());
        self.count_large_response(result.as_ref().map_or(0, Message::encoded_len));
        let needs_token = attempt.needs_current_token();
        let name = rpc.name;
        match (&result, token) {
            (Ok(_), _) if is_invalid && needs_token => {
                let is_exempt = Exemption::StaleRights.covers(!self.must_know_rights(rpc, began));
                assert!(is_exempt, "a call succeeds without a valid token: {name}");
            }
            (Ok(_), Some(token)) if !is_login && checks_tokens(instance) => {
                _ = token.accepted_by.borrow_mut().insert(instance)
            }
            (Err(status), Some(token)) if is(status, Error::InvalidAuthToken) => {
                let was_known = [ROOT, APP].contains(&self.user)
                    && token.accepted_by.borrow().contains(&instance);
                assert!(!was_known, "a member has forgotten a token: m{}", instance.machine);
            }
            _ => {}
        }
        result
    }

    /// Whether a call that starts now must be rejected because of its token. This is checked only for the guest,
    /// because only the guest restricts itself to calls with that guarantee.
    fn is_invalid(&self, rpc: &Rpc, token: Option<&Token>) -> bool {
        let history = self.world.history();
        self.user == GUEST
            && history.rights.is_auth_enabled
            && rpc.name != rpc::AUTHENTICATE.name
            && token.is_none_or(|token| token.password_changes < history.password_changes)
    }

    async fn connect_for_json(&self) -> (ServerInstance, crate::pipe::Socket) {
        loop {
            let turn = self.balancer.next.replace(self.balancer.next.get() + 1);
            let machine = &self.world.machines[self.endpoints[turn % self.endpoints.len()]];
            if let Some(socket) = machine.port.connect(self.route) {
                return (ServerInstance::of(&self.world, machine.number), socket);
            }
            sleep(4 * BACKOFF).await;
        }
    }

    fn headers(&self, token: Option<&str>, deadline: Option<Instant>) -> HeaderMap {
        let timeout = deadline.map(|at| format!("{}m", (at - Instant::now()).as_millis()));
        let fields = [
            ("content-type", Some("application/grpc")),
            ("te", Some("trailers")),
            ("client-api-version", (self.style == Style::Go).then_some("3.7")),
            ("user-agent", (self.style == Style::Plain).then_some("grpc-python/1.60.0")),
            ("hasleader", self.requires_leader.then_some("true")),
            ("grpc-timeout", timeout.as_deref()),
            ("token", token),
        ];
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            if let Some(value) = value {
                headers
                    .insert(name, HeaderValue::from_str(value).expect("the header value is valid"));
            }
        }
        headers
    }

    async fn log_in(&self, trace: &mut CallTrace) -> Result<(), Status> {
        let request = pb::AuthenticateRequest { name: self.user.into(), password: PASSWORD.into() };
        let login_index = self.world.history().index;
        let restarts = self.world.restarts();
        match self.repeat(&rpc::AUTHENTICATE, &request, None, trace).await {
            Ok(pb::AuthenticateResponse { token: text, .. }) => {
                let password_changes = self.world.history().password_changes;
                let token = Token {
                    text,
                    password_changes,
                    issued_at: Instant::now(),
                    login_index,
                    issue_index: self.world.history().index,
                    restarts,
                    accepted_by: RefCell::default(),
                };
                self.token.replace(Some(Rc::new(token)));
                Ok(())
            }
            Err(status) if is(&status, Error::AuthNotEnabled) => Ok(()),
            Err(status) => Err(status),
        }
    }

    /// Opens a stream, and retries its login until that succeeds.
    pub(super) async fn open(&self, rpc: &Rpc) -> Stream {
        loop {
            match self.try_open(rpc).await {
                Some(stream) => return stream,
                None => sleep(4 * BACKOFF).await,
            }
        }
    }

    /// Opens a stream, unless its login fails. Like Go's client, it logs in first, and requires a leader for the login
    /// of a keep-alive stream.
    pub(super) async fn try_open(&self, rpc: &Rpc) -> Option<Stream> {
        if self.world.settings.auth != Auth::Off {
            let requires_leader = rpc.name == rpc::KEEP_ALIVE.name;
            self.log_in(&mut CallTrace { requires_leader, ..CallTrace::default() }).await.ok()?;
        }
        Some(self.reopen(rpc).await)
    }

    /// Opens a stream without a new login, as gRPC does after a refusal.
    pub(super) async fn reopen(&self, rpc: &Rpc) -> Stream {
        let token = self.token.borrow().clone();
        let headers = self.headers(token.as_ref().map(|token| token.text.as_str()), None);
        let mut stream = self.balancer.open(rpc.name, &headers).await;
        stream.token = token;
        self.count_call_after_snapshot(stream.instance);
        self.world.count("calls", 1);
        self.log(format_args!("opens {} at {}", rpc.name, stream.instance.machine));
        stream
    }

    /// Checks how a stream has ended that was opened at `began`. `None` stands for a success.
    pub(super) fn check_end(
        &self,
        rpc: &Rpc,
        stream: &Stream,
        request: &impl Message,
        began: Instant,
        error: Option<&Status>,
    ) {
        let request = request.encode_to_vec().into();
        let token = stream.token.as_deref();
        let attempt =
            Attempt { rpc, request, instance: stream.instance, began, token, deadline: None };
        match error {
            None => self.check_success(&attempt),
            Some(status) => self.check_failure(&attempt, status),
        }
        self.count_rare_attempt(&attempt, error);
    }
}

/// Whether `status` is this error. Only the text is compared, because locks and elections return a different code.
pub(super) fn is(status: &Status, error: Error) -> bool {
    status.message() == error.status().1
}

fn needs_login(status: &Status) -> bool {
    let errors = [Error::UserEmpty, Error::InvalidAuthToken, Error::AuthOldRevision];
    errors.into_iter().any(|error| is(status, error))
}

/// Whether an error promises that the call has had no effect.
pub(super) fn is_refusal(status: &Status) -> bool {
    use Code::{FailedPrecondition, InvalidArgument, NotFound, OutOfRange, PermissionDenied};
    [REFUSED, DEPARTED].contains(&status.message())
        || needs_login(status)
        || is(status, Error::Redirect)
        || [FailedPrecondition, InvalidArgument, NotFound, OutOfRange, PermissionDenied]
            .contains(&status.code())
}
