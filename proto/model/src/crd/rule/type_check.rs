//! Type-checks a rule against its schema, so that a misspelled field is rejected with the CRD instead of with every object.
//!
//! Deviation: Kubernetes infers the type of every expression and rejects more rules. Here the remaining type errors occur during
//! evaluation.

use std::rc::Rc;

use super::RuleLocation;
use crate::Kind;
use crate::crd::schema::{self, Schema};
use crate::schema::{Cardinality, Field, MessageInfo, Type as FieldType, is_scalar};
use crate::text::excerpt;
use cel::pattern::Pattern;
use cel::{Comprehension, Expression, Macro, Operator, Type, Value};

/// The statically known type of a value.
#[derive(Clone)]
pub(crate) enum StaticType<'a> {
    Unknown,
    /// Only the CEL type is known.
    Plain(Type),
    /// A value with a schema. With `is_resource`, it is a resource, which has `apiVersion`, `kind` and `metadata` regardless of the schema.
    WithSchema {
        schema: &'a Schema,
        is_resource: bool,
    },
    /// A part of a built-in kind.
    Message(&'static MessageInfo),
    /// A list or a map in a built-in kind, with the type of its items.
    Collection(Type, Rc<StaticType<'a>>),
    Optional(Rc<StaticType<'a>>),
}

/// The consequence of a type error.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Purpose {
    /// The expression is rejected. Arithmetic is not checked, because stored CRDs and policies must stay valid.
    Validation,
    /// A policy's status gets a warning, in the wording of Kubernetes.
    Warning,
}

/// Checks that an expression can return a value of the type `gives`.
pub(super) fn type_check(
    expression: &Expression,
    site: RuleLocation<'_>,
    is_optional: bool,
    gives: Type,
) -> Result<(), String> {
    let own = StaticType::from_location(site);
    let old = if is_optional {
        own.clone().optional()
    } else {
        own.clone()
    };
    infer_type(expression, vec![own, old], Purpose::Validation)?.require_type(gives)
}

/// Returns the type of an expression, given the types of its variables.
pub(crate) fn infer_type<'a>(
    expression: &Expression,
    variables: Vec<StaticType<'a>>,
    purpose: Purpose,
) -> Result<StaticType<'a>, String> {
    TypeChecker { variables, purpose }.infer(expression)
}

/// Returns the CEL type for a schema, or `None` if it allows several types.
pub(super) fn type_of(schema: &Schema) -> Option<Type> {
    let format = schema.constraints.as_ref().map_or("", |limits| &limits.format);
    Some(
        match (schema.value_type.filter(|_| !schema.int_or_string)?, format) {
            (schema::Type::Array, _) => Type::List,
            (schema::Type::Boolean, _) => Type::Bool,
            (schema::Type::Integer, _) => Type::Int,
            (schema::Type::Number, _) => Type::Double,
            (schema::Type::Object, _) => Type::Map,
            (schema::Type::String, "byte") => Type::Bytes,
            (schema::Type::String, "duration") => Type::Duration,
            (schema::Type::String, "date" | "date-time") => Type::Timestamp,
            (schema::Type::String, _) => Type::Text,
        },
    )
}

impl<'a> StaticType<'a> {
    pub(super) fn from_location(site: RuleLocation<'a>) -> Self {
        Self::WithSchema {
            schema: site.schema,
            is_resource: site.is_root || site.schema.embedded,
        }
    }

    pub(crate) fn from_kind(kind: Kind) -> Self {
        MessageInfo::find(&kind.message_name()).map_or(Self::Unknown, Self::Message)
    }

    fn from_field(field: &Field) -> Self {
        let item = match field.element_type() {
            FieldType::String => Self::Plain(Type::Text),
            FieldType::Bool => Self::Plain(Type::Bool),
            FieldType::Int32 | FieldType::Int64 | FieldType::Uint32 | FieldType::Uint64 => {
                Self::Plain(Type::Int)
            }
            FieldType::Message(message) if !is_scalar(message.info().full_name) => {
                Self::Message(message.info())
            }
            FieldType::Message(_) | FieldType::Bytes | FieldType::Other => Self::Unknown,
        };
        match field.cardinality {
            Cardinality::One => item,
            Cardinality::List => Self::Collection(Type::List, Rc::new(item)),
            Cardinality::Map => Self::Collection(Type::Map, Rc::new(item)),
        }
    }

