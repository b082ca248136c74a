//! The schema's messages as constants, which `build.rs` makes. Manifests are read, checked and written by these: to parse the
//! descriptors took two thirds of a short call of `ctl`.

/// The level of a kind that has none: no member and no agent knows it.
pub(crate) const NOBODY: u32 = u32::MAX;

/// In the order of their full names.
static ALL: &[Outline] = include!(concat!(env!("OUT_DIR"), "/outline.rs"));

/// A message.
pub(crate) struct Outline {
    pub(crate) full_name: &'static str,
    /// In the order of their numbers.
    pub(crate) fields: &'static [Field],
    /// Names that Kubernetes has and we have not.
    pub(crate) reserved: &'static [&'static str],
    pub(crate) nothing: &'static [Nothing],
    /// It is one value, wherever it stands.
    pub(crate) is_whole: bool,
    /// One of its fields says what the others may be.
    pub(crate) is_union: bool,
    /// A field or a value has a level, at whichever depth. Walks step over other messages.
    pub(crate) has_levels: bool,
    /// Likewise, a field is required or has `values`.
    pub(crate) has_rules: bool,
}

pub(crate) struct Field {
    pub(crate) name: &'static str,
    pub(crate) number: u32,
    /// Of a map its entry: the key is field 1, and what that stands for field 2.
    pub(crate) holds: Type,
    pub(crate) count: Count,
    /// Of a case of a `oneof`: the number of its first.
    pub(crate) oneof: Option<u32>,
    /// Its zero is another thing than silence.
    pub(crate) has_presence: bool,
    facts: Option<&'static Facts>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Type {
    String,
    Bytes,
    Bool,
    Int32,
    Int64,
    Uint32,
    Uint64,
    Message(Place),
    /// No object has such a field: the build refuses it.
    Other,
}

/// Of a message among all.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Place(u16);

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Count {
    One,
    List,
    Map,
}

/// What `schema/options.proto` says of a field.
pub(crate) struct Facts {
    /// The level that knows the field.
    pub(crate) since: Option<u32>,
    /// The fields by which the items of the list are told apart.
    pub(crate) keys: &'static [&'static str],
    /// Each word of the list is somebody's own.
    pub(crate) set: bool,
    /// Written with its zero too.
    pub(crate) always: bool,
    /// The only values that there are; none: any.
    pub(crate) values: &'static [Word],
    /// Has to be written.
    pub(crate) required: bool,
    /// What says the same as silence.
    pub(crate) unsaid: Option<&'static str>,
    atomic: bool,
}

/// One of the values of a field.
pub(crate) struct Word {
    pub(crate) text: &'static str,
    /// The level that knows it; 0: that of the field.
    pub(crate) since: u32,
}

/// What a field that the schema does not have may say, as it asks for nothing.
pub(crate) struct Nothing {
    pub(crate) name: &'static str,
    /// Its items are what is meant.
    pub(crate) is_list: bool,
    pub(crate) values: &'static [&'static str],
}

impl Outline {
    pub(crate) fn find(full_name: &str) -> Option<&'static Self> {
        let place = ALL.binary_search_by_key(&full_name, |message| message.full_name);
        place.ok().map(|place| &ALL[place])
    }

    /// Of a name that the code has.
    pub(crate) fn of(full_name: &str) -> &'static Self {
        Self::find(full_name).unwrap_or_else(|| panic!("the schema has no {full_name}"))
    }

    pub(crate) fn name(&self) -> &'static str {
        self.full_name.rsplit('.').next().unwrap_or_default()
    }

    pub(crate) fn field(&self, name: &str) -> Option<&'static Field> {
        self.fields.iter().find(|field| field.name == name)
    }

    pub(crate) fn numbered(&self, number: u32) -> Option<&'static Field> {
        // Few numbers are left out: it is the last of these, or close to it.
        let mut before = self.fields.iter().take(number as usize);
        before.rfind(|field| field.number == number)
    }
}

impl Field {
    pub(crate) fn facts(&self) -> &'static Facts {
        self.facts.unwrap_or(&Facts {
            since: None,
            keys: &[],
            set: false,
            always: false,
            values: &[],
            required: false,
            unsaid: None,
            atomic: false,
        })
    }

    /// Of itself, of each item of a list, or of each value of a map.
    pub(crate) fn value(&self) -> Type {
        match (self.count, self.holds.message()) {
            (Count::Map, Some(entry)) => entry.fields[1].holds,
            _ => self.holds,
        }
    }

    /// Whether its value is one, of which no part is somebody else's.
    pub(crate) fn is_atomic(&self) -> bool {
        self.facts().atomic || self.holds.message().is_some_and(|message| message.is_whole)
    }
}

impl Type {
    pub(crate) fn message(self) -> Option<&'static Outline> {
        match self {
            Self::Message(place) => Some(place.outline()),
            _ => None,
        }
    }
}

impl Place {
    pub(crate) fn outline(self) -> &'static Outline {
        &ALL[usize::from(self.0)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_that_the_types_were_made_of_is_found_by_name_and_by_number() {
        let messages = crate::schema::POOL.all_messages();
        for message in messages.filter(|message| message.package_name().starts_with("bulkhead.")) {
            let outline = Outline::of(message.full_name());
            assert_eq!(outline.name(), message.name());
            for number in 0..200 {
                let (found, wanted) = (outline.numbered(number), message.get_field(number));
                assert_eq!(found.map(|it| it.name), wanted.as_ref().map(|it| it.name()));
                let Some(wanted) = wanted else { continue };
                let held = outline.field(wanted.name()).unwrap().holds.message();
                assert_eq!(
                    held.map(|it| it.full_name),
                    wanted.kind().as_message().map(|it| it.full_name())
                );
            }
        }
    }
}
