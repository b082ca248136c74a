//! Parses tokens into a syntax tree (langdef.md, "Syntax" and "Macros"), and resolves variables and functions.

use super::library::Function;
use super::token::{Token, tokens};
use super::tree::{Expression, Loop, Operator, Over};
use super::{Type, Value};
use crate::text::shown;

/// Maximum length of one expression, approximately Kubernetes' limit.
const TEXT_BYTES_MAX: usize = 100_000;
/// Maximum nesting of brackets. The parser uses about a dozen stack frames per level.
const NESTING_MAX: usize = 32;
/// Maximum height of the syntax tree; `a + b + c` and `a.b.c` have three levels. Traversal uses a few stack frames per level.
const HEIGHT_MAX: usize = 100;

/// An expression and the height of its tree.
struct Read(Expression, usize);

type Reading<T = Read> = Result<T, String>;

struct Parser<'a> {
    /// The remaining tokens, in reverse order.
    tokens: Vec<(Token<'a>, &'a str)>,
    variables: Vec<&'a str>,
    nesting: usize,
}

/// Parses an expression with the given variables in scope.
pub fn parse(text: &str, variables: &[&str]) -> Result<Expression, String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!("it has more than {TEXT_BYTES_MAX} bytes"));
    }
    let mut parser = Parser {
        tokens: tokens(text)?.into_iter().rev().collect(),
        variables: variables.to_vec(),
        nesting: 0,
    };
    let read = parser.expression()?;
    match parser.tokens.is_empty() {
        true => Ok(read.0),
        false => parser.expected("an operator"),
    }
}

/// Creates a node whose tallest child has the given height, and enforces the height limit.
fn above(height: usize, expression: Expression) -> Reading {
    match height < HEIGHT_MAX {
        true => Ok(Read(expression, height + 1)),
        false => Err(format!("it has more than {HEIGHT_MAX} nested operations")),
    }
}

fn together(all: Vec<Read>) -> (Vec<Expression>, usize) {
    let height = all.iter().map(|read| read.1).max().unwrap_or_default();
    (all.into_iter().map(|read| read.0).collect(), height)
}

impl<'a> Parser<'a> {
    fn expected<T>(&self, what: &str) -> Reading<T> {
        Err(match self.tokens.last() {
            Some((_, rest)) => format!("{what} is expected at `{}`", shown(rest)),
            None => format!("{what} is expected at its end"),
        })
    }

