//! Type-checks a rule against its schema, so that a misspelled field is rejected with the CRD instead of with every object.
//!
//! Deviation: Kubernetes infers the type of every expression and rejects more rules. Here the remaining type errors occur during
//! evaluation.

use std::rc::Rc;

use super::Site;
use crate::custom::schema::{self, Schema};
use crate::text::shown;
use cel::pattern::Pattern;
use cel::{Expression, Loop, Operator, Over, Type, Value};

/// The statically known type of a value.
#[derive(Clone)]
pub(super) enum Shape<'a> {
    Unknown,
    /// Only the CEL type is known.
    Of(Type),
    /// A value with a schema. With `is_whole`, it is a resource, which has `apiVersion`, `kind` and `metadata` regardless of the schema.
    Part {
        schema: &'a Schema,
        is_whole: bool,
    },
    Optional(Rc<Shape<'a>>),
}

/// Checks that an expression can return a value of the type `gives`.
pub(super) fn check(
    expression: &Expression,
    site: Site<'_>,
    is_optional: bool,
    gives: Type,
) -> Result<(), String> {
    let own = Shape::of_site(site);
    let old = if is_optional {
        own.clone().optional()
    } else {
        own.clone()
    };
    Variables(vec![own, old]).shape(expression)?.must_be(gives)
}

/// Returns the CEL type for a schema, or `None` if it allows several types.
pub(super) fn type_of(schema: &Schema) -> Option<Type> {
    let format = schema.limits.as_ref().map_or("", |limits| &limits.format);
    Some(match (schema.of.filter(|_| !schema.int_or_string)?, format) {
        (schema::Type::Array, _) => Type::List,
        (schema::Type::Boolean, _) => Type::Bool,
        (schema::Type::Integer, _) => Type::Int,
        (schema::Type::Number, _) => Type::Double,
        (schema::Type::Object, _) => Type::Map,
        (schema::Type::String, "byte") => Type::Bytes,
        (schema::Type::String, "duration") => Type::Duration,
        (schema::Type::String, "date" | "date-time") => Type::Timestamp,
        (schema::Type::String, _) => Type::Text,
    })
}

impl<'a> Shape<'a> {
    pub(super) fn of_site(site: Site<'a>) -> Self {
        Self::Part {
            schema: site.schema,
            is_whole: site.is_root || site.schema.embedded,
        }
    }

    fn part(schema: Option<&'a Schema>) -> Self {
        schema.map_or(Self::Unknown, |schema| Self::Part {
            schema,
            is_whole: schema.embedded,
        })
    }

    fn optional(self) -> Self {
        match self {
            Self::Optional(_) => self,
            _ => Self::Optional(Rc::new(self)),
        }
    }

    fn of(&self) -> Option<Type> {
        match self {
            Self::Unknown => None,
            Self::Of(of) => Some(*of),
            Self::Part { schema, .. } => type_of(schema),
            Self::Optional(_) => Some(Type::Optional),
        }
    }

    fn must_be(&self, wanted: Type) -> Result<(), String> {
        match self.of().filter(|of| *of != wanted) {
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
            Self::Part { is_whole: true, .. } if name == "metadata" => Ok(Self::Of(Type::Map)),
            Self::Part { is_whole: true, .. } if matches!(name, "apiVersion" | "kind") => {
                Ok(Self::Of(Type::Text))
            }
            Self::Part { schema, .. } if schema.preserves || schema.field(name).is_some() => {
                Ok(Self::part(schema.field(name)))
            }
            Self::Unknown | Self::Of(Type::Map | Type::Optional) => Ok(Self::Unknown),
            Self::Part { .. } | Self::Of(_) => {
                Err(format!("the schema has no field `{}` there", shown(name)))
            }
        }
    }

    /// Returns the type of a list item or map value.
    fn item(&self) -> Self {
        match self {
            Self::Optional(shape) => shape.item().optional(),
            Self::Part { schema, .. } => Self::part(schema.items.as_deref().or(schema.others.as_deref())),
            Self::Unknown | Self::Of(_) => Self::Unknown,
        }
    }

    /// Returns the type inside an optional.
    fn within(&self) -> Self {
        match self {
            Self::Optional(shape) => Self::clone(shape),
            _ => Self::Unknown,
        }
    }
}

