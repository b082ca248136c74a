//! Strictly parses YAML and JSON manifests into objects, and reports the errors of all documents at once.
//!
//! `tree` turns the parser's events into a tree with source positions. `walk` traverses the tree with the schema's descriptors
//! and produces a message or errors. The message is decoded into a typed object, which is then validated as the server would.
//!
//! Fields outside the schema are rejected: as not supported yet if Kubernetes has them, and otherwise as unknown. Only this input
//! is ignored: `null` (as in Kubernetes), values that request the existing behaviour (most Kubernetes defaults, or a toleration
//! of a taint that no node has), and a `status` exported from another cluster.

mod budget;
pub mod confidential;
mod convert;
mod custom_resource;
mod document;
mod encoding;
mod json;
mod scalar;
mod survey;
mod tree;
mod unsupported;
mod untyped;
mod walk;

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::fmt;

use proto::v1::{Object, ObjectMeta};

use crate::crd::Definitions;
use crate::{Kind, object, schema, text};
use budget::Budget;
use encoding::decode_text;
pub use survey::{ObjectError, Survey, SurveyedObject, survey};

/// Size limit of one file. It exceeds the largest transaction but is safe for a small machine.
pub const TEXT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum nesting depth. A Deployment needs 12.
pub const DEPTH_MAX: usize = 64;
// A CEL rule must be able to wrap the deepest object in lists and maps of its own.
const _: () = assert!(cel::DEPTH_MAX == 2 * DEPTH_MAX);
/// Maximum number of values in one file, with every alias expanded. It is enough for any realistic file within the size limit,
/// and stops alias expansion bombs.
pub const NODES_MAX: usize = 1_000_000;
/// Maximum number of errors that are reported in full. Further errors are only counted, since users fix a few at a time.
pub const ERRORS_MAX: usize = 100;

/// A 1-based position in a file. The column counts characters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Line.
    pub line: u32,
    /// Column.
    pub column: u32,
}

/// A parsed object without defaults, and the source positions of its fields.
#[derive(Clone, Debug)]
pub struct Manifest {
    /// The object.
    pub object: Object,
    /// The file name as the caller passed it.
    pub file: String,
    /// Line on which the object begins.
    pub line: u32,
    /// The paths of fields that are explicitly set to an empty value (`false`, `0`, `""`, `[]`, `null`). The object cannot
    /// distinguish them from unset fields. Empty maps are not listed, because they have no effect.
    pub empty: Vec<String>,
    /// The paths of the first [`ERRORS_MAX`] unknown fields that [`UnknownFields::Drop`] has dropped.
    pub dropped: Vec<String>,
    positions: HashMap<String, Position>,
}

impl Manifest {
    /// Returns the position of a field, or of its nearest ancestor in the file.
    pub fn position(&self, path: &str) -> Position {
        nearest_position(&self.positions, path).unwrap_or(Position {
            line: self.line,
            column: 1,
        })
    }

    /// Builds an error at the position of `path`. Used to locate the server's errors in the file.
    pub fn error_at(&self, path: &str, message: &str) -> ManifestError {
        let at = self.position(path);
        ManifestError {
            file: self.file.clone(),
            line: at.line,
            column: at.column,
            path: path.to_owned(),
            message: message.to_owned(),
        }
    }
}

fn nearest_position(positions: &HashMap<String, Position>, path: &str) -> Option<Position> {
    let mut path = path;
    loop {
        if let Some(at) = positions.get(path) {
            return Some(*at);
        }
        if path.is_empty() {
            return None;
        }
        path = parent(path);
    }
}

/// Returns the path without its last component.
fn parent(path: &str) -> &str {
    // A map key may contain dots: `limits[bulkhead.io/read-bps]`.
    let end = match path.strip_suffix(']') {
        Some(inner) => inner.rfind('['),
        None => path.rfind('.'),
    };
    &path[..end.unwrap_or(0)]
}