    fn ahead(&self, count: usize) -> Option<&Token<'a>> {
        self.tokens.iter().rev().nth(count).map(|(token, _)| token)
    }

    fn is_ahead(&self, count: usize, sign: &str) -> bool {
        matches!(self.ahead(count), Some(Token::Sign(found)) if *found == sign)
    }

    fn takes(&mut self, sign: &str) -> bool {
        self.is_ahead(0, sign) && self.tokens.pop().is_some()
    }

    fn take(&mut self, sign: &str) -> Reading<()> {
        match self.takes(sign) {
            true => Ok(()),
            false => self.expected(&format!("`{sign}`")),
        }
    }

    fn word(&mut self) -> Reading<&'a str> {
        let Some(&Token::Word(word)) = self.ahead(0) else {
            return self.expected("a name");
        };
        self.tokens.pop();
        Ok(word)
    }

    fn expression(&mut self) -> Reading {
        self.nesting += 1;
        if self.nesting > NESTING_MAX {
            return Err(format!("it is nested deeper than {NESTING_MAX} levels"));
        }
        // `a ? b : c ? d : e` is parsed as a chain, which does not count as nesting.
        let mut cases = Vec::new();
        let mut last = self.logic(true)?;
        while self.takes("?") {
            cases.push((last, self.logic(true)?));
            self.take(":")?;
            last = self.logic(true)?;
        }
        while let Some((condition, then)) = cases.pop() {
            let height = condition.1.max(then.1).max(last.1);
            last = above(
                height,
                Expression::Choice(Box::new([condition.0, then.0, last.0])),
            )?;
        }
        self.nesting -= 1;
        Ok(last)
    }

    fn logic(&mut self, decides: bool) -> Reading {
        let mut parts = Vec::new();
        while parts.is_empty() || self.takes(if decides { "||" } else { "&&" }) {
            parts.push(if decides {
                self.logic(false)?
            } else {
                self.binary(0)?
            });
        }
        if parts.len() == 1 {
            return Ok(parts.remove(0));
        }
        let (parts, height) = together(parts);
        above(height, Expression::Logic { decides, parts })
    }

    fn binary(&mut self, rank: usize) -> Reading {
        let Some(operators) = Operator::RANKS.get(rank) else {
            return self.unary();
        };
        let mut left = self.binary(rank + 1)?;
        while let Some(operator) = operators.iter().find(|operator| self.takes(operator.sign())) {
            let right = self.binary(rank + 1)?;
            let both = Expression::Binary(*operator, Box::new(left.0), Box::new(right.0));
            left = above(left.1.max(right.1), both)?;
        }
        Ok(left)
    }

    fn unary(&mut self) -> Reading {
        let mut signs: Vec<fn(_) -> _> = Vec::new();
        loop {
            if self.takes("!") {
                signs.push(Expression::Not);
            } else if !matches!(self.ahead(1), Some(Token::Whole(_))) && self.takes("-") {
                signs.push(Expression::Negative);
            } else {
                break;
            }
        }
        let mut read = self.primary()?;
        while self.is_ahead(0, ".") || self.is_ahead(0, "[") {
            read = self.member(read)?;
        }
        let mut signs = signs.into_iter().rev();
        signs.try_fold(read, |read, sign| above(read.1, sign(Box::new(read.0))))
    }

    fn member(&mut self, Read(of, height): Read) -> Reading {
        if self.takes("[") {
            let is_optional = self.takes("?");
            let Read(index, other) = self.expression()?;
            self.take("]")?;
            let (of, index) = (Box::new(of), Box::new(index));
            return above(
                height.max(other),
                Expression::Index {
                    of,
                    index,
                    is_optional,
                },
            );
        }
        self.take(".")?;
        let is_optional = self.takes("?");
        let name = self.word()?;
        if is_optional || !self.takes("(") {
            let (of, name) = (Box::new(of), unescaped(name).into());
            return above(
                height,
                Expression::Field {
                    of,
                    name,
                    is_optional,
                },
            );
        }
        let over = match name {
            "all" => Over::All,
            "exists" => Over::Exists,
            "exists_one" | "existsOne" => Over::ExistsOne,
            "filter" => Over::Filter,
            "map" | "transformList" => Over::ToList,
            "transformMap" => Over::ToMap,
            "transformMapEntry" => Over::ToEntries,
            "sortBy" => Over::SortBy,
            "optMap" => Over::Optional,
            "optFlatMap" => Over::FlatOptional,
            _ => return self.call(name, Some(Read(of, height))),
        };
        self.looped(name, over, Read(of, height))
    }

    /// Parses a comprehension macro after its opening parenthesis.
    fn looped(&mut self, name: &str, over: Over, of: Read) -> Reading {
        let outside = self.variables.len();
        let may_have_two = matches!(over, Over::All | Over::Exists | Over::ExistsOne);
        let has_two = name.starts_with("transform")
            || may_have_two
                && self.is_ahead(3, ",")
                && self.is_ahead(1, ",")
                && matches!(self.ahead(2), Some(Token::Word(_)));
        for _ in 0..=usize::from(has_two) {
            let variable = self.word()?;
            self.variables.push(variable);
            self.take(",")?;
        }
        let (mut body, mut condition) = (self.expression()?, None);
        if matches!(over, Over::ToList | Over::ToMap | Over::ToEntries) && self.takes(",") {
            condition = Some(std::mem::replace(&mut body, self.expression()?));
        }
        self.take(")")?;
        self.variables.truncate(outside);
        let height = of.1.max(body.1).max(condition.as_ref().map_or(0, |read| read.1));
        let looped = Loop {
            over,
            of: of.0,
            has_two,
            condition: condition.map(|read| read.0),
            body: body.0,
        };
        above(height, Expression::Loop(Box::new(looped)))
    }

    /// Parses a function or method call after its opening parenthesis.
    fn call(&mut self, name: &str, of: Option<Read>) -> Reading {
        // Resolve the function first. Otherwise the arguments of an unsupported macro would be reported as unknown variables.
        let function = Function::named(name, of.is_some())?;
        let arguments = self.several(")", Self::expression)?;
        function.takes(arguments.len())?;
        let (arguments, height) = together(of.into_iter().chain(arguments).collect());
        above(height, Expression::Call(function, arguments))
    }

    /// Parses a comma-separated list up to the closing bracket `end`.
    fn several<T>(&mut self, end: &str, one: impl Fn(&mut Self) -> Reading<T>) -> Reading<Vec<T>> {
        let mut all = Vec::new();
        while !self.takes(end) {
            all.push(one(self)?);
            if !self.takes(",") {
                self.take(end)?;
                break;
            }
        }
        Ok(all)
    }

    fn primary(&mut self) -> Reading {
        if self.takes("(") {
            let read = self.expression()?;
            self.take(")")?;
            return Ok(read);
        }
        if self.takes("[") {
            let items = self.several("]", |parser| Ok((parser.takes("?"), parser.expression()?)))?;
            let height = items.iter().map(|(_, item)| item.1).max();
            let items = items.into_iter().map(|(is_optional, item)| (item.0, is_optional));
            return above(height.unwrap_or_default(), Expression::List(items.collect()));
        }
        if self.takes("{") {
            return self.map();
        }
        let sign = if self.takes("-") { -1 } else { 1 };
        let value = match self.ahead(0) {
            Some(Token::Word(_)) => return self.named(),
            Some(Token::Literal(value)) => value.clone(),
            Some(Token::Whole(whole)) => match i64::try_from(sign * i128::from(*whole)) {
                Ok(whole) => Value::Int(whole),
                Err(_) => return self.expected("an integer that fits in 64 bits"),
            },
            Some(Token::Sign(_)) | None => return self.expected("a value"),
        };
        self.tokens.pop();
        above(0, Expression::Literal(value))
    }

    fn map(&mut self) -> Reading {
        let entries = self.several("}", |parser| {
            let (is_optional, key) = (parser.takes("?"), parser.expression()?);
            parser.take(":")?;
            Ok((key, parser.expression()?, is_optional))
        })?;
        let height = entries.iter().map(|(key, value, _)| key.1.max(value.1)).max();
        let entries = entries
            .into_iter()
            .map(|(key, value, is_optional)| (key.0, value.0, is_optional));
        above(height.unwrap_or_default(), Expression::Map(entries.collect()))
    }

    /// Parses a variable, a type, or a function call with an optional library prefix.
    fn named(&mut self) -> Reading {
        let name = self.word()?;
        if self.takes("(") {
            return match name {
                "has" => self.has(),
                name => self.call(name, None),
            };
        }
        if let Some(place) = self.variables.iter().rposition(|known| *known == name) {
            return above(0, Expression::Variable(place));
        }
        if let Some(of) = self.type_name(name) {
            return above(0, Expression::Literal(Value::Type(of)));
        }
        if self.is_ahead(2, "(") && self.takes(".") {
            let name = format!("{name}.{}", self.word()?);
            self.take("(")?;
            return match name.as_str() {
                "cel.bind" => self.bind(),
                name => self.call(name, None),
            };
        }
        Err(format!(
            "`{}` is not a declared variable; available: {}",
            shown(name),
            self.variables.join(", ")
        ))
    }

    /// Reads the rest of a type's name, which has up to three parts: `int`, `net.IP`, `google.protobuf.Duration`.
    fn type_name(&mut self, first: &str) -> Option<Type> {
        let mut name = first.to_owned();
        for consumed in [0, 2, 4] {
            if let Some(of) = Type::named(&name) {
                self.tokens.truncate(self.tokens.len() - consumed);
                return Some(of);
            }
            match self.ahead(consumed + 1) {
                Some(Token::Word(word)) if self.is_ahead(consumed, ".") => name = format!("{name}.{word}"),
                _ => break,
            }
        }
        None
    }

    /// Reads the arguments of `cel.bind`. The variable is in scope only in the last one.
    fn bind(&mut self) -> Reading {
        let variable = self.word()?;
        self.take(",")?;
        let value = self.expression()?;
        self.take(",")?;
        self.variables.push(variable);
        let body = self.expression()?;
        self.variables.pop();
        self.take(")")?;
        let height = value.1.max(body.1);
        let (value, body) = (Box::new(value.0), Box::new(body.0));
        above(height, Expression::Bind { value, body })
    }

    fn has(&mut self) -> Reading {
        let Read(Expression::Field { of, name, .. }, height) = self.expression()? else {
            return Err("has() takes a field, as in has(self.name)".to_owned());
        };
        self.take(")")?;
        Ok(Read(Expression::Has { of, name }, height))
    }
}

/// Decodes a field name. Kubernetes escapes names that are CEL keywords or contain special characters.
fn unescaped(name: &str) -> String {
    const RESERVED: &str = "true false null in as break const continue else for function if import let loop package namespace return var void while";
    const SIGNS: [(&str, &str); 4] = [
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
        let sign = SIGNS.into_iter().find(|(written, _)| rest.starts_with(written));
        let (written, meant) = sign.unwrap_or((&rest[..1], &rest[..1])); // names are ASCII
        field.push_str(meant);
        rest = &rest[written.len()..];
    }
    field
}
