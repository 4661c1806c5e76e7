//! The schema of the compiled `.proto` files: messages, their fields, methods.
//!
//! The schema is loaded on first use, from the descriptors that `cargo codegen` writes next to the generated types. It
//! lets generic code, such as the JSON codec, handle any message by name without type-specific code.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    MethodDescriptorProto,
};

/// Maximum number of fields in a message.
pub(crate) const FIELDS_MAX: usize = 64;

/// All packages of `proto/`.
static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let set = FileDescriptorSet::decode(&include_bytes!("generated/descriptors.binpb")[..]);
    Schema::from_descriptors(&set.expect("cargo codegen writes valid descriptors"))
});

/// Messages, enums and methods of all packages.
#[derive(Debug, Default)]
pub struct Schema {
    messages: Vec<Message>,
    enums: Vec<Vec<(String, i32)>>,
    /// Methods, keyed by `package.Service/Method`.
    methods: HashMap<String, Method>,
}

/// A message.
#[derive(Debug)]
pub struct Message {
    /// The fully qualified name.
    pub name: String,
    /// In the order of the `.proto` file.
    pub fields: Vec<Field>,
    /// The names of the message's oneofs.
    pub oneofs: Vec<String>,
}

/// A field of a message.
#[derive(Debug)]
pub struct Field {
    /// As in the `.proto` file.
    pub name: String,
    /// In lowerCamelCase.
    pub json_name: String,
    /// The field number.
    pub number: u32,
    /// Type of one value.
    pub kind: Kind,
    /// Whether the field is repeated.
    pub repeated: bool,
    /// Index into [`Message::oneofs`].
    pub oneof: Option<usize>,
}

/// The protobuf field types that etcd's messages use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "each is the protobuf type of that name")]
pub enum Kind {
    Bool,
    Int32,
    Int64,
    Uint32,
    Uint64,
    String,
    Bytes,
    Enum(EnumId),
    Message(MessageId),
}

/// An enum of the schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EnumId(usize);

/// A message of the schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageId(usize);

/// A method of a service.
#[derive(Debug, Clone, Copy)]
pub struct Method {
    /// The request type.
    pub input: MessageId,
    /// The response type.
    pub output: MessageId,
    /// Whether the client sends many messages.
    pub client_streams: bool,
    /// Whether the server sends many messages.
    pub server_streams: bool,
}

impl Schema {
    /// The schema of this crate.
    pub fn get() -> &'static Self {
        &SCHEMA
    }

    /// The method at `package.Service/Method`.
    pub fn method(&self, path: &str) -> Option<&Method> {
        self.methods.get(path)
    }

    /// The paths of all methods, in order.
    pub fn methods(&self) -> impl Iterator<Item = &str> {
        let mut paths: Vec<_> = self.methods.keys().map(String::as_str).collect();
        paths.sort_unstable();
        paths.into_iter()
    }

    /// Looks up a message by its fully qualified name.
    pub fn find(&self, name: &str) -> Option<MessageId> {
        self.messages.iter().position(|message| message.name == name).map(MessageId)
    }

    /// Returns the message with this ID.
    pub fn message(&self, id: MessageId) -> &Message {
        &self.messages[id.0]
    }

    /// Returns the number of the enum value with this name.
    pub fn enum_number(&self, id: EnumId, name: &str) -> Option<i32> {
        self.enums[id.0].iter().find(|(known, _)| known == name).map(|(_, number)| *number)
    }

    /// Returns the name of the enum value with this number.
    pub fn enum_name(&self, id: EnumId, number: i32) -> Option<&str> {
        self.enums[id.0].iter().find(|(_, known)| *known == number).map(|(name, _)| name.as_str())
    }

    fn from_descriptors(set: &FileDescriptorSet) -> Self {
        let mut names = SymbolTable::default();
        for file in &set.file {
            names.add(&format!(".{}", file.package()), &file.message_type, &file.enum_type);
        }
        let mut schema = Self { enums: names.enums, ..Self::default() };
        for (name, message) in names.messages {
            schema.messages.push(Message::from_descriptor(name, message, &names.ids));
        }
        for file in &set.file {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("{}.{}/{}", file.package(), service.name(), method.name());
                    schema.methods.insert(path, Method::from_descriptor(method, &names.ids));
                }
            }
        }
        schema
    }
}

impl Message {
    fn from_descriptor(
        name: String,
        message: &DescriptorProto,
        ids: &HashMap<String, Kind>,
    ) -> Self {
        assert!(message.field.len() <= FIELDS_MAX, "{name} has more than {FIELDS_MAX} fields");
        let fields = message.field.iter().map(|field| Field::from_descriptor(field, ids)).collect();
        let oneofs = message.oneof_decl.iter().map(|oneof| oneof.name().to_owned()).collect();
        Self { name, fields, oneofs }
    }
}