    fn from_schema(schema: Option<&'a Schema>) -> Self {
        schema.map_or(Self::Unknown, |schema| Self::WithSchema {
            schema,
            is_resource: schema.embedded,
        })
    }

    fn optional(self) -> Self {
        match self {
            Self::Optional(_) => self,
            _ => Self::Optional(Rc::new(self)),
        }
    }

    pub(crate) fn cel_type(&self) -> Option<Type> {
        match self {
            Self::Unknown => None,
            Self::Plain(of) | Self::Collection(of, _) => Some(*of),
            Self::Message(_) => Some(Type::Map),
            Self::WithSchema { schema, .. } => type_of(schema),
            Self::Optional(_) => Some(Type::Optional),
        }
    }

    fn require_type(&self, wanted: Type) -> Result<(), String> {
        match self.cel_type().filter(|of| *of != wanted) {
            Some(of) => Err(format!(
                "it has a value of type {} where {} is needed",
                of.name(),
                wanted.name()
            )),
            None => Ok(()),
        }
    }

    pub(super) fn field(&self, name: &str) -> Result<Self, String> {
        match self {
            Self::Optional(shape) => Ok(shape.field(name)?.optional()),
            Self::WithSchema {
                is_resource: true, ..
            } if name == "metadata" => Ok(Self::Plain(Type::Map)),
            Self::WithSchema {
                is_resource: true, ..
            } if matches!(name, "apiVersion" | "kind") => Ok(Self::Plain(Type::Text)),
            Self::WithSchema { schema, .. }
                if schema.preserve_unknown_fields || schema.field(name).is_some() =>
            {
                Ok(Self::from_schema(schema.field(name)))
            }
            Self::Message(message) if let Some(field) = message.field(name) => Ok(Self::from_field(field)),
            Self::Message(message) if message.reserved.contains(&name) => Ok(Self::Unknown),
            Self::Collection(Type::Map, item) => Ok(Self::clone(item)),
            Self::Unknown | Self::Plain(Type::Map | Type::Optional) => Ok(Self::Unknown),
            Self::WithSchema { .. } | Self::Plain(_) | Self::Message(_) | Self::Collection(..) => Err(
                format!("undefined field '{}': the schema does not have it", excerpt(name)),
            ),
        }
    }

    /// Returns the type of a list item or map value.
    fn item(&self) -> Self {
        match self {
            Self::Optional(shape) => shape.item().optional(),
            Self::WithSchema { schema, .. } => Self::from_schema(
                schema
                    .items
                    .as_deref()
                    .or(schema.additional_properties.as_deref()),
            ),
            Self::Collection(_, item) => Self::clone(item),
            Self::Unknown | Self::Plain(_) | Self::Message(_) => Self::Unknown,
        }
    }

    /// Returns the type inside an optional.
    fn unwrap_optional(&self) -> Self {
        match self {
            Self::Optional(shape) => Self::clone(shape),
            _ => Self::Unknown,
        }
    }
}

struct TypeChecker<'a> {
    /// The types of the variables in scope, by index.
    variables: Vec<StaticType<'a>>,
    purpose: Purpose,
}

impl<'a> TypeChecker<'a> {
    fn check_operands(&self, operator: Operator, left: Type, right: Type) -> Result<(), String> {
        let may_differ = match operator.is_comparison() {
            true => operator == Operator::In || left.is_number() && right.is_number(),
            false => self.purpose == Purpose::Validation || [left, right].contains(&Type::Timestamp),
        };
        if left == right || may_differ {
            return Ok(());
        }
        let (left, symbol, right) = (left.name(), operator.symbol(), right.name());
        Err(match self.purpose {
            Purpose::Validation => format!("no such overload: {left} {symbol} {right}"),
            Purpose::Warning => {
                format!("found no matching overload for '_{symbol}_' applied to '({left}, {right})'")
            }
        })
    }

