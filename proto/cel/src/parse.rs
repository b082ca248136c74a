//! Parses tokens into a syntax tree (langdef.md, "Syntax" and "Macros"), and resolves variables and functions.

use super::ast::{Comprehension, Expression, Macro, Operator};
use super::lexer::{Token, tokenize};
use super::library::Function;
use super::{Type, Value};
use crate::InvalidValue;
use crate::text::excerpt;

/// Maximum length of one expression, approximately Kubernetes' limit.
const TEXT_BYTES_MAX: usize = 100_000;
/// Maximum nesting of brackets. The parser uses about a dozen stack frames per level.
const NESTING_MAX: usize = 32;
/// Maximum height of the syntax tree; `a + b + c` and `a.b.c` have three levels. Traversal uses a few stack frames per level.
const HEIGHT_MAX: usize = 100;

/// The fields of a `JSONPatch{...}` literal.
const JSON_PATCH_FIELDS: [&str; 4] = ["op", "path", "from", "value"];

/// The syntax and the libraries that an expression can use. Each dialect includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dialect {
    /// The validation rules of CRDs.
    Rules,
    /// Admission policies and match conditions: adds the methods of `authorizer`.
    Admission,
    /// Mutations: adds `jsonpatch.escapeKey` and the literals `Object{...}` and `JSONPatch{...}`, which evaluate to maps.
    Mutation,
}

/// An expression and the height of its tree.
struct Subtree(Expression, usize);

type ParseResult<T = Subtree> = Result<T, String>;

struct Parser<'a> {
    /// The remaining tokens, in reverse order.
    tokens: Vec<(Token<'a>, &'a str)>,
    variables: Vec<&'a str>,
    nesting: usize,
    dialect: Dialect,
}

/// Parses an expression with the given variables in scope.
pub fn parse(text: &str, variables: &[&str]) -> Result<Expression, InvalidValue> {
    parse_dialect(text, variables, Dialect::Rules)
}

/// Like [`parse`], in any dialect. The name of a variable may have two parts, such as `variables.replicas`.
pub fn parse_dialect(text: &str, variables: &[&str], dialect: Dialect) -> Result<Expression, InvalidValue> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(InvalidValue(format!("it has more than {TEXT_BYTES_MAX} bytes")));
    }
    let mut parser = Parser {
        tokens: tokenize(text)?.into_iter().rev().collect(),
        variables: variables.to_vec(),
        nesting: 0,
        dialect,
    };
    let subtree = parser.expression()?;
    match parser.tokens.is_empty() {
        true => Ok(subtree.0),
        false => parser.expected("an operator").map_err(InvalidValue),
    }
}

/// Creates a node whose tallest child has the given height, and enforces the height limit.
fn parent_node(height: usize, expression: Expression) -> ParseResult {
    match height < HEIGHT_MAX {
        true => Ok(Subtree(expression, height + 1)),
        false => Err(format!("it has more than {HEIGHT_MAX} nested operations")),
    }
}

fn split_heights(all: Vec<Subtree>) -> (Vec<Expression>, usize) {
    let height = all.iter().map(|subtree| subtree.1).max().unwrap_or_default();
    (all.into_iter().map(|subtree| subtree.0).collect(), height)
}

impl<'a> Parser<'a> {
    fn expected<T>(&self, what: &str) -> ParseResult<T> {
        Err(match self.tokens.last() {
            Some((_, rest)) => format!("Syntax error: {what} is expected at `{}`", excerpt(rest)),
            None => format!("Syntax error: {what} is expected at its end"),
        })
    }

