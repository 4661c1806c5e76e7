//! Generates requests for keys from the protobuf schema, so that every option appears, also in nested transactions.
//!
//! The schema gives the fields, enums and oneofs. The name of a field selects values that are likely to matter: keys
//! that other clients use, recent revisions and live leases. A new number or text in the schema needs a rule here.

use bytes::Bytes;
use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;
use etched_proto::schema::{Field, Kind, MessageId, Schema};
use pb::compare::{CompareTarget, TargetUnion};
use pb::request_op::Request;
use prost::{Message, encoding};

use super::history::{KEYS, LAST, SECRETS};
use super::model::Span;
use super::workloads::keys::{any_key, any_value};
use super::world::World;

/// Transactions are nested at most this deep.
const DEPTH_MAX: usize = 3;
/// The percentage of fields with a value that makes the request invalid.
const INVALID_PERCENT: u64 = 1;

/// What the requests of several clients have in common.
#[derive(Debug, Clone, Default)]
pub(super) struct Target {
    pub(super) key: Option<Bytes>,
    pub(super) lease: Option<i64>,
}

pub(super) struct Generator<'a> {
    world: &'a World,
    target: &'a Target,
    rng: &'a mut Rng,
    /// The prefix of most keys of the request.
    prefix: &'static str,
    /// The last key that was chosen. The following fields of its message refer to it.
    key: Bytes,
    depth: usize,
}

impl<'a> Generator<'a> {
    pub(super) fn new(world: &'a World, target: &'a Target, rng: &'a mut Rng) -> Self {
        let prefix = rng.pick(&[KEYS, SECRETS, SECRETS, LAST]);
        Self { world, target, rng, prefix, key: Bytes::new(), depth: 0 }
    }

    /// Returns a Range, Put, DeleteRange or Txn.
    pub(super) fn request(&mut self) -> Request {
        let operation =
            Schema::get().find("etcdserverpb.RequestOp").expect("the message is in the schema");
        loop {
            let wire = Bytes::from(self.message(operation));
            let fits = wire.len() < self.world.settings.config.max_request_bytes / 2;
            let operation = pb::RequestOp::decode(wire).expect("the message follows the schema");
            if let Some(mut request) = operation.request.filter(|_| fits) {
                self.harmonize(&mut request);
                return request;
            }
        }
    }

    fn message(&mut self, id: MessageId) -> Vec<u8> {
        let message = Schema::get().message(id);
        let mut wire = Vec::new();
        // The key comes first, because other values depend on it.
        let mut fields: Vec<&Field> =
            message.fields.iter().filter(|field| field.oneof.is_none()).collect();
        fields.sort_by_key(|field| field.name != "key");
        for oneof in 0..message.oneofs.len() {
            fields.extend(
                self.choose(message.fields.iter().filter(|field| field.oneof == Some(oneof))),
            );
        }
        for field in fields {
            let count = if field.repeated { self.rng.pick(&[0, 1, 1, 1, 2, 3]) } else { 1 };
            (0..count).for_each(|_| self.field(field, &mut wire));
        }
        wire
    }

