//! Builds a tree with source positions for each document from the YAML parser's events.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use granit_parser::{ErrorKind, Event, Marker, Options, Parser, ScalarStyle, ScanError};
use serde_json::Value as Json;

use super::budget::Budget;
use super::scalar::{self, ScalarType};
use super::{DEPTH_MAX, ERRORS_MAX, NODES_MAX, Position};
use crate::text::excerpt;

/// The prefix of YAML syntax errors.
pub(super) const SYNTAX: &str = "not valid YAML";
/// The prefix of the error for a repeated key. The key follows in backticks.
pub(super) const DUPLICATE_KEY: &str = "duplicate key";
/// Maximum length of a key; the parser buffers as much text. YAML's limit of 1,024 does not apply to JSON, and a key in `managedFields`
/// contains a whole item of a set.
const KEY_CHARS_MAX: usize = 64 << 10;
/// The tags that an error may quote. Any other tag could be an unquoted password that begins with `!`.
const STANDARD_TAGS: [&str; 8] = [
    "!!binary", "!!bool", "!!float", "!!int", "!!map", "!!null", "!!seq", "!!str",
];

/// A value and its start position. Aliases share the node of their anchor.
pub(super) struct Node {
    pub(super) position: Position,
    pub(super) value: Value,
    /// The height of this subtree. It is limited even with nested aliases, which bounds every recursion over the tree.
    height: usize,
}

pub(super) enum Value {
    /// `plain` means neither quoted nor a block scalar, so `true` and `5` are not strings.
    Scalar {
        text: String,
        plain: bool,
    },
    List(Vec<Rc<Node>>),
    Map(Vec<Entry>),
}

pub(super) struct Entry {
    pub(super) key: String,
    pub(super) position: Position,
    pub(super) value: Rc<Node>,
}

impl Node {
    /// Whether the value is null: `null`, `~` or empty.
    pub(super) fn is_null(&self) -> bool {
        matches!(&self.value, Value::Scalar { text, plain: true } if matches!(text.as_str(), "" | "~" | "null" | "Null" | "NULL"))
    }

    /// Describes the node's type for error messages.
    pub(super) fn describe_type(&self) -> &'static str {
        match &self.value {
            Value::Scalar { .. } => "a single value",
            Value::List(_) => "a list",
            Value::Map(_) => "a mapping",
        }
    }
}

/// Converts parsed JSON to a tree without positions. `levels` is the remaining nesting depth, and `nodes` counts the values.
pub(super) fn from_json(json: &Json, levels: usize, nodes: &mut usize) -> Result<Rc<Node>, String> {
    *nodes += 1;
    if *nodes > NODES_MAX {
        return Err(format!("more than {NODES_MAX} values"));
    }
    let mut child = |json| match levels.checked_sub(1) {
        Some(levels) => from_json(json, levels, nodes),
        None => Err(format!("nested deeper than {DEPTH_MAX} levels")),
    };
    let position = Position { line: 1, column: 1 };
    let value = match json {
        Json::String(text) => Value::Scalar {
            text: text.clone(),
            plain: false,
        },
        Json::Null | Json::Bool(_) | Json::Number(_) => Value::Scalar {
            text: json.to_string(),
            plain: true,
        },
        Json::Array(items) => Value::List(items.iter().map(child).collect::<Result<_, _>>()?),
        Json::Object(fields) => {
            let entries = fields.iter().map(|(key, value)| {
                child(value).map(|value| Entry {
                    key: key.clone(),
                    position,
                    value,
                })
            });
            Value::Map(entries.collect::<Result<_, _>>()?)
        }
    };
    // Only aliases need the height.
    Ok(Rc::new(Node {
        position,
        value,
        height: 1,
    }))
}

/// A collection that is still being parsed.
enum OpenCollection {
    List {
        at: Position,
        anchor: usize,
        items: Vec<Rc<Node>>,
        height: usize,
    },
    Map {
        at: Position,
        anchor: usize,
        entries: Vec<Entry>,
        set_key: Option<(String, Position)>,
        seen: HashSet<String>,
        height: usize,
    },
}

