//! Templates for `-o jsonpath=` in kubectl's dialect, which predates RFC 9535: `{.items[*].metadata.name}{"\n"}`.
//!
//! Recursive descent (`..`), slices and unions are not supported. As in kubectl, a missing field produces no output.

use std::str::FromStr;

use serde_json::Value;

use crate::InvalidValue;

/// The characters that terminate a field name.
const NAME_TERMINATORS: [char; 14] = [
    '.', '[', ']', '{', '}', '(', ')', '=', '!', '<', '>', '"', '\'', ' ',
];

/// A parsed JSONPath template.
#[derive(Clone, Debug)]
pub struct Template(Vec<Part>);

#[derive(Clone, Debug)]
enum Part {
    Text(String),
    /// Prints the values that a path selects, separated by spaces.
    Values(Vec<Step>),
    /// `{range PATH}...{end}`: evaluates the body once for each value, with paths relative to that value.
    Range(Vec<Step>, Vec<Part>),
}

#[derive(Clone, Debug)]
enum Step {
    Field(String),
    /// `[*]`
    All,
    /// `[0]`. A negative index counts from the end.
    Item(i64),
    /// `[?(@.type=="Ready")]`. Without a comparison, it selects the items in which the path exists.
    Filter(Vec<Step>, Option<Comparison>),
}

#[derive(Clone, Debug)]
struct Comparison {
    equal: bool,
    value: Value,
}

impl Template {
    /// Evaluates the template for a value.
    pub fn render(&self, value: &Value) -> Result<String, InvalidValue> {
        self.render_with(value, " ")
    }

    /// Evaluates the template, separating the values of one expression with `between`.
    pub fn render_with(&self, value: &Value, between: &str) -> Result<String, InvalidValue> {
        let mut text = String::new();
        render_parts(&self.0, value, between, &mut text)?;
        Ok(text)
    }
}

impl FromStr for Template {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        if !text.contains('{') {
            return Err("a path must be in braces, as in {.metadata.name}".into());
        }
        let mut reader = Parser { text, at: 0 };
        Ok(Self(reader.parse_parts(None)?))
    }
}

fn render_parts(parts: &[Part], value: &Value, between: &str, text: &mut String) -> Result<(), String> {
    for part in parts {
        match part {
            Part::Text(more) => text.push_str(more),
            Part::Values(path) => {
                for (index, found) in select(path, value)?.into_iter().enumerate() {
                    if index > 0 {
                        text.push_str(between);
                    }
                    match found {
                        Value::String(found) => text.push_str(found),
                        found => text.push_str(&found.to_string()),
                    }
                }
            }
            Part::Range(path, parts) => {
                for item in select(path, value)? {
                    render_parts(parts, item, between, text)?;
                }
            }
        }
    }
    Ok(())
}

fn select<'v>(path: &[Step], value: &'v Value) -> Result<Vec<&'v Value>, String> {
    let mut found = vec![value];
    for step in path {
        let mut next = Vec::new();
        for value in found {
            step.follow(value, &mut next)?;
        }
        found = next;
    }
    Ok(found)
}