/// One error in a manifest file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ManifestError {
    /// The file name as the caller passed it.
    pub file: String,
    /// The 1-based line.
    pub line: u32,
    /// The 1-based column, in characters.
    pub column: u32,
    /// The field path, such as `spec.template.spec.containers[0].imge`. It is empty if the error concerns no field.
    pub path: String,
    /// A description of the problem and its fix.
    pub message: String,
}

impl ManifestError {
    /// Whether the parser has rejected a value that fits the types of Kubernetes: an unsupported field, a second case of a union, or a
    /// negative number in a field that is unsigned only in the schema.
    pub fn is_decodable(&self) -> bool {
        self.message.starts_with(unsupported::NOT_SUPPORTED)
            || self.message.ends_with(walk::EXCLUSIVE)
            || self.message.starts_with('-') && self.message.contains(" is out of range: from 0 ")
    }
}

impl fmt::Display for ManifestError {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{}:{}:{}: ", self.file, self.line, self.column)?;
        if !self.path.is_empty() {
            write!(f, "{}: ", text::escape_unprintable(&self.path))?;
        }
        f.write_str(&self.message)
    }
}

/// All errors, in file order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ManifestErrors {
    /// At most [`ERRORS_MAX`].
    pub errors: Vec<ManifestError>,
    /// The number of errors beyond that limit.
    pub more: usize,
}

impl ManifestErrors {
    /// Whether there are no errors.
    pub fn is_empty(&self) -> bool {
        self.errors.is_empty()
    }

    fn push(&mut self, error: ManifestError) {
        if self.errors.len() < ERRORS_MAX {
            self.errors.push(error);
        } else {
            self.more += 1;
        }
    }

    /// Appends the errors of another file.
    pub fn extend(&mut self, other: ManifestErrors) {
        self.more += other.more;
        for error in other.errors {
            self.push(error);
        }
    }
}

impl fmt::Display for ManifestErrors {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        for (index, error) in self.errors.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{error}")?;
        }
        if self.more > 0 {
            write!(f, "\nand {} more", self.more)?;
        }
        Ok(())
    }
}

impl std::error::Error for ManifestErrors {}

/// Parses every document in a file, or returns the errors of all documents. An empty file is an error.
///
/// The returned objects have no defaults applied. A copy of each was defaulted and validated, so the server accepts them unless
/// cluster state prevents it.
pub fn manifests(file: &str, bytes: &[u8]) -> Result<Vec<Manifest>, ManifestErrors> {
    Reader::new(file, Validation::Full, None).read(bytes)
}

/// Like `manifests`, but also accepts the custom resources in `definitions`.
pub fn manifests_with(
    file: &str,
    bytes: &[u8],
    definitions: &Definitions,
) -> Result<Vec<Manifest>, ManifestErrors> {
    Reader::new(file, Validation::Full, Some(definitions)).read(bytes)
}

/// Parses a document that contains only an object's metadata.
pub fn metadata(file: &str, bytes: &[u8]) -> Result<ObjectMeta, ManifestErrors> {
    custom_resource::read_metadata(file, bytes)
}

/// Removes the fields of an object's metadata that Kubernetes does not have, and returns the paths of the first [`ERRORS_MAX`].
pub fn prune_metadata(metadata: &mut serde_json::Value) -> Vec<String> {
    let (known, mut removed) = (schema::MessageInfo::get(schema::METADATA), Vec::new());
    if let Some(fields) = metadata.as_object_mut() {
        fields.retain(|name, _| {
            let is_known = known.field(name).is_some() || known.reserved.contains(&name.as_str());
            if !is_known && removed.len() < ERRORS_MAX {
                removed.push(format!("metadata.{}", text::excerpt(name)));
            }
            is_known
        });
    }
    removed
}

/// Returns the line and the name of the first [`ERRORS_MAX`] keys that a YAML text repeats within one mapping.
pub fn duplicate_keys(text: &str) -> Vec<(u32, String)> {
    let (start, mut found) = (Position { line: 1, column: 1 }, Vec::new());
    tree::parse_documents(text, start, &mut Budget::default(), &mut |at, message| {
        if let Some(key) = message.strip_prefix(tree::DUPLICATE_KEY)
            && found.len() < ERRORS_MAX
        {
            found.push((at.line, key.trim_start().trim_matches('`').to_owned()));
        }
    });
    found
}