/// Returns the non-empty documents that parse. After an error, parsing continues with the next document. `origin` is the position
/// of `text` in the file.
pub(super) fn parse_documents(
    text: &str,
    origin: Position,
    budget: &mut Budget,
    report: &mut dyn FnMut(Position, String),
) -> Vec<Rc<Node>> {
    let position = |marker: &Marker| offset_position(position(marker), origin);
    let mut errors = 0;
    let mut syntax = |error: &ScanError| {
        errors += 1;
        // Finding the line takes linear time, so do it only for errors that are reported.
        let text = if errors <= ERRORS_MAX { text } else { "" };
        (
            offset_position(error_position(error, text), origin),
            syntax_error_message(error, text),
        )
    };
    let mut options = Options::default();
    options.emit_comments = false;
    options.simple_key_max_lookahead = KEY_CHARS_MAX;
    options.block_nesting_limit = DEPTH_MAX;
    options.flow_nesting_limit = DEPTH_MAX;
    let mut parser = Parser::new_from_str_with_options(text, options);
    let mut documents = Vec::new();
    let mut builder = Builder::default();
    loop {
        let step = match parser.next_event() {
            None => return documents,
            Some(Ok((Event::StreamEnd, _))) => return documents,
            Some(Ok((Event::DocumentStart(..), _))) => {
                builder = Builder::default();
                Ok(())
            }
            Some(Ok((Event::DocumentEnd, _))) => {
                if let Some(root) = builder
                    .root
                    .take()
                    .filter(|root| !builder.broken && !root.is_null())
                {
                    if let Err((at, message)) = budget.charge_tree(&root, 0) {
                        report(at, message);
                        return documents;
                    }
                    documents.push(root);
                }
                Ok(())
            }
            Some(Ok((event, span))) => {
                let at = position(&span.start);
                if let Err(message) = budget.charge_event() {
                    report(at, message);
                    return documents;
                }
                builder.handle_event(event, at, report)
            }
            Some(Err(error)) => {
                let (at, message) = syntax(&error);
                report(at, message);
                Err(Fatal)
            }
        };
        if step.is_err() {
            builder.broken = true;
            builder.root = None;
            match parser.proceed_next_document() {
                Ok(true) => {}
                Ok(false) => return documents,
                Err(error) => {
                    let (at, message) = syntax(&error);
                    report(at, message);
                    return documents;
                }
            }
        }
    }
}

/// An error that aborts the current document.
struct Fatal;

#[derive(Default)]
struct Builder {
    open: Vec<OpenCollection>,
    anchors: HashMap<usize, Rc<Node>>,
    root: Option<Rc<Node>>,
    /// Set after an error that makes the tree differ from the author's intent.
    broken: bool,
    duplicate_keys: usize,
}

impl Builder {
    fn handle_event(
        &mut self,
        event: Event,
        at: Position,
        report: &mut dyn FnMut(Position, String),
    ) -> Result<(), Fatal> {
        if let Some(tag) = event.tag() {
            self.broken = true;
            let advice = match STANDARD_TAGS.iter().find(|name| **name == tag.original()) {
                Some(name) => format!("remove `{name}`; use quotes for a string"),
                None => "use quotes for a string that begins with `!`".to_owned(),
            };
            report(at, format!("tags are not supported: {advice}"));
        }
        match event {
            Event::Scalar(text, style, anchor, _) => {
                if self.wants_key() {
                    return self.set_key(text.into_owned(), style, at, report);
                }
                let value = Value::Scalar {
                    text: text.into_owned(),
                    plain: style == ScalarStyle::Plain,
                };
                self.finish_node(
                    Node {
                        position: at,
                        value,
                        height: 1,
                    },
                    anchor,
                    report,
                )
            }
            Event::SequenceStart(_, anchor, _) => {
                self.reject_complex_key(at, report)?;
                self.push(
                    OpenCollection::List {
                        at,
                        anchor,
                        items: Vec::new(),
                        height: 0,
                    },
                    at,
                    report,
                )
            }
            Event::MappingStart(_, anchor, _) => {
                self.reject_complex_key(at, report)?;
                let open = OpenCollection::Map {
                    at,
                    anchor,
                    entries: Vec::new(),
                    set_key: None,
                    seen: HashSet::new(),
                    height: 0,
                };
                self.push(open, at, report)
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let (node, anchor) = match self.open.pop() {
                    Some(OpenCollection::List {
                        at,
                        anchor,
                        items,
                        height,
                    }) => (
                        Node {
                            position: at,
                            value: Value::List(items),
                            height: height + 1,
                        },
                        anchor,
                    ),
                    Some(OpenCollection::Map {
                        at,
                        anchor,
                        entries,
                        height,
                        ..
                    }) => (
                        Node {
                            position: at,
                            value: Value::Map(entries),
                            height: height + 1,
                        },
                        anchor,
                    ),
                    // Unreachable, because the parser balances start and end events.
                    None => return Err(Fatal),
                };
                self.finish_node(node, anchor, report)
            }
            Event::Alias(id) => {
                if self.wants_key() {
                    report(at, "an alias cannot be a key".to_owned());
                    return Err(Fatal);
                }
                match self.anchors.get(&id).cloned() {
                    Some(node) => self.attach(node, at, report),
                    None => {
                        report(at, "the alias is inside the node that it refers to".to_owned());
                        Err(Fatal)
                    }
                }
            }
            _ => Ok(()),
        }
    }