    fn peek(&self, count: usize) -> Option<&Token<'a>> {
        self.tokens.iter().rev().nth(count).map(|(token, _)| token)
    }

    fn is_symbol_at(&self, count: usize, sign: &str) -> bool {
        matches!(self.peek(count), Some(Token::Symbol(found)) if *found == sign)
    }

    fn eat(&mut self, sign: &str) -> bool {
        self.is_symbol_at(0, sign) && self.tokens.pop().is_some()
    }

    fn expect_symbol(&mut self, sign: &str) -> ParseResult<()> {
        match self.eat(sign) {
            true => Ok(()),
            false => self.expected(&format!("`{sign}`")),
        }
    }

    fn identifier(&mut self) -> ParseResult<&'a str> {
        let Some(&Token::Identifier(word)) = self.peek(0) else {
            return self.expected("a name");
        };
        self.tokens.pop();
        Ok(word)
    }

    fn expression(&mut self) -> ParseResult {
        self.nesting += 1;
        if self.nesting > NESTING_MAX {
            return Err(format!("it is nested deeper than {NESTING_MAX} levels"));
        }
        // `a ? b : c ? d : e` is parsed as a chain, which does not count as nesting.
        let mut cases = Vec::new();
        let mut last = self.logic(true)?;
        while self.eat("?") {
            cases.push((last, self.logic(true)?));
            self.expect_symbol(":")?;
            last = self.logic(true)?;
        }
        while let Some((condition, then)) = cases.pop() {
            let height = condition.1.max(then.1).max(last.1);
            last = parent_node(
                height,
                Expression::Conditional(Box::new([condition.0, then.0, last.0])),
            )?;
        }
        self.nesting -= 1;
        Ok(last)
    }

    fn logic(&mut self, decides: bool) -> ParseResult {
        let mut parts = Vec::new();
        while parts.is_empty() || self.eat(if decides { "||" } else { "&&" }) {
            parts.push(if decides {
                self.logic(false)?
            } else {
                self.binary(0)?
            });
        }
        if parts.len() == 1 {
            return Ok(parts.remove(0));
        }
        let (parts, height) = split_heights(parts);
        parent_node(
            height,
            Expression::Logic {
                short_circuit_value: decides,
                parts,
            },
        )
    }

    fn binary(&mut self, rank: usize) -> ParseResult {
        let Some(operators) = Operator::BY_PRECEDENCE.get(rank) else {
            return self.unary();
        };
        let mut left = self.binary(rank + 1)?;
        while let Some(operator) = operators.iter().find(|operator| self.eat(operator.symbol())) {
            let right = self.binary(rank + 1)?;
            let both = Expression::Binary(*operator, Box::new(left.0), Box::new(right.0));
            left = parent_node(left.1.max(right.1), both)?;
        }
        Ok(left)
    }

    fn unary(&mut self) -> ParseResult {
        let mut signs: Vec<fn(_) -> _> = Vec::new();
        loop {
            if self.eat("!") {
                signs.push(Expression::Not);
            } else if !matches!(self.peek(1), Some(Token::Integer(_))) && self.eat("-") {
                signs.push(Expression::Negate);
            } else {
                break;
            }
        }
        let mut subtree = self.primary()?;
        while self.is_symbol_at(0, ".") || self.is_symbol_at(0, "[") {
            subtree = self.member(subtree)?;
        }
        let mut signs = signs.into_iter().rev();
        signs.try_fold(subtree, |subtree, sign| {
            parent_node(subtree.1, sign(Box::new(subtree.0)))
        })
    }

    fn member(&mut self, Subtree(of, height): Subtree) -> ParseResult {
        if self.eat("[") {
            let is_optional = self.eat("?");
            let Subtree(index, other) = self.expression()?;
            self.expect_symbol("]")?;
            let (of, index) = (Box::new(of), Box::new(index));
            return parent_node(
                height.max(other),
                Expression::Index {
                    operand: of,
                    index,
                    is_optional,
                },
            );
        }
        self.expect_symbol(".")?;
        let is_optional = self.eat("?");
        let name = self.identifier()?;
        if is_optional || !self.eat("(") {
            let (of, name) = (Box::new(of), unescape_field_name(name).into());
            return parent_node(
                height,
                Expression::Field {
                    operand: of,
                    name,
                    is_optional,
                },
            );
        }
        let over = match name {
            "all" => Macro::All,
            "exists" => Macro::Exists,
            "exists_one" | "existsOne" => Macro::ExistsOne,
            "filter" => Macro::Filter,
            "map" | "transformList" => Macro::ToList,
            "transformMap" => Macro::ToMap,
            "transformMapEntry" => Macro::ToEntries,
            "sortBy" => Macro::SortBy,
            "optMap" => Macro::Optional,
            "optFlatMap" => Macro::FlatOptional,
            _ => return self.call(name, Some(Subtree(of, height))),
        };
        self.comprehension(name, over, Subtree(of, height))
    }

    /// Parses a comprehension macro after its opening parenthesis.
    fn comprehension(&mut self, name: &str, over: Macro, of: Subtree) -> ParseResult {
        let outside = self.variables.len();
        let may_have_two = matches!(over, Macro::All | Macro::Exists | Macro::ExistsOne);
        let has_two = name.starts_with("transform")
            || may_have_two
                && self.is_symbol_at(3, ",")
                && self.is_symbol_at(1, ",")
                && matches!(self.peek(2), Some(Token::Identifier(_)));
        for _ in 0..=usize::from(has_two) {
            let variable = self.identifier()?;
            self.variables.push(variable);
            self.expect_symbol(",")?;
        }
        let (mut body, mut condition) = (self.expression()?, None);
        if matches!(over, Macro::ToList | Macro::ToMap | Macro::ToEntries) && self.eat(",") {
            condition = Some(std::mem::replace(&mut body, self.expression()?));
        }
        self.expect_symbol(")")?;
        self.variables.truncate(outside);
        let height =
            of.1.max(body.1)
                .max(condition.as_ref().map_or(0, |subtree| subtree.1));
        let looped = Comprehension {
            kind: over,
            range: of.0,
            has_two_variables: has_two,
            condition: condition.map(|subtree| subtree.0),
            body: body.0,
        };
        parent_node(height, Expression::Comprehension(Box::new(looped)))
    }

    /// Parses a function or method call after its opening parenthesis.
    fn call(&mut self, name: &str, of: Option<Subtree>) -> ParseResult {
        // Resolve the function first. Otherwise the arguments of an unsupported macro would be reported as unknown variables.
        let function = Function::look_up(name, of.is_some(), self.dialect)?;
        let arguments = self.comma_separated(")", Self::expression)?;
        function.check_arity(arguments.len())?;
        let (arguments, height) = split_heights(of.into_iter().chain(arguments).collect());
        parent_node(height, Expression::Call(function, arguments))
    }

    /// Parses a comma-separated list up to the closing bracket `end`.
    fn comma_separated<T>(
        &mut self,
        end: &str,
        one: impl Fn(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<Vec<T>> {
        let mut all = Vec::new();
        while !self.eat(end) {
            all.push(one(self)?);
            if !self.eat(",") {
                self.expect_symbol(end)?;
                break;
            }
        }
        Ok(all)
    }

    fn primary(&mut self) -> ParseResult {
        if self.eat("(") {
            let subtree = self.expression()?;
            self.expect_symbol(")")?;
            return Ok(subtree);
        }
        if self.eat("[") {
            let items = self.comma_separated("]", |parser| Ok((parser.eat("?"), parser.expression()?)))?;
            let height = items.iter().map(|(_, item)| item.1).max();
            let items = items.into_iter().map(|(is_optional, item)| (item.0, is_optional));
            return parent_node(height.unwrap_or_default(), Expression::List(items.collect()));
        }
        if self.eat("{") {
            return self.map();
        }
        let sign = if self.eat("-") { -1 } else { 1 };
        let value = match self.peek(0) {
            Some(Token::Identifier(_)) => return self.name_expression(),
            Some(Token::Literal(value)) => value.clone(),
            Some(Token::Integer(whole)) => match i64::try_from(sign * i128::from(*whole)) {
                Ok(whole) => Value::Int(whole),
                Err(_) => return self.expected("an integer that fits in 64 bits"),
            },
            Some(Token::Symbol(_)) | None => return self.expected("a value"),
        };
        self.tokens.pop();
        parent_node(0, Expression::Literal(value))
    }

    fn map(&mut self) -> ParseResult {
        let entries = self.comma_separated("}", |parser| {
            let (is_optional, key) = (parser.eat("?"), parser.expression()?);
            parser.expect_symbol(":")?;
            Ok((key, parser.expression()?, is_optional))
        })?;
        let height = entries.iter().map(|(key, value, _)| key.1.max(value.1)).max();
        let entries = entries
            .into_iter()
            .map(|(key, value, is_optional)| (key.0, value.0, is_optional));
        parent_node(height.unwrap_or_default(), Expression::Map(entries.collect()))
    }

    /// Parses a variable, a type, or a function call with an optional library prefix.
    fn name_expression(&mut self) -> ParseResult {
        let name = self.identifier()?;
        if self.eat("(") {
            return match name {
                "has" => self.has(),
                name => self.call(name, None),
            };
        }
        if let Some(place) = self.variable(name) {
            return parent_node(0, Expression::Variable(place));
        }
        if self.dialect == Dialect::Mutation && matches!(name, "Object" | "JSONPatch") {
            return self.object_literal(name);
        }
        if let Some(of) = self.type_name(name) {
            return parent_node(0, Expression::Literal(Value::Type(of)));
        }
        if self.is_symbol_at(2, "(") && self.eat(".") {
            let name = format!("{name}.{}", self.identifier()?);
            self.expect_symbol("(")?;
            return match name.as_str() {
                "cel.bind" => self.bind(),
                name => self.call(name, None),
            };
        }
        let name = match self.peek(1) {
            Some(Token::Identifier(field)) if name == "variables" => format!("{name}.{field}"),
            _ => name.to_owned(),
        };
        Err(format!(
            "`{}` is not a declared variable; available: {}",
            excerpt(&name),
            self.variables.join(", ")
        ))
    }

    /// Resolves the innermost variable that begins with `first`, and reads the second part of its name if it has one.
    fn variable(&mut self, first: &str) -> Option<usize> {
        let second = match self.peek(1) {
            Some(&Token::Identifier(second)) if self.is_symbol_at(0, ".") => second,
            _ => "",
        };
        let mut names = self.variables.iter();
        let place =
            names.rposition(|known| *known == first || known.split_once('.') == Some((first, second)))?;
        if self.variables[place] != first {
            self.tokens.truncate(self.tokens.len() - 2);
        }
        Some(place)
    }

    /// Parses `Object.spec{replicas: 2}` or `JSONPatch{op: "remove", path: "/a"}` after the first word.
    fn object_literal(&mut self, first: &str) -> ParseResult {
        let is_patch = first == "JSONPatch";
        while !is_patch && self.eat(".") {
            self.identifier()?;
        }
        self.expect_symbol("{")?;
        let fields = self.comma_separated("}", |parser| {
            let (is_optional, name) = (parser.eat("?"), parser.identifier()?);
            if is_patch && !JSON_PATCH_FIELDS.contains(&name) {
                let known = JSON_PATCH_FIELDS.join(", ");
                return Err(format!(
                    "JSONPatch has no field `{}`; available: {known}",
                    excerpt(name)
                ));
            }
            parser.expect_symbol(":")?;
            Ok((name, parser.expression()?, is_optional))
        })?;
        let height = fields.iter().map(|(_, value, _)| value.1).max();
        let entries = fields.into_iter().map(|(name, value, is_optional)| {
            let key = Expression::Literal(Value::string(&unescape_field_name(name)));
            (key, value.0, is_optional)
        });
        parent_node(height.unwrap_or(1), Expression::Map(entries.collect()))
    }

    /// Reads the rest of a type's name, which has up to three parts: `int`, `net.IP`, `google.protobuf.Duration`.
    fn type_name(&mut self, first: &str) -> Option<Type> {
        let mut name = first.to_owned();
        for consumed in [0, 2, 4] {
            if let Some(of) = Type::from_name(&name) {
                self.tokens.truncate(self.tokens.len() - consumed);
                return Some(of);
            }
            match self.peek(consumed + 1) {
                Some(Token::Identifier(word)) if self.is_symbol_at(consumed, ".") => {
                    name = format!("{name}.{word}")
                }
                _ => break,
            }
        }
        None
    }

    /// Reads the arguments of `cel.bind`. The variable is in scope only in the last one.
    fn bind(&mut self) -> ParseResult {
        let variable = self.identifier()?;
        self.expect_symbol(",")?;
        let value = self.expression()?;
        self.expect_symbol(",")?;
        self.variables.push(variable);
        let body = self.expression()?;
        self.variables.pop();
        self.expect_symbol(")")?;
        let height = value.1.max(body.1);
        let (value, body) = (Box::new(value.0), Box::new(body.0));
        parent_node(height, Expression::Bind { value, body })
    }

    fn has(&mut self) -> ParseResult {
        let Subtree(argument, height) = self.expression()?;
        let test = match argument {
            Expression::Field { operand, name, .. } => Expression::Has { operand, name },
            // `has(variables.name)`: a declared variable is always present.
            Expression::Variable(place) if self.variables[place].contains('.') => {
                Expression::Literal(Value::Bool(true))
            }
            _ => return Err("has() takes a field, as in has(self.name)".to_owned()),
        };
        self.expect_symbol(")")?;
        Ok(Subtree(test, height))
    }
}

/// Decodes a field name. Kubernetes escapes names that are CEL keywords or contain special characters.
fn unescape_field_name(name: &str) -> String {
    const RESERVED: &str = "true false null in as break const continue else for function if import let loop package namespace return var void while";
    const ESCAPES: [(&str, &str); 4] = [
        ("__underscores__", "__"),
        ("__dot__", "."),
        ("__dash__", "-"),
        ("__slash__", "/"),
    ];
    let word = name.strip_prefix("__").and_then(|name| name.strip_suffix("__"));
    if let Some(word) = word.filter(|word| RESERVED.split(' ').any(|reserved| reserved == *word)) {
        return word.to_owned();
    }
    let (mut rest, mut field) = (name, String::new());
    while !rest.is_empty() {
        let sign = ESCAPES.into_iter().find(|(written, _)| rest.starts_with(written));
        let (written, meant) = sign.unwrap_or((&rest[..1], &rest[..1])); // names are ASCII
        field.push_str(meant);
        rest = &rest[written.len()..];
    }
    field
}
