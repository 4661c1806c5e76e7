//! Compares authorization with a trivial model. The model splits a request into the individual keys that it reads and
//! writes, and looks up each in every permission of the user's roles.
//!
//! Each seed generates its own users, roles, changes and requests. A failure prints its seed, and `run(seed)` replays
//! it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etched_fuzz::Rng;
use etched_permissions::{Action, Caller, Error, LeaseKeys, ROOT, Store};
use etched_proto::authpb::{Permission, permission::Type};
use etched_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;

const SEEDS: u64 = 200;
/// Number of changes per seed. Each is followed by requests.
const CHANGES: usize = 40;
const REQUESTS: usize = 25;
/// Maximum nesting depth of transactions.
const DEPTH_MAX: u32 = 4;

/// The keys that are used in permissions and requests.
const KEYS: [&str; 13] =
    ["a", "a\0", "b", "b\0", "c", "c\0", "d", "d\0", "e", "e\0", "f", "f\0", "z"];
/// Keys between and after those in [`KEYS`], which only a range can cover.
const KEYS_IN_GAPS: [&str; 7] = ["a\x01", "b\x01", "c\x01", "d\x01", "e\x01", "f\x01", "z\x01"];
const ENDS: [&str; 9] = ["", "", "", "\0", "a", "c", "d", "f", "g"];
const USERS: [&str; 4] = ["root", "alice", "bob", "carol"];
const ROLES: [&str; 4] = ["root", "r1", "r2", "r3"];

#[test]
fn authorization_matches_per_key_model() {
    let mut seen = BTreeMap::<String, u32>::new();
    for seed in 0..SEEDS {
        for (verdict, count) in run(seed) {
            *seen.entry(verdict).or_default() += count;
        }
    }
    // Check that the seeds cover every verdict.
    for verdict in ["Ok", "UserEmpty", "OldRevision", "PermissionDenied", "UserNotFound"] {
        assert!(seen.get(verdict).is_some_and(|count| *count > 500), "{verdict}: {seen:?}");
    }
}

/// Generates random requests and changes.
struct Random(Rng);

impl Random {
    fn key(&mut self) -> Bytes {
        self.0.pick(&KEYS).into()
    }

    fn end(&mut self) -> Bytes {
        self.0.pick(&ENDS).into()
    }
}

/// Returns the keys that a request's range covers.
fn keys_in(key: &[u8], end: &[u8]) -> Vec<&'static str> {
    let is_in_range = |other: &&str| match end {
        b"" => other.as_bytes() == key,
        b"\0" => other.as_bytes() >= key,
        _ => other.as_bytes() >= key && other.as_bytes() < end,
    };
    KEYS.into_iter().chain(KEYS_IN_GAPS).filter(is_in_range).collect()
}

#[derive(Default)]
struct Model {
    enabled: bool,
    revision: u64,
    roles_of: BTreeMap<&'static str, BTreeSet<&'static str>>,
    permissions: BTreeMap<&'static str, Vec<Permission>>,
    leases: Leases,
}

#[derive(Default, Clone)]
struct Leases(BTreeMap<i64, Vec<Bytes>>);

impl LeaseKeys for Leases {
    fn try_for_each_key(
        &self,
        lease: i64,
        check: &mut dyn FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.0.get(&lease).into_iter().flatten().try_for_each(|key| check(key))
    }
}

type Accesses = Vec<(Type, Bytes, Bytes)>;

