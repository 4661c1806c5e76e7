//! Describes the fields of Kubernetes types. The data comes from `kinds.txt`, which `compat-tests/console/kinds`
//! generates.

use std::collections::HashMap;
use std::sync::LazyLock;

/// The type of a field's value. The uncommented variants are scalars, collections, or the Kubernetes types that they
/// are named after.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Shape {
    Text,
    Bool,
    Int,
    Float,
    Bytes,
    /// A nested message, with the index of its type in `Kinds::types`.
    Message(usize),
    /// Like `Message`, but its fields are inlined into the enclosing message.
    Inline(usize),
    Time,
    MicroTime,
    Duration,
    Quantity,
    IntOrText,
    /// A message that wraps raw JSON.
    Raw,
    /// A message that contains a list of strings.
    Texts,
    SchemaOrBool,
    SchemaOrSchemas,
    SchemaOrTexts,
    List(Box<Self>),
    Map(Box<Self>),
}

/// The condition under which JSON omits a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Omit {
    Never,
    /// Omitted if it is empty and not a message.
    Empty,
    /// Omitted if it is empty.
    Zero,
}

#[derive(Debug)]
pub(super) struct Field {
    pub(super) number: u32,
    pub(super) name: &'static str,
    pub(super) is_pointer: bool,
    pub(super) shape: Shape,
    pub(super) omit: Omit,
}

pub(super) struct Kinds {
    by_name: HashMap<(&'static str, &'static str), usize>,
    pub(super) types: Vec<Vec<Field>>,
    /// The index of the type that describes custom resource schemas.
    pub(super) schema: usize,
}

pub(super) static KINDS: LazyLock<Kinds> =
    LazyLock::new(|| Kinds::parse(include_str!("kinds.txt")));

impl Kinds {
    /// Returns the type index for an API version and kind.
    pub(super) fn find(&self, api_version: &str, kind: &str) -> Option<usize> {
        self.by_name.get(&(api_version, kind)).copied()
    }

    fn parse(table: &'static str) -> Self {
        let mut kinds = Self { by_name: HashMap::new(), types: Vec::new(), schema: 0 };
        for line in table.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            match *words {
                ["K", version, kind, number] => {
                    _ = kinds.by_name.insert((version, kind), self::number(number));
                }
                ["T"] => kinds.types.push(Vec::new()),
                [number, name, shape] => {
                    let fields =
                        kinds.types.last_mut().expect("each field line follows a type line");
                    fields.push(Field::parse(self::number(number), name, shape));
                }
                _ => unreachable!("invalid line in kinds.txt: {line}"),
            }
        }
        kinds.schema = kinds.find("-", "JSONSchemaProps").expect("kinds.txt defines the schema");
        kinds
    }
}

fn number<N: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> N {
    text.parse().expect("kinds.txt has a valid number in this column")
}

impl Field {
    fn parse(number: u32, name: &'static str, text: &str) -> Self {
        let (text, omit) = match (text.strip_suffix('?'), text.strip_suffix('!')) {
            (Some(text), _) => (text, Omit::Empty),
            (_, Some(text)) => (text, Omit::Zero),
            _ => (text, Omit::Never),
        };
        let shape = text.strip_prefix('*');
        let is_pointer = shape.is_some();
        Self { number, name, is_pointer, shape: Shape::parse(shape.unwrap_or(text)), omit }
    }
}

impl Shape {
    fn parse(text: &str) -> Self {
        let (type_code, rest) = text.split_at(1);
        match type_code {
            "s" => Self::Text,
            "b" => Self::Bool,
            "i" => Self::Int,
            "f" => Self::Float,
            "y" => Self::Bytes,
            "@" => Self::Message(number(rest)),
            "^" => Self::Inline(number(rest)),
            "t" => Self::Time,
            "u" => Self::MicroTime,
            "d" => Self::Duration,
            "q" => Self::Quantity,
            "o" => Self::IntOrText,
            "r" => Self::Raw,
            "l" => Self::Texts,
            "S" => Self::SchemaOrBool,
            "B" => Self::SchemaOrSchemas,
            "A" => Self::SchemaOrTexts,
            "[" => Self::List(Box::new(Self::parse(rest))),
            "{" => Self::Map(Box::new(Self::parse(rest))),
            _ => unreachable!("invalid field shape in kinds.txt: {text}"),
        }
    }
}
