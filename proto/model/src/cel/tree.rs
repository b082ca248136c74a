//! An expression, read.

use std::sync::Arc;

use super::Value;
use super::library::Function;

type Below = Box<Expression>;

#[derive(Clone, Debug)]
pub(crate) enum Expression {
    Literal(Value),
    /// By its place among those that are known there: the caller's, then those of loops, the outermost first.
    Variable(usize),
    /// Items, and whether each is there only if it has a value: `[?a]`.
    List(Vec<(Expression, bool)>),
    /// Keys and values, likewise.
    Map(Vec<(Expression, Expression, bool)>),
    /// `a.b`; optional: `a.?b`.
    Field {
        of: Below,
        name: Arc<str>,
        is_optional: bool,
    },
    /// `has(a.b)`.
    Has {
        of: Below,
        name: Arc<str>,
    },
    /// `a[b]`; optional: `a[?b]`.
    Index {
        of: Below,
        index: Below,
        is_optional: bool,
    },
    Not(Below),
    Negative(Below),
    Binary(Operator, Below, Below),
    /// `||` where one that is true decides, `&&` where one that is false does.
    Logic {
        decides: bool,
        parts: Vec<Expression>,
    },
    /// `a ? b : c`.
    Choice(Box<[Expression; 3]>),
    /// What a method is called on is the first argument.
    Call(Function, Vec<Expression>),
    Loop(Box<Loop>),
    /// `cel.bind(name, value, body)`.
    Bind {
        value: Below,
        body: Below,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operator {
    Equal,
    Unequal,
    Less,
    AtMost,
    Greater,
    AtLeast,
    In,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

impl Operator {
    /// Those that bind least first.
    pub(super) const RANKS: [&[Self]; 3] = [
        &[
            Self::Equal,
            Self::Unequal,
            Self::Less,
            Self::AtMost,
            Self::Greater,
            Self::AtLeast,
            Self::In,
        ],
        &[Self::Add, Self::Subtract],
        &[Self::Multiply, Self::Divide, Self::Remainder],
    ];

    pub(crate) fn sign(self) -> &'static str {
        match self {
            Self::Equal => "==",
            Self::Unequal => "!=",
            Self::Less => "<",
            Self::AtMost => "<=",
            Self::Greater => ">",
            Self::AtLeast => ">=",
            Self::In => "in",
            Self::Add => "+",
            Self::Subtract => "-",
            Self::Multiply => "*",
            Self::Divide => "/",
            Self::Remainder => "%",
        }
    }

    /// Whether it gives true or false.
    pub(crate) fn compares(self) -> bool {
        Self::RANKS[0].contains(&self)
    }
}

/// A macro with variables of its own: `a.all(x, x > 0)`.
#[derive(Clone, Debug)]
pub(crate) struct Loop {
    pub(crate) over: Over,
    pub(crate) of: Expression,
    /// Its variables are index or key, and value. Else there is one: an item of a list, a key of a map.
    pub(crate) has_two: bool,
    /// Which items count.
    pub(crate) condition: Option<Expression>,
    pub(crate) body: Expression,
}

/// What a loop makes of what its body gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Over {
    All,
    Exists,
    ExistsOne,
    Filter,
    /// `map` and `transformList`.
    ToList,
    /// `transformMap`.
    ToMap,
    /// `transformMapEntry`.
    ToEntries,
    /// `sortBy`.
    SortBy,
    /// `optMap`.
    Optional,
    /// `optFlatMap`.
    FlatOptional,
}

impl Expression {
    /// What it is made of.
    pub(crate) fn parts(&self) -> Vec<&Self> {
        match self {
            Self::Literal(_) | Self::Variable(_) => Vec::new(),
            Self::List(items) => items.iter().map(|(item, _)| item).collect(),
            Self::Map(entries) => entries.iter().flat_map(|(key, value, _)| [key, value]).collect(),
            Self::Field { of, .. } | Self::Has { of, .. } | Self::Not(of) | Self::Negative(of) => vec![of],
            Self::Index {
                of: one,
                index: other,
                ..
            }
            | Self::Bind {
                value: one,
                body: other,
            }
            | Self::Binary(_, one, other) => vec![one, other],
            Self::Logic { parts, .. } | Self::Call(_, parts) => parts.iter().collect(),
            Self::Choice(parts) => parts.iter().collect(),
            Self::Loop(it) => [&it.of, &it.body].into_iter().chain(&it.condition).collect(),
        }
    }

    /// Whether the variable of this place stands in it.
    pub(crate) fn uses(&self, variable: usize) -> bool {
        matches!(self, Self::Variable(place) if *place == variable)
            || self.parts().into_iter().any(|part| part.uses(variable))
    }
}
