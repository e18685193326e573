//! Finds the fields of an index by their names, for the planning of a query.

use itertools::Itertools;

use super::{Field, IndexDefinition};
use kvorum_types::{Error, Result};

/// The fields that a query can use. They are numbered from 0: first the key fields, then the covering fields.
pub(super) struct Columns<'d> {
    pub key: Vec<&'d Field>,
    /// The fields that are stored in the value of an entry.
    pub covering: &'d [Field],
    /// The name of the index, for error messages.
    pub index: &'d str,
}

impl<'d> Columns<'d> {
    pub(super) fn of(definition: &'d IndexDefinition) -> Self {
        let covering = &definition.spec().covering;
        Self {
            key: definition.entry_columns().collect(),
            covering,
            index: definition.name(),
        }
    }

    /// Returns the number and the definition of a field. Fails with `Invalid` if there is none with this name.
    pub(super) fn find(&self, name: &str) -> Result<(usize, &'d Field)> {
        let mut all = self.key.iter().copied().chain(self.covering);
        all.find_position(|field| field.is_called(name))
            .ok_or_else(|| self.unknown_field(name))
    }

    fn unknown_field(&self, name: &str) -> Error {
        let covering = match self.covering {
            [] => String::new(),
            fields => format!(
                ", and covers {}",
                fields.iter().map(|field| &field.name).join(", ")
            ),
        };
        let name: String = name.chars().take(100).collect();
        Error::invalid(format!(
            "index {} has no field {name:?} that this query can use: it is on {}{covering}; create an index on {name}",
            self.index,
            self.key.iter().map(|field| &field.name).join(", ")
        ))
    }
}

pub(super) fn describe_fields(fields: &[&Field]) -> String {
    fields
        .iter()
        .map(|field| format!("{} {}", field.name, field.order))
        .join(", ")
}
