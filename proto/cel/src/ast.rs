//! The syntax tree of a parsed expression.

use std::sync::Arc;

use super::Value;
use super::library::Function;

type Operand = Box<Expression>;

/// A node of the syntax tree.
#[derive(Clone, Debug)]
pub enum Expression {
    /// A constant.
    Literal(Value),
    /// A variable, by its index in the scope: the caller's variables first, then loop variables, outermost first.
    Variable(usize),
    /// A list literal. The flag marks an optional item, `[?a]`, which is included only if it has a value.
    List(Vec<(Expression, bool)>),
    /// A map literal. The flag marks an optional entry, `{?a: b}`.
    Map(Vec<(Expression, Expression, bool)>),
    /// A field selection: `a.b` or `a.?b`.
    Field {
        /// The operand `a`.
        operand: Operand,
        /// The field name `b`.
        name: Arc<str>,
        /// Whether the selection is `a.?b`.
        is_optional: bool,
    },
    /// `has(a.b)`.
    Has {
        /// The operand `a`.
        operand: Operand,
        /// The field name `b`.
        name: Arc<str>,
    },
    /// An index operation: `a[b]` or `a[?b]`.
    Index {
        /// The operand `a`.
        operand: Operand,
        /// The index or key `b`.
        index: Operand,
        /// Whether the operation is `a[?b]`.
        is_optional: bool,
    },
    /// `!a`.
    Not(Operand),
    /// `-a`.
    Negate(Operand),
    /// A comparison or an arithmetic operation.
    Binary(Operator, Operand, Operand),
    /// A chain of logical ORs or of logical ANDs.
    Logic {
        /// The operand value that determines the result: true for OR, false for AND.
        short_circuit_value: bool,
        /// The operands.
        parts: Vec<Expression>,
    },
    /// `a ? b : c`.
    Conditional(Box<[Expression; 3]>),
    /// A function or method call. The receiver of a method is the first argument.
    Call(Function, Vec<Expression>),
    /// A comprehension macro.
    Comprehension(Box<Comprehension>),
    /// `cel.bind(name, value, body)`.
    Bind {
        /// The value of the new variable.
        value: Operand,
        /// The expression in which the variable is in scope.
        body: Operand,
    },
}

/// A binary operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    /// `==`
    Equal,
    /// `!=`
    NotEqual,
    /// `<`
    Less,
    /// `<=`
    LessOrEqual,
    /// `>`
    Greater,
    /// `>=`
    GreaterOrEqual,
    /// `in`
    In,
    /// `+`
    Add,
    /// `-`
    Subtract,
    /// `*`
    Multiply,
    /// `/`
    Divide,
    /// `%`
    Remainder,
}

impl Operator {
    /// The operators by precedence, lowest first.
    pub(crate) const BY_PRECEDENCE: [&[Self]; 3] = [
        &[
            Self::Equal,
            Self::NotEqual,
            Self::Less,
            Self::LessOrEqual,
            Self::Greater,
            Self::GreaterOrEqual,
            Self::In,
        ],
        &[Self::Add, Self::Subtract],
        &[Self::Multiply, Self::Divide, Self::Remainder],
    ];

    /// Returns the operator's symbol in CEL source.
    pub fn symbol(self) -> &'static str {
        match self {
            Self::Equal => "==",
            Self::NotEqual => "!=",
            Self::Less => "<",
            Self::LessOrEqual => "<=",
            Self::Greater => ">",
            Self::GreaterOrEqual => ">=",
            Self::In => "in",
            Self::Add => "+",
            Self::Subtract => "-",
            Self::Multiply => "*",
            Self::Divide => "/",
            Self::Remainder => "%",
        }
    }

    /// Whether the result is a boolean.
    pub fn is_comparison(self) -> bool {
        Self::BY_PRECEDENCE[0].contains(&self)
    }
}

/// A comprehension: a macro that declares variables, such as `a.all(x, x > 0)`.
#[derive(Clone, Debug)]
pub struct Comprehension {
    /// The macro.
    pub kind: Macro,
    /// The list, map or optional to iterate over.
    pub range: Expression,
    /// Whether the macro binds the index or key and also the value. Otherwise it binds only a list item or a map key.
    pub has_two_variables: bool,
    /// The filter that selects the items for `body`.
    pub condition: Option<Expression>,
    /// The expression that is evaluated for each item.
    pub body: Expression,
}

/// The macro of a comprehension, which determines how the results of its body are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Macro {
    /// `all`.
    All,
    /// `exists`.
    Exists,
    /// `exists_one` and `existsOne`.
    ExistsOne,
    /// `filter`.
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
    /// Returns the direct subexpressions.
    pub fn children(&self) -> Vec<&Self> {
        match self {
            Self::Literal(_) | Self::Variable(_) => Vec::new(),
            Self::List(items) => items.iter().map(|(item, _)| item).collect(),
            Self::Map(entries) => entries.iter().flat_map(|(key, value, _)| [key, value]).collect(),
            Self::Field { operand: of, .. }
            | Self::Has { operand: of, .. }
            | Self::Not(of)
            | Self::Negate(of) => vec![of],
            Self::Index {
                operand: one,
                index: other,
                ..
            }
            | Self::Bind {
                value: one,
                body: other,
            }
            | Self::Binary(_, one, other) => vec![one, other],
            Self::Logic { parts, .. } | Self::Call(_, parts) => parts.iter().collect(),
            Self::Conditional(parts) => parts.iter().collect(),
            Self::Comprehension(it) => [&it.range, &it.body].into_iter().chain(&it.condition).collect(),
        }
    }

    /// Whether the expression refers to the variable with this index.
    pub fn uses_variable(&self, variable: usize) -> bool {
        matches!(self, Self::Variable(place) if *place == variable)
            || self
                .children()
                .into_iter()
                .any(|part| part.uses_variable(variable))
    }
}