/// Adds the CustomResourceDefinitions in a file to `into`, as if they had been applied. Ignores other objects and all errors,
/// which [`manifests_with`] reports.
pub fn collect_definitions(file: &str, bytes: &[u8], into: &mut Definitions) {
    for manifest in Reader::new(file, Validation::None, None).read_all(bytes).0 {
        into.insert_pending(manifest.object);
    }
}

/// Like `manifests_with`, but skips objects of unsupported kinds and reports them in the second result.
pub fn supported_manifests(
    file: &str,
    bytes: &[u8],
    definitions: &Definitions,
) -> Result<(Vec<Manifest>, ManifestErrors), ManifestErrors> {
    let mut reader = Reader::new(file, Validation::Full, Some(definitions));
    reader.skipped = Some(ManifestErrors::default());
    let manifests = reader.read(bytes)?;
    Ok((manifests, reader.skipped.unwrap_or_default()))
}

/// Parses partial objects without validation. They are validated after they are merged into the live objects.
pub fn partial_manifests(file: &str, bytes: &[u8]) -> Result<Vec<Manifest>, ManifestErrors> {
    Reader::new(file, Validation::None, None).read(bytes)
}

/// Parses an edited version of `before`. Existing violations are tolerated, because validation rules may be newer than the
/// object.
pub fn edited_manifests(file: &str, bytes: &[u8], before: &Object) -> Result<Vec<Manifest>, ManifestErrors> {
    Reader::new(file, Validation::Update(before), None).read(bytes)
}

/// Parses the JSON of a Kubernetes client into a written object; see [`crate::client_view`].
pub(crate) fn written_object(
    kind: Kind,
    json: &serde_json::Value,
    options: Parse<'_>,
) -> Result<Manifest, ManifestErrors> {
    let mut reader = Reader::new("body", options.validation, None);
    reader.source = Source::Client(options.unknown_fields);
    match tree::from_json(json, DEPTH_MAX, &mut 0) {
        Ok(root) => reader.read_object(&root, kind),
        Err(message) => {
            let error = manifest_error(reader.file, Position::default(), "", message);
            reader.errors.push(error);
        }
    }
    match reader.manifests.pop() {
        Some(manifest) if reader.errors.is_empty() => Ok(manifest),
        _ => Err(reader.errors),
    }
}

/// The options for parsing the body of a request.
#[derive(Clone, Copy)]
pub struct Parse<'a> {
    /// How a defaulted copy of the object is validated.
    pub validation: Validation<'a>,
    /// The handling of fields that Kubernetes does not have either. An unsupported field of Kubernetes is always an error.
    pub unknown_fields: UnknownFields,
}

/// The validation mode.
#[derive(Clone, Copy)]
pub enum Validation<'a> {
    /// Reports every violation.
    Full,
    /// Tolerates violations that the previous object already had.
    Update(&'a Object),
    /// Only parses.
    None,
}

/// The handling of unknown fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownFields {
    /// Each is an error.
    Refuse,
    /// They are dropped, and listed in [`Manifest::dropped`].
    Drop,
}

/// The origin of the input.
#[derive(Clone, Copy, PartialEq)]
enum Source {
    /// A file. Errors have positions.
    File,
    /// A request of a Kubernetes client. The object gets spellings.
    Client(UnknownFields),
}

/// Reports objects that are defined more than once. The caller passes the manifests of all files that it applies together.
pub fn duplicates(manifests: &[Manifest]) -> Vec<ManifestError> {
    let mut seen = BTreeMap::new();
    let mut refusals = Vec::new();
    for manifest in manifests {
        let meta = object::meta(&manifest.object);
        if meta.name.is_empty() {
            continue; // the server generates its name
        }
        let key = (
            object::kind(&manifest.object),
            meta.namespace.clone(),
            meta.name.clone(),
        );
        if let Some((file, line)) = seen.insert(key, (&manifest.file, manifest.line)) {
            let message = format!(
                "{} is written twice; the first is at {file}:{line}",
                object::display(&manifest.object)
            );
            refusals.push(manifest.error_at("metadata.name", &message));
        }
    }
    refusals
}