impl Model {
    fn admin(&self, caller: &Caller) -> Result<(), Error> {
        if caller.username.is_empty() {
            return Err(Error::UserEmpty);
        }
        let roles = self.roles_of.get(&caller.username[..]).ok_or(Error::UserNotFound)?;
        if roles.contains(ROOT) { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    fn allows(&self, user: &str, kind: Type, key: &str) -> bool {
        let roles = self.roles_of.get(user).into_iter().flatten();
        let mut granted = roles.filter_map(|role| self.permissions.get(role)).flatten();
        granted.any(|permission| {
            let kinds = [kind as i32, Type::Readwrite as i32];
            kinds.contains(&permission.perm_type)
                && keys_in(&permission.key, &permission.range_end).contains(&key)
        })
    }

    /// Adds a lease's keys as if the request named each of them. Root is exempt.
    fn lease(&self, caller: &Caller, kind: Type, lease: i64, accesses: &mut Accesses) {
        if self.admin(caller).is_err() {
            let keys = self.leases.0.get(&lease).into_iter().flatten();
            accesses.extend(keys.map(|key| (kind, key.clone(), Bytes::new())));
        }
    }

    fn put(&self, caller: &Caller, put: &pb::PutRequest, accesses: &mut Accesses) {
        accesses.push((Type::Write, put.key.clone(), Bytes::new()));
        self.lease(caller, Type::Write, put.lease, accesses);
        if put.prev_kv {
            accesses.push((Type::Read, put.key.clone(), Bytes::new()));
        }
    }

    fn txn(&self, caller: &Caller, txn: &pb::TxnRequest, accesses: &mut Accesses) {
        let mut open = vec![txn.clone()];
        while let Some(txn) = open.pop() {
            for compare in txn.compare {
                accesses.push((Type::Read, compare.key, compare.range_end));
            }
            for op in txn.success.into_iter().chain(txn.failure) {
                match op.request.expect("the generator sets every request") {
                    Op::RequestRange(range) => {
                        accesses.push((Type::Read, range.key, range.range_end));
                    }
                    Op::RequestPut(put) => self.put(caller, &put, accesses),
                    Op::RequestDeleteRange(delete) => delete_range(&delete, accesses),
                    Op::RequestTxn(txn) => open.push(txn),
                }
            }
        }
    }

    fn check_accesses(&self, caller: &Caller, accesses: &Accesses) -> Result<(), Error> {
        if accesses.is_empty() {
            return Ok(());
        }
        if caller.revision == 0 {
            return Err(Error::UserEmpty);
        }
        if caller.revision < self.revision {
            return Err(Error::OldRevision);
        }
        let user = &caller.username[..];
        let roles = self.roles_of.get(user).ok_or(Error::PermissionDenied)?;
        if roles.contains(ROOT) {
            return Ok(());
        }
        for (kind, key, end) in accesses {
            // An empty range is checked as its start key.
            let mut keys = keys_in(key, end);
            if keys.is_empty() {
                keys = keys_in(key, b"");
            }
            if !keys.iter().all(|key| self.allows(user, *kind, key)) {
                return Err(Error::PermissionDenied);
            }
        }
        Ok(())
    }

    fn authorize(&self, caller: &Caller, action: &OwnedAction) -> Result<(), Error> {
        if !self.enabled {
            return Ok(());
        }
        let mut accesses = Vec::new();
        match action {
            OwnedAction::Range(range) => {
                accesses.push((Type::Read, range.key.clone(), range.range_end.clone()));
            }
            OwnedAction::Put(put) => self.put(caller, put, &mut accesses),
            OwnedAction::Delete(delete) => delete_range(delete, &mut accesses),
            OwnedAction::Txn(txn) => self.txn(caller, txn, &mut accesses),
            OwnedAction::Watch(watch) => {
                accesses.push((Type::Read, watch.key.clone(), watch.range_end.clone()));
            }
            OwnedAction::Lease(kind, lease) => self.lease(caller, *kind, *lease, &mut accesses),
            OwnedAction::SignedIn if *caller == Caller::default() => return Err(Error::UserEmpty),
            OwnedAction::SignedIn => {}
            OwnedAction::User(name) if **name == caller.username => {}
            OwnedAction::Role(name)
                if self
                    .roles_of
                    .get(&caller.username[..])
                    .is_some_and(|roles| roles.contains(name)) => {}
            OwnedAction::User(_) | OwnedAction::Role(_) | OwnedAction::Admin => {
                return self.admin(caller);
            }
        }
        self.check_accesses(caller, &accesses)
    }
}

fn delete_range(delete: &pb::DeleteRangeRequest, accesses: &mut Accesses) {
    accesses.push((Type::Write, delete.key.clone(), delete.range_end.clone()));
    if delete.prev_kv {
        accesses.push((Type::Read, delete.key.clone(), delete.range_end.clone()));
    }
}

#[derive(Debug)]
enum OwnedAction {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Watch(pb::WatchCreateRequest),
    Lease(Type, i64),
    User(&'static str),
    Role(&'static str),
    SignedIn,
    Admin,
}

impl OwnedAction {
    fn as_action(&self) -> Action<'_> {
        match self {
            Self::Range(request) => Action::Range(request),
            Self::Put(request) => Action::Put(request),
            Self::Delete(request) => Action::DeleteRange(request),
            Self::Txn(request) => Action::Txn(request),
            Self::Watch(request) => Action::Watch(request),
            Self::Lease(Type::Write, lease) => Action::WriteLease(*lease),
            Self::Lease(_, lease) => Action::ReadLease(*lease),
            Self::User(name) => Action::UserGet(name),
            Self::Role(name) => Action::RoleGet(name),
            Self::SignedIn => Action::Authenticated,
            Self::Admin => Action::Admin,
        }
    }
}

impl Random {
    /// Generates a range to request. Inverted ranges are avoided, because the model cannot predict their result; see
    /// `intervals`.
    fn keys(&mut self) -> (Bytes, Bytes) {
        let key = self.key();
        let end = self.end();
        if end.len() > 1 || end.first().is_some_and(|byte| *byte != 0) {
            return (key.clone(), end.max(key));
        }
        (key, end)
    }

    fn range(&mut self) -> pb::RangeRequest {
        let (key, range_end) = self.keys();
        pb::RangeRequest { key, range_end, ..Default::default() }
    }

    fn put(&mut self) -> pb::PutRequest {
        let lease = if self.0.one_in(3) { self.0.below(4) as i64 } else { 0 };
        pb::PutRequest { key: self.key(), lease, prev_kv: self.0.one_in(3), ..Default::default() }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.keys();
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.0.one_in(3) }
    }

    fn txn(&mut self, depth: u32) -> pb::TxnRequest {
        let compare = (0..self.0.below(2))
            .map(|_| {
                let (key, range_end) = self.keys();
                pb::Compare { key, range_end, ..Default::default() }
            })
            .collect();
        let success = (0..self.0.below(3)).map(|_| self.op(depth)).collect();
        let failure = (0..self.0.below(2)).map(|_| self.op(depth)).collect();
        pb::TxnRequest { compare, success, failure }
    }

    fn op(&mut self, depth: u32) -> pb::RequestOp {
        let request = match self.0.below(if depth < DEPTH_MAX { 5 } else { 3 }) {
            0 => Op::RequestRange(self.range()),
            1 => Op::RequestPut(self.put()),
            2 => Op::RequestDeleteRange(self.delete()),
            _ => Op::RequestTxn(self.txn(depth + 1)),
        };
        pb::RequestOp { request: Some(request) }
    }

    fn action(&mut self) -> OwnedAction {
        match self.0.below(14) {
            0..3 => OwnedAction::Range(self.range()),
            3 | 4 => OwnedAction::Put(self.put()),
            5 | 6 => OwnedAction::Delete(self.delete()),
            7 | 8 => OwnedAction::Txn(self.txn(1)),
            9 => {
                let (key, range_end) = self.keys();
                OwnedAction::Watch(pb::WatchCreateRequest { key, range_end, ..Default::default() })
            }
            10 => {
                OwnedAction::Lease(self.0.pick(&[Type::Read, Type::Write]), self.0.below(4) as i64)
            }
            11 => OwnedAction::User(self.0.pick(&USERS)),
            12 => OwnedAction::Role(self.0.pick(&ROLES)),
            _ => {
                if self.0.one_in(2) {
                    OwnedAction::SignedIn
                } else {
                    OwnedAction::Admin
                }
            }
        }
    }

    fn caller(&mut self, revision: u64) -> Caller {
        match self.0.below(12) {
            0 => Caller::default(),
            1 => Caller { username: "stranger".to_owned(), revision },
            2 => {
                let username = self.0.pick(&USERS).to_owned();
                Caller { username, revision: revision.saturating_sub(1) }
            }
            _ => Caller { username: self.0.pick(&USERS).to_owned(), revision },
        }
    }
}

/// Applies one random change to both the store and the model. A rejected change affects neither.
fn change(random: &mut Random, store: &mut Store, model: &mut Model) {
    let user = random.0.pick(&USERS);
    let role = random.0.pick(&ROLES);
    match random.0.below(12) {
        0 => {
            let request = pb::AuthUserAddRequest { name: user.to_owned(), ..Default::default() };
            if store.add_user(&request).is_ok() {
                model.roles_of.insert(user, BTreeSet::new());
            }
        }
        1 if random.0.one_in(3) => {
            if store.delete_user(user).is_ok() {
                model.roles_of.remove(user);
            }
        }
        2 => {
            let request = pb::AuthRoleAddRequest { name: role.to_owned() };
            if store.add_role(&request).is_ok() {
                model.permissions.insert(role, Vec::new());
            }
        }
        3 if random.0.one_in(3) => {
            if store.delete_role(role).is_ok() {
                model.permissions.remove(role);
                model.roles_of.values_mut().for_each(|roles| {
                    roles.remove(role);
                });
            }
        }
        4 => {
            if store.revoke_role(user, role).is_ok() {
                model.roles_of.entry(user).and_modify(|roles| {
                    roles.remove(role);
                });
            }
        }
        5 if random.0.one_in(4) => drop(store.disable()),
        6 => drop(store.enable()),
        7 | 8 => {
            let role = if role == ROOT && !random.0.one_in(4) { "r1" } else { role };
            if store.grant_role(user, role).is_ok() {
                model.roles_of.entry(user).and_modify(|roles| {
                    roles.insert(role);
                });
            }
        }
        _ => grant(random, role, store, model),
    }
    model.enabled = store.is_enabled();
    model.revision = store.revision();
}

fn grant(random: &mut Random, role: &'static str, store: &mut Store, model: &mut Model) {
    let kind = random.0.pick(&[Type::Read, Type::Write, Type::Readwrite]) as i32;
    let perm = Permission { perm_type: kind, key: random.key(), range_end: random.end() };
    let name = role.to_owned();
    let request = pb::AuthRoleGrantPermissionRequest { name, perm: Some(perm.clone()) };
    if store.grant_permission(&request).is_err() {
        return;
    }
    let permissions = model.permissions.get_mut(role).expect("the store has the role");
    let at =
        permissions.iter().position(|other| other.key >= perm.key).unwrap_or(permissions.len());
    match permissions.get_mut(at) {
        Some(first) if first.key == perm.key && first.range_end == perm.range_end => *first = perm,
        _ => {
            permissions.push(perm);
            permissions.sort_by(|a, b| a.key.cmp(&b.key));
        }
    }
}

/// Replays one seed and returns the count of each verdict.
fn run(seed: u64) -> BTreeMap<String, u32> {
    let mut random = Random(Rng::new(seed));
    let mut store = Store::default();
    let mut model = Model::default();
    store.init_revision();
    let mut seen = BTreeMap::new();
    for number in 1..4 {
        let keys = (0..random.0.below(3)).map(|_| random.key()).collect();
        model.leases.0.insert(number, keys);
    }
    for user in USERS {
        let request = pb::AuthUserAddRequest { name: user.to_owned(), ..Default::default() };
        store.add_user(&request).expect("the user does not exist yet");
        model.roles_of.insert(user, BTreeSet::new());
    }
    store.grant_role(ROOT, ROOT).expect("the root user and role exist");
    model.roles_of.insert(ROOT, BTreeSet::from([ROOT]));
    store.enable().expect("the root user exists");
    for _ in 0..CHANGES {
        change(&mut random, &mut store, &mut model);
        for _ in 0..REQUESTS {
            let caller = random.caller(store.revision());
            let action = random.action();
            let actual = store.authorize(&caller, action.as_action(), &model.leases);
            let expected = model.authorize(&caller, &action);
            assert_eq!(actual, expected, "seed {seed}: {caller:?} asks for {action:?}\n{store:#?}");
            let verdict = actual.map_or_else(|error| format!("{error:?}"), |()| "Ok".to_owned());
            *seen.entry(verdict).or_default() += 1;
        }
    }
    seen
}