impl Field {
    fn from_descriptor(field: &FieldDescriptorProto, ids: &HashMap<String, Kind>) -> Self {
        Self {
            name: field.name().to_owned(),
            json_name: field.json_name().to_owned(),
            number: u32::try_from(field.number()).expect("field numbers are positive"),
            kind: Kind::from_descriptor(field, ids),
            repeated: field.label() == Label::Repeated,
            oneof: field.oneof_index.and_then(|index| usize::try_from(index).ok()),
        }
    }

    /// Whether an explicit zero value is distinct from an unset field.
    pub fn has_presence(&self) -> bool {
        self.oneof.is_some() || matches!(self.kind, Kind::Message(_))
    }
}

impl Kind {
    fn from_descriptor(field: &FieldDescriptorProto, ids: &HashMap<String, Self>) -> Self {
        match field.r#type() {
            Type::Bool => Self::Bool,
            Type::Int32 => Self::Int32,
            Type::Int64 => Self::Int64,
            Type::Uint32 => Self::Uint32,
            Type::Uint64 => Self::Uint64,
            Type::String => Self::String,
            Type::Bytes => Self::Bytes,
            Type::Enum | Type::Message => {
                *ids.get(field.type_name()).expect("every referenced type is defined")
            }
            other => unreachable!("no etcd message has a field of type {other:?}"),
        }
    }

    /// The type's name in `.proto` files.
    pub fn name(self) -> &'static str {
        match self {
            Self::Bool => "bool",
            Self::Int32 => "int32",
            Self::Int64 => "int64",
            Self::Uint32 => "uint32",
            Self::Uint64 => "uint64",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Enum(_) => "enum",
            Self::Message(_) => "message",
        }
    }
}

impl Method {
    fn from_descriptor(method: &MethodDescriptorProto, ids: &HashMap<String, Kind>) -> Self {
        let id = |name: &str| match ids.get(name) {
            Some(Kind::Message(id)) => *id,
            _ => unreachable!("requests and responses are messages"),
        };
        Self {
            input: id(method.input_type()),
            output: id(method.output_type()),
            client_streams: method.client_streaming(),
            server_streams: method.server_streaming(),
        }
    }
}

/// All named messages and enums, collected before type references are resolved.
#[derive(Default)]
struct SymbolTable<'a> {
    /// Types by fully qualified name, with the leading dot that type references use.
    ids: HashMap<String, Kind>,
    messages: Vec<(String, &'a DescriptorProto)>,
    enums: Vec<Vec<(String, i32)>>,
}

impl<'a> SymbolTable<'a> {
    fn add(
        &mut self,
        scope: &str,
        messages: &'a [DescriptorProto],
        enums: &'a [EnumDescriptorProto],
    ) {
        for source in enums {
            let values = source.value.iter().map(|value| (value.name().to_owned(), value.number()));
            self.ids
                .insert(format!("{scope}.{}", source.name()), Kind::Enum(EnumId(self.enums.len())));
            self.enums.push(values.collect());
        }
        for source in messages {
            let name = format!("{scope}.{}", source.name());
            let id = MessageId(self.messages.len());
            self.messages.push((name[1..].to_owned(), source));
            self.ids.insert(name.clone(), Kind::Message(id));
            self.add(&name, &source.nested_type, &source.enum_type);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn method_lookup_resolves_messages_and_fields() {
        let schema = Schema::get();
        let watch = schema.method("etcdserverpb.Watch/Watch").expect("the method exists");
        assert!(watch.client_streams && watch.server_streams);
        let response = schema.message(watch.output);
        assert_eq!(response.name, "etcdserverpb.WatchResponse");
        let field =
            response.fields.iter().find(|field| field.number == 5).expect("the field exists");
        assert_eq!((&*field.name, &*field.json_name), ("compact_revision", "compactRevision"));
        assert!(schema.method("v3lockpb.Lock/Lock").is_some());
        assert!(schema.method("etcdserverpb.KV/Nope").is_none());
    }

    #[test]
    fn nested_enums_and_oneofs_are_resolved() {
        let schema = Schema::get();
        let compare =
            schema.message(schema.find("etcdserverpb.Compare").expect("the message exists"));
        assert_eq!(compare.oneofs, ["target_union"]);
        let result = &compare.fields[0];
        let Kind::Enum(id) = result.kind else { panic!("{result:?}") };
        assert_eq!(schema.enum_number(id, "NOT_EQUAL"), Some(3));
        assert_eq!(schema.enum_name(id, 1), Some("GREATER"));
        assert!(compare.fields.iter().any(|field| field.oneof == Some(0) && field.has_presence()));
    }

    #[test]
    fn response_fields_are_declared_in_number_order() {
        // JSON lists fields in `.proto` order, and protobuf encodes them in field number order. As long as the two
        // orders agree, the encoder does not need to sort.
        let schema = Schema::get();
        for method in schema.methods.values() {
            let numbers = schema.message(method.output).fields.iter().map(|field| field.number);
            assert!(numbers.is_sorted(), "{}", schema.message(method.output).name);
        }
    }
}