    fn infer(&mut self, expression: &Expression) -> Result<StaticType<'a>, String> {
        if let Expression::Comprehension(comprehension) = expression {
            return self.infer_comprehension(comprehension);
        }
        if let Expression::Bind { value, body } = expression {
            let value = self.infer(value)?;
            self.variables.push(value);
            let body = self.infer(body);
            self.variables.pop();
            return body;
        }
        let mut parts = Vec::new();
        for part in expression.children() {
            parts.push(self.infer(part)?);
        }
        self.infer_from_children(expression, &parts)
    }

    /// Returns the type of an expression, given the types of its children.
    fn infer_from_children(
        &self,
        expression: &Expression,
        parts: &[StaticType<'a>],
    ) -> Result<StaticType<'a>, String> {
        Ok(match expression {
            Expression::Literal(Value::Null) | Expression::Comprehension(_) | Expression::Bind { .. } => {
                StaticType::Unknown
            }
            Expression::Literal(value) => StaticType::Plain(value.type_of()),
            Expression::Variable(place) => self.variables[*place].clone(),
            Expression::List(_) => StaticType::Plain(Type::List),
            Expression::Map(_) => StaticType::Plain(Type::Map),
            Expression::Field {
                name,
                is_optional: true,
                ..
            } => parts[0].field(name)?.optional(),
            Expression::Field { name, .. } => parts[0].field(name)?,
            Expression::Has { name, .. } => parts[0].field(name).map(|_| StaticType::Plain(Type::Bool))?,
            Expression::Index {
                is_optional: true, ..
            } => parts[0].item().optional(),
            Expression::Index { .. } => parts[0].item(),
            Expression::Not(_) | Expression::Logic { .. } => {
                parts.iter().try_for_each(|part| part.require_type(Type::Bool))?;
                StaticType::Plain(Type::Bool)
            }
            Expression::Negate(_) => parts[0].clone(),
            Expression::Binary(operator, ..) => {
                if let (Some(left), Some(right)) = (parts[0].cel_type(), parts[1].cel_type()) {
                    self.check_operands(*operator, left, right)?;
                }
                match operator.is_comparison() {
                    true => StaticType::Plain(Type::Bool),
                    false => StaticType::Unknown,
                }
            }
            Expression::Conditional(_) => parts[0].require_type(Type::Bool).map(|()| StaticType::Unknown)?,
            Expression::Call(function, arguments) => match (function.name, arguments.get(1)) {
                ("value" | "orValue", _) => parts[0].unwrap_optional(),
                ("matches" | "find" | "findAll", Some(Expression::Literal(Value::Text(pattern)))) => {
                    Pattern::parse(pattern).map(|_| {
                        function
                            .result_type
                            .map_or(StaticType::Unknown, StaticType::Plain)
                    })?
                }
                _ => function
                    .result_type
                    .map_or(StaticType::Unknown, StaticType::Plain),
            },
        })
    }

    fn infer_comprehension(&mut self, comprehension: &Comprehension) -> Result<StaticType<'a>, String> {
        let (of, outside) = (self.infer(&comprehension.range)?, self.variables.len());
        match of.cel_type() {
            _ if comprehension.has_two_variables => self.variables.extend([StaticType::Unknown, of.item()]),
            Some(Type::Optional) => self.variables.push(of.unwrap_optional()),
            Some(Type::List) => self.variables.push(of.item()),
            _ => self.variables.push(StaticType::Unknown),
        }
        if let Some(condition) = &comprehension.condition {
            self.infer(condition)?.require_type(Type::Bool)?;
        }
        let body = self.infer(&comprehension.body)?;
        self.variables.truncate(outside);
        Ok(match comprehension.kind {
            Macro::All | Macro::Exists | Macro::ExistsOne => body
                .require_type(Type::Bool)
                .map(|()| StaticType::Plain(Type::Bool))?,
            Macro::Filter if of.cel_type() == Some(Type::List) => {
                body.require_type(Type::Bool).map(|()| of)?
            }
            Macro::SortBy if of.cel_type() == Some(Type::List) => of,
            Macro::Filter | Macro::ToList | Macro::SortBy => StaticType::Plain(Type::List),
            Macro::ToMap | Macro::ToEntries => StaticType::Plain(Type::Map),
            Macro::Optional | Macro::FlatOptional => StaticType::Plain(Type::Optional),
        })
    }
}