    /// Picks the field of a oneof. Transactions are the most likely operation at the top, and end at [`DEPTH_MAX`].
    fn choose<'f>(&mut self, fields: impl Iterator<Item = &'f Field>) -> Option<&'f Field> {
        let weight = |field: &Field| match &field.name[..] {
            "request_txn" if self.depth == 0 => 6,
            "request_txn" if self.depth >= 2 * DEPTH_MAX => 0,
            "request_txn" => 2,
            "request_put" | "request_range" => 3,
            _ => 1,
        };
        let weighted: Vec<&Field> = fields.flat_map(|field| vec![field; weight(field)]).collect();
        (!self.rng.chance(INVALID_PERCENT)).then(|| self.rng.pick(&weighted))
    }

    fn field(&mut self, field: &Field, wire: &mut Vec<u8>) {
        let tag = field.number;
        match field.kind {
            Kind::Bool => encoding::bool::encode(tag, &self.rng.chance(20), wire),
            Kind::Int64 => encoding::int64::encode(tag, &self.number(&field.name), wire),
            Kind::Bytes => encoding::bytes::encode(tag, &self.bytes(&field.name), wire),
            Kind::Enum(id) => {
                let names = (0..).map_while(|number| Schema::get().enum_name(id, number));
                let is_invalid = field.name.starts_with("sort") && self.rng.chance(INVALID_PERCENT);
                let count = names.count();
                let number = if is_invalid { count } else { self.rng.below(count) };
                encoding::int32::encode(tag, &(number as i32), wire);
            }
            Kind::Message(id) => {
                // Permissions then differ between a transaction and one that is nested in it.
                let outer = self.prefix;
                if field.name == "request_txn" && self.rng.chance(40) {
                    self.prefix = self.rng.pick(&[KEYS, SECRETS, LAST]);
                }
                self.depth += 1;
                encoding::bytes::encode(tag, &self.message(id), wire);
                self.depth -= 1;
                self.prefix = outer;
            }
            Kind::Int32 | Kind::Uint32 | Kind::Uint64 | Kind::String => {
                panic!("the generator has no rule for a field: {}", field.name)
            }
        }
    }

    fn number(&mut self, name: &str) -> i64 {
        let kv = self.current();
        let compacted = self.world.history().model.current().compacted;
        let latest = self.world.history().revision();
        let offset = self.rng.pick(&[-1, 0, 0, 0, 1]);
        match name {
            "limit" => self.rng.pick(&[0, 0, 0, 1, 2, 5, -1]),
            "revision" if self.rng.chance(75) => 0,
            "revision" => self.rng.pick(&[latest, compacted, kv.mod_revision]) + offset,
            "version" => kv.version + offset,
            "create_revision" => kv.create_revision + offset,
            "mod_revision" => kv.mod_revision + offset,
            _ if name.ends_with("_revision") && self.rng.chance(85) => 0,
            "min_mod_revision" | "max_mod_revision" => (kv.mod_revision + offset).max(0),
            "min_create_revision" | "max_create_revision" => (kv.create_revision + offset).max(0),
            "lease" => self.lease(&kv),
            _ => panic!("the generator has no rule for a field: {name}"),
        }
    }

    /// The lease of a put or a comparison. It may have ended.
    fn lease(&mut self, kv: &KeyValue) -> i64 {
        let history = self.world.history();
        let live = history.model.current().leases.iter();
        let mut candidates = vec![kv.lease];
        candidates.extend(live.chain(history.leases.keys().take(1)));
        match self.target.lease {
            Some(lease) if self.rng.chance(80) => lease,
            _ if self.rng.chance(70) => 0,
            _ => self.rng.pick(&candidates),
        }
    }

    fn bytes(&mut self, name: &str) -> Bytes {
        match name {
            "key" if self.rng.chance(INVALID_PERCENT) => Bytes::new(),
            "key" => {
                let prefix = if self.rng.chance(5) { KEYS } else { self.prefix };
                let shared = self.target.key.clone().filter(|_| self.rng.chance(60));
                self.key = shared.unwrap_or_else(|| any_key(prefix, self.rng));
                self.key.clone()
            }
            "range_end" => self.range_end(),
            "value" => any_value(self.world, self.rng),
            _ => panic!("the generator has no rule for a field: {name}"),
        }
    }

    /// A range stays within the prefix of its key, because the checks of locks assume that nobody else deletes them.
    fn range_end(&mut self) -> Bytes {
        let prefix = [KEYS, SECRETS, LAST]
            .into_iter()
            .find(|prefix| self.key.starts_with(prefix.as_bytes()));
        let Some(prefix) = prefix else { return Bytes::new() };
        match self.rng.below(8) {
            0 if prefix == LAST => Bytes::from_static(&[0]),
            // This range may be empty or inverted.
            1 => any_key(prefix, self.rng),
            2..=4 => Span::prefix(prefix).end,
            _ => Bytes::new(),
        }
    }

    /// Independent fields would make most transactions invalid or their comparisons trivial, so this aligns most of them.
    fn harmonize(&mut self, request: &mut Request) {
        match request {
            Request::RequestPut(put) if !self.rng.chance(5 * INVALID_PERCENT) => {
                put.ignore_value &= self.rng.chance(50);
                put.ignore_lease &= self.rng.chance(50);
                put.value.truncate(if put.ignore_value { 0 } else { usize::MAX });
                put.lease = if put.ignore_lease { 0 } else { put.lease };
            }
            Request::RequestTxn(txn) => {
                for compare in &mut txn.compare {
                    self.harmonize_compare(compare);
                }
                let operations = txn.success.iter_mut().chain(&mut txn.failure);
                operations
                    .filter_map(|operation| operation.request.as_mut())
                    .for_each(|operation| self.harmonize(operation));
            }
            _ => {}
        }
    }

    fn harmonize_compare(&mut self, compare: &mut pb::Compare) {
        self.key = compare.key.clone();
        let target = match &mut compare.target_union {
            _ if self.rng.chance(10) => return,
            Some(TargetUnion::Version(_)) | None => CompareTarget::Version,
            Some(TargetUnion::CreateRevision(_)) => CompareTarget::Create,
            Some(TargetUnion::ModRevision(_)) => CompareTarget::Mod,
            Some(TargetUnion::Lease(_)) => CompareTarget::Lease,
            Some(TargetUnion::Value(value)) => {
                if self.rng.chance(70) {
                    *value = self.current().value;
                }
                CompareTarget::Value
            }
        };
        compare.set_target(target);
    }

    fn current(&self) -> KeyValue {
        let history = self.world.history();
        history.model.versions.get(&self.key, history.revision()).unwrap_or_default()
    }
}