fn manifest_error(file: &str, at: Position, path: &str, message: String) -> ManifestError {
    ManifestError {
        file: file.to_owned(),
        line: at.line,
        column: at.column,
        path: path.to_owned(),
        message,
    }
}

/// The state of parsing one file.
struct Reader<'a> {
    file: &'a str,
    rules: Validation<'a>,
    source: Source,
    /// The known custom resource definitions, if any.
    definitions: Option<&'a Definitions>,
    errors: ManifestErrors,
    /// If set, objects of unsupported kinds are recorded here and are not errors.
    skipped: Option<ManifestErrors>,
    manifests: Vec<Manifest>,
}

impl<'a> Reader<'a> {
    fn new(file: &'a str, rules: Validation<'a>, definitions: Option<&'a Definitions>) -> Self {
        Self {
            file,
            rules,
            source: Source::File,
            definitions,
            errors: ManifestErrors::default(),
            skipped: None,
            manifests: Vec::new(),
        }
    }

    fn read(&mut self, bytes: &[u8]) -> Result<Vec<Manifest>, ManifestErrors> {
        match self.read_all(bytes) {
            (manifests, refusals) if refusals.is_empty() => Ok(manifests),
            (_, refusals) => Err(refusals),
        }
    }

    /// Returns the valid manifests and the errors of the other documents.
    fn read_all(&mut self, bytes: &[u8]) -> (Vec<Manifest>, ManifestErrors) {
        let file = self.file;
        let text = encoding::decode(bytes).unwrap_or_else(|(at, message)| {
            self.errors.push(manifest_error(file, at, "", message));
            Cow::Borrowed("")
        });
        let mut budget = Budget::default();
        for (origin, part) in json::split_values(&text) {
            for document in tree::parse_documents(part, origin, &mut budget, &mut |at, message| {
                self.errors.push(manifest_error(file, at, "", message))
            }) {
                self.read_document(&document);
            }
            if budget.is_exhausted() {
                break; // already reported
            }
        }
        for error in duplicates(&self.manifests) {
            self.errors.push(error);
        }
        let mut refusals = std::mem::take(&mut self.errors);
        let errors = &mut refusals.errors;
        errors
            .iter_mut()
            .for_each(|error| add_lookalike_hint(error, &text));
        errors.sort_by_key(|error| (error.line, error.column));
        (std::mem::take(&mut self.manifests), refusals)
    }
}

/// Extends an error with any lookalike character at its position, because users cannot see the difference.
fn add_lookalike_hint(error: &mut ManifestError, text: &str) {
    if text.is_ascii() {
        return;
    }
    let number = (error.line as usize).saturating_sub(1);
    if error.message.starts_with(tree::SYNTAX) {
        if let Some((line, column, what)) = text::find_syntax_lookalike(text, number) {
            (error.line, error.column) = (saturate_u32(line + 1), saturate_u32(column + 1));
            error.message = format!("{}: {what}", tree::SYNTAX);
        }
        return;
    }
    let shown = text::lookalike_hint(&error.message).or_else(|| text::lookalike_hint(&error.path));
    let beside = || {
        let (_, column, what) =
            text::find_syntax_lookalike(text, number).filter(|(line, ..)| *line == number)?;
        (column + 1 >= error.column as usize).then(|| format!("at column {}: {what}", column + 1))
    };
    if let Some(why) = shown.or_else(beside) {
        error.message.push_str("; ");
        error.message.push_str(&why);
    }
}

fn saturate_u32(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Returns the position just after the end of `text`.
fn end_position(text: &str) -> Position {
    let line = text.bytes().filter(|byte| *byte == b'\n').count() + 1;
    let column = text.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    Position {
        line: saturate_u32(line),
        column: saturate_u32(column),
    }
}