impl Step {
    fn follow<'v>(&self, value: &'v Value, next: &mut Vec<&'v Value>) -> Result<(), String> {
        match (self, value) {
            (Self::Field(name), Value::Object(fields)) => next.extend(fields.get(name)),
            (Self::All, Value::Object(fields)) => next.extend(fields.values()),
            (Self::All, Value::Array(items)) => next.extend(items),
            (Self::Item(index), Value::Array(items)) => {
                let back = usize::try_from(index.unsigned_abs()).unwrap_or(usize::MAX);
                let at = if *index < 0 {
                    items.len().checked_sub(back)
                } else {
                    Some(back)
                };
                let item = at.and_then(|at| items.get(at));
                next.push(
                    item.ok_or_else(|| format!("there is no [{index}]: the list has {}", items.len()))?,
                );
            }
            (Self::Filter(path, comparison), Value::Array(items)) => {
                for item in items {
                    let found = select(path, item)?;
                    let meant = found.first().is_some_and(|found| {
                        comparison
                            .as_ref()
                            .is_none_or(|than| (**found == than.value) == than.equal)
                    });
                    next.extend(meant.then_some(item));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

struct Parser<'t> {
    text: &'t str,
    /// The byte offset of the next character.
    at: usize,
}

impl<'t> Parser<'t> {
    fn rest(&self) -> &'t str {
        &self.text[self.at..]
    }

    fn eat(&mut self, word: &str) -> bool {
        let found = self.rest().starts_with(word);
        if found {
            self.at += word.len();
        }
        found
    }

    fn skip_spaces(&mut self) {
        while self.eat(" ") {}
    }

    fn expect(&mut self, word: &str) -> Result<(), String> {
        self.skip_spaces();
        if self.eat(word) {
            return Ok(());
        }
        Err(self.syntax_error(self.at, &format!("expected `{word}`")))
    }

    /// Formats a syntax error with its 1-based character position.
    fn syntax_error(&self, at: usize, what: &str) -> String {
        let place = self.text[..at].chars().count() + 1;
        match self.text[at..].chars().next() {
            Some(_) => format!("at character {place}, `{}`: {what}", &self.text[at..]),
            None => format!("at the end: {what}"),
        }
    }

    /// Parses to the end of the input, or to the `{end}` of the range that starts at offset `range`.
    fn parse_parts(&mut self, range: Option<usize>) -> Result<Vec<Part>, String> {
        let mut parts = Vec::new();
        loop {
            let rest = self.rest();
            let text = rest.split('{').next().unwrap_or_default();
            if !text.is_empty() {
                parts.push(Part::Text(text.to_owned()));
            }
            self.at += text.len();
            let open = self.at;
            if !self.eat("{") {
                return match range {
                    None => Ok(parts),
                    Some(range) => Err(self.syntax_error(range, "this range has no {end}")),
                };
            }
            self.skip_spaces();
            if self.eat("end") {
                self.expect("}")?;
                return match range {
                    Some(_) => Ok(parts),
                    None => Err(self.syntax_error(open, "no range is open")),
                };
            }
            if self.eat("range ") {
                let path = self.parse_path()?;
                self.expect("}")?;
                parts.push(Part::Range(path, self.parse_parts(Some(open))?));
                continue;
            }
            parts.push(match self.rest().starts_with(['"', '\'']) {
                true => Part::Text(self.parse_string()?),
                false => Part::Values(self.parse_path()?),
            });
            self.expect("}")?;
        }
    }

    /// Parses `.a.b[0]['c']`, with an optional leading `@` or `$`.
    fn parse_path(&mut self) -> Result<Vec<Step>, String> {
        self.skip_spaces();
        let begin = self.at;
        let mut steps = Vec::new();
        if !self.eat("@") {
            self.eat("$");
        }
        loop {
            if self.eat("[") {
                steps.push(self.parse_subscript()?);
            } else if self.eat(".") {
                let at = self.at;
                match self.parse_name().as_str() {
                    // `{.}` is the whole value, and `.[0]` is the same as `[0]`.
                    "" if self.rest().starts_with('.') => {
                        return Err(self.syntax_error(at, "`..` is not supported: write the whole path"));
                    }
                    "" => {}
                    "*" => steps.push(Step::All),
                    name => steps.push(Step::Field(name.to_owned())),
                }
            } else if self.at == begin {
                return Err(self.syntax_error(begin, "expected a path such as .metadata.name"));
            } else {
                return Ok(steps);
            }
        }
    }

    /// Parses a field name. `\` escapes the next character: `.metadata.labels.example\.com/team`.
    fn parse_name(&mut self) -> String {
        let mut name = String::new();
        let mut escaped = false;
        for letter in self.rest().chars() {
            if !escaped && NAME_TERMINATORS.contains(&letter) {
                break;
            }
            self.at += letter.len_utf8();
            escaped = !escaped && letter == '\\';
            if !escaped {
                name.push(letter);
            }
        }
        name
    }

    /// Parses a subscript after its opening bracket.
    fn parse_subscript(&mut self) -> Result<Step, String> {
        let begin = self.at;
        let step = if self.eat("*") {
            Step::All
        } else if self.eat("?(") {
            self.parse_filter()?
        } else if self.rest().starts_with(['"', '\'']) {
            Step::Field(self.parse_string()?)
        } else {
            let number = self.rest().split(']').next().unwrap_or_default();
            self.at += number.len();
            let expected = "expected [0], [*], ['key'] or [?(@.key==\"value\")]";
            Step::Item(
                number
                    .trim()
                    .parse()
                    .map_err(|_| self.syntax_error(begin, expected))?,
            )
        };
        self.expect("]")?;
        Ok(step)
    }

    /// Parses the rest of a filter: `@.type=="Ready")`.
    fn parse_filter(&mut self) -> Result<Step, String> {
        let path = self.parse_path()?;
        self.skip_spaces();
        let equal = self.eat("==");
        if !equal && !self.eat("!=") {
            self.expect(")")?;
            return Ok(Step::Filter(path, None));
        }
        self.skip_spaces();
        let value = if self.rest().starts_with(['"', '\'']) {
            Value::String(self.parse_string()?)
        } else {
            let begin = self.at;
            let word = self.rest().split(')').next().unwrap_or_default();
            self.at += word.len();
            let expected = "expected a number, true, false or a quoted string";
            serde_json::from_str(word.trim()).map_err(|_| self.syntax_error(begin, expected))?
        };
        self.expect(")")?;
        Ok(Step::Filter(path, Some(Comparison { equal, value })))
    }

    /// Parses a string in single or double quotes.
    fn parse_string(&mut self) -> Result<String, String> {
        let begin = self.at;
        let mut letters = self.rest().chars();
        let quote = letters.next();
        let mut text = String::new();
        while let Some(letter) = letters.next() {
            if Some(letter) == quote {
                self.at = self.text.len() - letters.as_str().len();
                return Ok(text);
            }
            text.push(match letter {
                '\\' => match letters.next() {
                    Some('n') => '\n',
                    Some('t') => '\t',
                    Some('r') => '\r',
                    Some(other) => other,
                    None => break,
                },
                letter => letter,
            });
        }
        Err(self.syntax_error(begin, "unterminated string"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_sample(template: &str) -> String {
        let pod = |name: &str, ready: &str| {
            serde_json::json!({
                "metadata": {"name": name, "labels": {"example.com/team": "red"}},
                "status": {"restarts": 2, "conditions": [{"type": "Ready", "status": ready}, {"type": "Fit"}]},
            })
        };
        let list = serde_json::json!({"kind": "List", "items": [pod("a", "True"), pod("b", "False")]});
        let template: Result<Template, _> = template.parse();
        template
            .and_then(|template| template.render(&list))
            .unwrap_or_else(String::from)
    }

    #[test]
    fn templates_render_as_in_kubectl() {
        for (template, text) in [
            ("{.kind}", "List"),
            ("{$.kind}, {@.kind}{\"\\n\"}", "List, List\n"),
            ("{.items[*].metadata.name}", "a b"),
            ("{.items[0].metadata.name} {.items[-1]['metadata'].name}", "a b"),
            ("{.items[0].metadata.labels.example\\.com/team}", "red"),
            ("{.items[1].metadata.labels['example\\.com/team']}", "red"),
            ("{.items[0].metadata.labels}", "{\"example.com/team\":\"red\"}"),
            ("{.nothing.there}", ""),
            (
                "{range .items[*]}{.metadata.name}{'\\t'}{.status.restarts}{\"\\n\"}{end}.",
                "a\t2\nb\t2\n.",
            ),
            (
                "{range .items[*]}{.status.conditions[?(@.type==\"Ready\")].status},{end}",
                "True,False,",
            ),
            (
                "{.items[?(@.status.restarts != 2)].metadata.name}{.items[0].status.conditions[?(@.status)].type}",
                "Ready",
            ),
        ] {
            assert_eq!(render_sample(template), text, "{template}");
        }
    }

    #[test]
    fn template_errors_name_their_position() {
        for (template, error) in [
            (
                ".metadata.name",
                "a path must be in braces, as in {.metadata.name}",
            ),
            ("{.kind", "at the end: expected `}`"),
            (
                "{kind}",
                "at character 2, `kind}`: expected a path such as .metadata.name",
            ),
            (
                "{range .items[*]}x",
                "at character 1, `{range .items[*]}x`: this range has no {end}",
            ),
            ("x{end}", "at character 2, `{end}`: no range is open"),
            ("{\"a}", "at character 2, `\"a}`: unterminated string"),
            (
                "{..name}",
                "at character 3, `.name}`: `..` is not supported: write the whole path",
            ),
            (
                "{.items[a]}",
                "at character 9, `a]}`: expected [0], [*], ['key'] or [?(@.key==\"value\")]",
            ),
            ("{.items[2]}", "there is no [2]: the list has 2"),
        ] {
            assert_eq!(render_sample(template), error, "{template}");
        }
    }
}