    fn push(
        &mut self,
        open: OpenCollection,
        at: Position,
        report: &mut dyn FnMut(Position, String),
    ) -> Result<(), Fatal> {
        if self.open.len() >= DEPTH_MAX {
            report(at, format!("nested deeper than {DEPTH_MAX} levels"));
            return Err(Fatal);
        }
        self.open.push(open);
        Ok(())
    }

    fn wants_key(&self) -> bool {
        matches!(self.open.last(), Some(OpenCollection::Map { set_key: None, .. }))
    }

    fn reject_complex_key(
        &self,
        at: Position,
        report: &mut dyn FnMut(Position, String),
    ) -> Result<(), Fatal> {
        if self.wants_key() {
            // An unrendered template such as `image: {{ .Values.image }}` parses as a mapping used as a key.
            report(
                at,
                "a key must be a name, not a list or a mapping; is this a template that was not rendered?"
                    .to_owned(),
            );
            return Err(Fatal);
        }
        Ok(())
    }

    fn set_key(
        &mut self,
        text: String,
        style: ScalarStyle,
        at: Position,
        report: &mut dyn FnMut(Position, String),
    ) -> Result<(), Fatal> {
        let Some(OpenCollection::Map {
            set_key: key, seen, ..
        }) = self.open.last_mut()
        else {
            return Ok(());
        };
        let plain = style == ScalarStyle::Plain;
        if plain && text == "<<" {
            self.broken = true;
            report(
                at,
                "merge keys (`<<`) are not supported: write the fields out".to_owned(),
            );
        } else if let Some(taken_for) = plain.then(|| coerced_key_type(&text)).flatten() {
            self.broken = true;
            let shown = excerpt(&text);
            report(
                at,
                format!("the key `{shown}` must be quoted: YAML takes it for {taken_for}"),
            );
        } else if !seen.insert(text.clone()) {
            // Both entries are well-formed, so the rest of the document can still be checked. That takes a pass over the mapping for
            // some keys, so their number is limited.
            self.duplicate_keys += 1;
            self.broken |= self.duplicate_keys > ERRORS_MAX;
            report(at, format!("{DUPLICATE_KEY} `{}`", excerpt(&text)));
        }
        *key = Some((text, at));
        Ok(())
    }

    fn finish_node(
        &mut self,
        node: Node,
        anchor: usize,
        report: &mut dyn FnMut(Position, String),
    ) -> Result<(), Fatal> {
        let at = node.position;
        let node = Rc::new(node);
        if anchor != 0 {
            self.anchors.insert(anchor, Rc::clone(&node));
        }
        self.attach(node, at, report)
    }