/// The types of the variables in scope, by index.
struct Variables<'a>(Vec<Shape<'a>>);

impl<'a> Variables<'a> {
    fn shape(&mut self, expression: &Expression) -> Result<Shape<'a>, String> {
        if let Expression::Loop(looped) = expression {
            return self.looped(looped);
        }
        if let Expression::Bind { value, body } = expression {
            let value = self.shape(value)?;
            self.0.push(value);
            let body = self.shape(body);
            self.0.pop();
            return body;
        }
        let mut parts = Vec::new();
        for part in expression.parts() {
            parts.push(self.shape(part)?);
        }
        self.above(expression, &parts)
    }

    /// Returns the type of an expression, given the types of its children.
    fn above(&self, expression: &Expression, parts: &[Shape<'a>]) -> Result<Shape<'a>, String> {
        Ok(match expression {
            Expression::Literal(Value::Null) | Expression::Loop(_) | Expression::Bind { .. } => {
                Shape::Unknown
            }
            Expression::Literal(value) => Shape::Of(value.of()),
            Expression::Variable(place) => self.0[*place].clone(),
            Expression::List(_) => Shape::Of(Type::List),
            Expression::Map(_) => Shape::Of(Type::Map),
            Expression::Field {
                name,
                is_optional: true,
                ..
            } => parts[0].field(name)?.optional(),
            Expression::Field { name, .. } => parts[0].field(name)?,
            Expression::Has { name, .. } => parts[0].field(name).map(|_| Shape::Of(Type::Bool))?,
            Expression::Index {
                is_optional: true, ..
            } => parts[0].item().optional(),
            Expression::Index { .. } => parts[0].item(),
            Expression::Not(_) | Expression::Logic { .. } => {
                parts.iter().try_for_each(|part| part.must_be(Type::Bool))?;
                Shape::Of(Type::Bool)
            }
            Expression::Negative(_) => parts[0].clone(),
            Expression::Binary(operator, ..) if operator.compares() => {
                if let (Some(left), Some(right)) = (parts[0].of(), parts[1].of())
                    && *operator != Operator::In
                    && left != right
                    && !(left.is_number() && right.is_number())
                {
                    return Err(format!(
                        "no such overload: {} {} {}",
                        left.name(),
                        operator.sign(),
                        right.name()
                    ));
                }
                Shape::Of(Type::Bool)
            }
            Expression::Binary(..) => Shape::Unknown,
            Expression::Choice(_) => parts[0].must_be(Type::Bool).map(|()| Shape::Unknown)?,
            Expression::Call(function, arguments) => match (function.name, arguments.get(1)) {
                ("value" | "orValue", _) => parts[0].within(),
                ("matches" | "find" | "findAll", Some(Expression::Literal(Value::Text(pattern)))) => {
                    Pattern::parse(pattern).map(|_| function.gives.map_or(Shape::Unknown, Shape::Of))?
                }
                _ => function.gives.map_or(Shape::Unknown, Shape::Of),
            },
        })
    }

    fn looped(&mut self, looped: &Loop) -> Result<Shape<'a>, String> {
        let (of, outside) = (self.shape(&looped.of)?, self.0.len());
        match of.of() {
            _ if looped.has_two => self.0.extend([Shape::Unknown, of.item()]),
            Some(Type::Optional) => self.0.push(of.within()),
            Some(Type::List) => self.0.push(of.item()),
            _ => self.0.push(Shape::Unknown),
        }
        if let Some(condition) = &looped.condition {
            self.shape(condition)?.must_be(Type::Bool)?;
        }
        let body = self.shape(&looped.body)?;
        self.0.truncate(outside);
        Ok(match looped.over {
            Over::All | Over::Exists | Over::ExistsOne => {
                body.must_be(Type::Bool).map(|()| Shape::Of(Type::Bool))?
            }
            Over::Filter if of.of() == Some(Type::List) => body.must_be(Type::Bool).map(|()| of)?,
            Over::SortBy if of.of() == Some(Type::List) => of,
            Over::Filter | Over::ToList | Over::SortBy => Shape::Of(Type::List),
            Over::ToMap | Over::ToEntries => Shape::Of(Type::Map),
            Over::Optional | Over::FlatOptional => Shape::Of(Type::Optional),
        })
    }
}
