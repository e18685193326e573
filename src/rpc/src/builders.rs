//! Constructors and builder methods for messages that users of the client library create.

use bytes::Bytes;
use kvorum_definitions::saga::SagaStatus;
use kvorum_types::{Error, Result};
use serde::Serialize;

use crate::v1::{IndexSpec, SagaStart, SagaView};

impl SagaView {
    /// The parsed status.
    ///
    /// ```
    /// use kvorum_definitions::saga::SagaStatus;
    /// use kvorum_rpc::v1::SagaView;
    ///
    /// let saga = SagaView { status: "completed".into(), ..SagaView::default() };
    /// assert_eq!(saga.status(), Ok(SagaStatus::Completed));
    /// ```
    ///
    /// # Errors
    ///
    /// `Corrupt` for a status that this version of the library does not know. Update the library in this
    /// case.
    pub fn status(&self) -> Result<SagaStatus> {
        SagaStatus::from_name(&self.status).ok_or_else(|| {
            Error::corrupt(format!(
                "saga {:?} has the status {:?}, which this version of the library does not know: update it",
                self.id, self.status
            ))
        })
    }
}

impl SagaStart {
    /// Creates a request that starts a saga with the latest version of the definition `name`. Each saga needs
    /// its own `id`.
    ///
    /// ```
    /// use kvorum_rpc::v1::SagaStart;
    ///
    /// let start = SagaStart::new("trip", "trip-17").input("Rome").attribute("customer", "42");
    /// # assert_eq!(start.version, 0);
    /// ```
    pub fn new(name: impl Into<String>, id: impl Into<String>) -> Self {
        Self { name: name.into(), id: id.into(), ..Self::default() }
    }

    /// Uses a specific version of the definition.
    #[must_use]
    pub fn version(self, version: u32) -> Self {
        Self { version, ..self }
    }

    /// Sets the input, which workers receive with each task.
    #[must_use]
    pub fn input(self, input: impl Into<Bytes>) -> Self {
        Self { input: input.into(), ..self }
    }

    /// Sets the input as JSON.
    ///
    /// # Errors
    ///
    /// `Invalid` if the value can't be serialized as JSON.
    pub fn input_json<T: Serialize + ?Sized>(self, input: &T) -> Result<Self> {
        let json = serde_json::to_vec(input)
            .map_err(|error| Error::invalid(format!("the value can't be serialized as JSON: {error}")))?;
        Ok(self.input(json))
    }

    /// Adds an attribute. Sagas can be searched by their attributes.
    #[must_use]
    pub fn attribute(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.attributes.insert(name.into(), value.into());
        self
    }

    /// Sets the priority from 0 to 9. Waiting tasks with a higher priority are dispatched first.
    #[must_use]
    pub fn priority(self, priority: u32) -> Self {
        Self { priority, ..self }
    }
}

impl IndexSpec {
    /// Creates the definition of an index over all rows. The kind is `value`, `unique`, `count`, `sum`, `min`
    /// or `max`, or an [`IndexKind`](kvorum_definitions::index::IndexKind). Add at least one field with
    /// [`on`](Self::on).
    ///
    /// ```
    /// use kvorum_rpc::v1::IndexSpec;
    ///
    /// let spec = IndexSpec::new("by_team", "value").prefix("user/").on("$.team").on("$.name desc");
    /// # assert_eq!(spec.on.len(), 2);
    /// ```
    pub fn new(name: impl Into<String>, kind: impl Into<String>) -> Self {
        Self { name: name.into(), kind: kind.into(), ..Self::default() }
    }

    /// Indexes only rows whose keys have this prefix.
    #[must_use]
    pub fn prefix(self, prefix: impl AsRef<[u8]>) -> Self {
        Self { prefix: Bytes::copy_from_slice(prefix.as_ref()), ..self }
    }

    /// Adds a field to sort or group by, in the form `[NAME=]SOURCE[:TYPE][ asc| desc]`. Examples:
    ///
    /// - `$.country` and `score=$.result.score:number desc` are fields of the JSON value.
    /// - `key` is the row's key without the index's prefix.
    /// - `key-part:1` is the second part of this key. The parts are separated by `/`, and numbered from 0.
    #[must_use]
    pub fn on(mut self, field: impl Into<String>) -> Self {
        self.on.push(field.into());
        self
    }

    /// Sets the field to aggregate. Only for the kinds `sum`, `min` and `max`.
    #[must_use]
    pub fn measure(self, field: impl Into<String>) -> Self {
        Self { measure: field.into(), ..self }
    }

    /// Adds a field whose value is stored in the index entries, so that queries don't have to read the rows.
    #[must_use]
    pub fn covering(mut self, field: impl Into<String>) -> Self {
        self.covering.push(field.into());
        self
    }

    /// Sets what to do with rows that lack a field. With `skip` (the default), the index does not contain
    /// these rows. With `null`, the missing field is indexed as null.
    #[must_use]
    pub fn missing(self, rule: impl Into<String>) -> Self {
        Self { missing: rule.into(), ..self }
    }

    /// Sets what to do with rows that can't be indexed: `dead-letter` (the default), `halt` or `skip`. With
    /// `dead-letter`, the index continues without these rows, and every query result contains their number.
    #[must_use]
    pub fn on_error(self, rule: impl Into<String>) -> Self {
        Self { on_error: rule.into(), ..self }
    }
}