    fn attach(
        &mut self,
        node: Rc<Node>,
        at: Position,
        report: &mut dyn FnMut(Position, String),
    ) -> Result<(), Fatal> {
        if self.open.len() + node.height > DEPTH_MAX {
            report(at, format!("nested deeper than {DEPTH_MAX} levels"));
            return Err(Fatal);
        }
        match self.open.last_mut() {
            None => self.root = Some(node),
            Some(OpenCollection::List { items, height, .. }) => {
                *height = (*height).max(node.height);
                items.push(node);
            }
            Some(OpenCollection::Map {
                entries,
                set_key: key,
                height,
                ..
            }) => {
                if let Some((name, at)) = key.take() {
                    *height = (*height).max(node.height);
                    entries.push(Entry {
                        key: name,
                        position: at,
                        value: node,
                    });
                }
            }
        }
        Ok(())
    }
}

/// Returns the type of an unquoted key if Kubernetes' parser would alter it. That parser reads `1.0` as `1` and `y` as `true`.
fn coerced_key_type(key: &str) -> Option<&'static str> {
    match scalar::resolve_type(key) {
        ScalarType::Text => None,
        ScalarType::Number if scalar::is_canonical(key) => None,
        ScalarType::Number => Some("a number"),
        ScalarType::Null => Some("nothing"),
        ScalarType::Boolean | ScalarType::OldBoolean => Some("a boolean"),
    }
}

/// Converts a position in a fragment that starts at `origin` to a position in the file.
fn offset_position(at: Position, origin: Position) -> Position {
    Position {
        line: at.line.saturating_add(origin.line - 1),
        column: match at.line {
            1 => at.column.saturating_add(origin.column - 1),
            _ => at.column,
        },
    }
}

fn position(marker: &Marker) -> Position {
    let narrow = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    Position {
        line: narrow(marker.line()),
        column: narrow(marker.col() + 1),
    }
}

/// Returns the position of an error. For a tab on a continuation line, the parser reports only the start of the value, so this
/// finds the tab.
fn error_position(error: &ScanError, text: &str) -> Position {
    let begin = position(error.marker());
    if !matches!(error.kind(), ErrorKind::TabInPlainScalar) {
        return begin;
    }
    let mut further = (1_u32..).zip(text.lines()).skip(error.marker().line());
    let tab = further.find_map(|(number, line)| {
        let indent = line.find(|c: char| !matches!(c, ' ' | '\t'))?;
        let column = line[..indent].find('\t')?;
        Some(Position {
            line: number,
            column: u32::try_from(column + 1).unwrap_or(u32::MAX),
        })
    });
    tab.unwrap_or(begin)
}

fn syntax_error_message(error: &ScanError, text: &str) -> String {
    let line = text.lines().nth(error.marker().line().saturating_sub(1));
    // Search the whole line, because the parser fails somewhere inside the braces.
    if line.is_some_and(|line| line.contains("{{")) {
        return "not valid YAML; is this a template that was not rendered?".to_owned();
    }
    if line.is_some_and(|line| line.trim_start().starts_with("```")) {
        return format!("{SYNTAX}: ``` begins and ends code in Markdown; remove the line");
    }
    match error.kind() {
        ErrorKind::TabNotAllowed | ErrorKind::TabInBlockIndentation | ErrorKind::TabInPlainScalar => {
            "a tab cannot indent YAML: use spaces".to_owned()
        }
        ErrorKind::RecursionLimitExceeded => format!("nested deeper than {DEPTH_MAX} levels"),
        ErrorKind::ExpectedDocumentStart => {
            "not valid YAML: something follows the end of the document; `---` separates documents".to_owned()
        }
        ErrorKind::UnknownAnchor => "an alias to an undefined anchor".to_owned(),
        _ => {
            let first = error.marker().line().saturating_sub(2);
            let near = text.lines().enumerate().skip(first).take(2);
            let mut glued = near.filter(|(_, line)| lacks_space_after_dash(line));
            let hint = match glued.next() {
                Some((index, _)) => format!("; write a space after the `-` of line {}", index + 1),
                None if error.info().contains("expected key") => {
                    "; is the line indented as those beside it?".to_owned()
                }
                None => String::new(),
            };
            format!("{SYNTAX}: {}{hint}", error.info())
        }
    }
}

/// Whether a line looks like a list item without the space after the dash: `-name: web`.
fn lacks_space_after_dash(line: &str) -> bool {
    let item = line.trim_start().strip_prefix('-');
    item.is_some_and(|item| item.starts_with(|c: char| c.is_ascii_alphabetic()) && item.contains(':'))
}
