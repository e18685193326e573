//! The filter of a partial index.

use super::{Field, FilterExpr, ParsedIndexSpec, SortOrder, check_limit};
use crate::index::limits::MAX_QUERY_BYTES;
use kvorum_types::{Error, Result};

/// The parsed form of [`ParsedIndexSpec::filter`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartialFilter {
    /// The [resolved](FilterExpr::resolve) filter; empty if the index is not partial.
    pub filter: FilterExpr,
    /// The fields that the filter uses, including those that the index doesn't store.
    pub fields: Vec<Field>,
}

impl PartialFilter {
    /// Also normalises the text in `spec`, so that a change of its spacing doesn't rebuild the index.
    pub(super) fn parse(spec: &mut ParsedIndexSpec) -> Result<Self> {
        let filter: FilterExpr = spec.filter.parse()?;
        spec.filter = filter.to_string();
        check_limit(
            format!("the filter of index {}", spec.name),
            spec.filter.len(),
            "bytes",
            MAX_QUERY_BYTES,
        )?;
        let fields = filter
            .conditions()
            .iter()
            .map(|one| field(spec, &one.field))
            .collect::<Result<Vec<_>>>()?;
        let find = |name: &str| {
            let found = fields.iter().find(|field| field.is_called(name));
            found
                .ok_or_else(|| Error::invalid(format!("index {} has no field {name:?}", spec.name)))
        };
        let filter = filter.resolve(&spec.name, &find)?.join_list_ranges(&find)?;
        Ok(Self { filter, fields })
    }

    /// Returns a field of the filter by its name or path.
    pub fn field(&self, name: &str) -> Option<&Field> {
        self.fields.iter().find(|field| field.is_called(name))
    }
}

/// Returns the index's field with this name. If there is none, `name` is a JSON path or a top-level member of the value.
fn field(spec: &ParsedIndexSpec, name: &str) -> Result<Field> {
    let mut declared = spec.on.iter().chain(&spec.measure).chain(&spec.covering);
    if let Some(field) = declared.find(|field| field.is_called(name)) {
        return Ok(field.clone());
    }

    let path = match name {
        _ if name.starts_with('$') => name.to_owned(),
        _ if name.contains('-') => format!("$['{name}']"),
        _ => format!("$.{name}"),
    };
    Ok(Field {
        name: name.to_owned(),
        source: path.parse()?,
        order: SortOrder::Asc,
        datum_type: None,
        ignores_case: false,
    })
}
