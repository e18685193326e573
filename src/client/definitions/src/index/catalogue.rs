//! The versions of an index: which one serves queries, which one is being built, and which ones are being
//! deleted.
//!
//! A rebuild creates a new version next to the active one, so queries never see an incomplete index or a
//! mixture of two definitions:
//!
//! ```text
//! create          version 1 is building
//! built           version 1 is active
//! rebuild         version 1 is active, version 2 is building
//! built, swapped  version 2 is active, the rows of version 1 are deleted
//! ```

use serde::{Deserialize, Serialize};

use super::{IndexDefinition, ParsedIndexSpec};
use kvorum_types::{Error, Result, Timestamp};

/// A version of an index.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SpecVersion {
    /// The version's number, from 1. Numbers are not reused within an index.
    pub number: u32,
    /// The definition of this version.
    pub spec: ParsedIndexSpec,
}

/// The catalogue entry of an index, which is stored under the index's name.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CatalogueEntry {
    /// The index's id. It is never reused for another index.
    pub id: u64,
    /// When the index was created.
    pub created: Timestamp,
    /// The version that serves queries; `None` until the first version is built.
    pub active: Option<SpecVersion>,
    /// The version that is being built, or that is built and waits to replace the active one.
    pub building: Option<SpecVersion>,
    /// Whether `building` replaces the active version as soon as it is built.
    pub swap_when_built: bool,
    /// Whether `building` is built and waits to replace the active version.
    pub is_built: bool,
    /// Why the index was last rebuilt automatically; empty if it never was.
    pub restart_reason: String,
    /// The versions whose rows are being deleted.
    pub deleting_versions: Vec<u32>,
    /// Whether the index was dropped. The entry is removed once `deleting_versions` is empty.
    pub dropped: bool,
    /// The highest number that any version has had.
    pub(super) last_version: u32,
}

kvorum_types::stored!(CatalogueEntry);

impl CatalogueEntry {
    /// Returns the entry of a new index, whose first version is being built. `now` becomes the index's id, so
    /// it must be a timestamp that no other index has.
    ///
    /// # Errors
    ///
    /// `Invalid` if the definition is invalid.
    pub fn create(spec: ParsedIndexSpec, now: Timestamp) -> Result<Self> {
        let mut entry = Self {
            id: now.0,
            created: now,
            ..Self::default()
        };
        entry.build(spec, true)?;
        Ok(entry)
    }

    /// Returns whether applications may rely on the index: it has an active version, or is being built again. Only the
    /// first build of an index has the number 1, so a higher number means that the build replaces an earlier version.
    pub fn is_in_use(&self) -> bool {
        let is_replacement = |version: &SpecVersion| version.number > 1;
        self.active.is_some() || self.building.as_ref().is_some_and(is_replacement)
    }

    /// Returns the entry for a recovered cluster, which builds the index again, or `None` if the index was dropped.
    /// An index that [is in use](Self::is_in_use) remains so.
    ///
    /// # Errors
    ///
    /// `Invalid` if the definition is invalid.
    pub fn recovered(self) -> Result<Option<Self>> {
        // The new entry has no active version, so only the number of its build can show that the index is in use. The
        // build gets the number after `last_version`: 2 for an index in use, and 1 otherwise.
        let last_version = u32::from(self.is_in_use());
        let mut entry = Self {
            id: self.created.0,
            created: self.created,
            last_version,
            ..Self::default()
        };
        let Some(version) = self.active.or(self.building) else {
            return Ok(None);
        };
        entry.build(version.spec, true)?;
        Ok(Some(entry))
    }

    /// Searches the versions with numbers above `after` for the definition `spec`. Returns the number of the
    /// newest match. If `spec` is `None`, searches for the definition of the active version.
    ///
    /// A client that retries a rebuild request can use this to find out whether its first attempt has already
    /// created the version.
    pub fn rebuilt_after(&self, after: u32, spec: Option<&ParsedIndexSpec>) -> Option<u32> {
        let active_spec = self.active.as_ref().map(|active| &active.spec);
        let wanted = spec.or(active_spec)?;
        let mut newest_first = self.building.iter().chain(&self.active);
        let version =
            newest_first.find(|version| version.number > after && version.spec == *wanted)?;
        Some(version.number)
    }

    /// Starts to build a new version and returns its number. The version has the definition `spec`, or the
    /// active version's definition if `spec` is `None`. The new version replaces the active version as soon
    /// as it is built, unless `hold` is set.
    ///
    /// # Errors
    ///
    /// `Invalid` if another version is being built, the index was dropped, or the definition is invalid or
    /// has another name.
    pub fn rebuild(&mut self, spec: Option<ParsedIndexSpec>, hold: bool) -> Result<u32> {
        self.check_not_dropped()?;
        if let Some(building) = &self.building {
            return Err(Error::invalid(format!(
                "version {} of index {} is being built, or waits to replace the active version: swap or \
                 cancel it first",
                building.number, building.spec.name
            )));
        }
        let Some(active) = &self.active else {
            return Err(Error::corrupt(format!(
                "index {} has no versions: drop it",
                self.id
            )));
        };
        let spec = spec.unwrap_or_else(|| active.spec.clone());
        if spec.name != active.spec.name {
            return Err(Error::invalid(format!(
                "index {} can't be renamed to {} by a rebuild: create another index",
                active.spec.name, spec.name
            )));
        }
        self.build(spec, !hold)
    }

    fn build(&mut self, spec: ParsedIndexSpec, swap_when_built: bool) -> Result<u32> {
        let number = self.last_version.checked_add(1).ok_or_else(|| {
            Error::invalid("the index has reached the limit of 2^32 versions: create another one")
        })?;
        let definition = IndexDefinition::new(self.id, number, spec)?;
        self.building = Some(SpecVersion {
            number,
            spec: definition.spec().clone(),
        });
        self.swap_when_built = swap_when_built;
        self.is_built = false;
        self.last_version = number;
        Ok(number)
    }

    /// Starts to build a replacement for version `number`. This is necessary if the version can't continue,
    /// for example because the changelog no longer contains the changes that it needs next. Returns whether a
    /// build was started. Does nothing if the version was already replaced, if another version is being
    /// built, or if the index was dropped.
    ///
    /// # Errors
    ///
    /// `Invalid` if the definition of the version is invalid, or if the index has reached the limit of 2^32
    /// versions.
    pub fn restart(&mut self, number: u32, reason: &str) -> Result<bool> {
        if self.dropped {
            return Ok(false);
        }
        if let Some(building) = self.building.take_if(|building| building.number == number) {
            self.deleting_versions.push(number);
            self.build(building.spec, self.swap_when_built)?;
        } else if let Some(active) = &self.active
            && active.number == number
            && self.building.is_none()
        {
            self.build(active.spec.clone(), true)?;
        } else {
            return Ok(false);
        }
        reason.clone_into(&mut self.restart_reason);
        Ok(true)
    }

    /// Records that the build of a version has finished. The version becomes active if the index has no
    /// active version yet, or if `swap_when_built` is set. Returns whether the entry changed.
    pub fn mark_built(&mut self, number: u32) -> bool {
        if !has_number(&self.building, number) || self.is_built {
            return false;
        }
        self.is_built = true;
        if self.active.is_none() || self.swap_when_built {
            self.replace_active();
        }
        true
    }

    fn replace_active(&mut self) {
        if let Some(built) = self.building.take()
            && let Some(old) = self.active.replace(built)
        {
            self.deleting_versions.push(old.number);
        }
    }

    /// Replaces the active version with the newly built version `number`. 0 stands for any newly built
    /// version. The rows of the old version are then deleted. Has no effect if version `number` is already
    /// active.
    ///
    /// # Errors
    ///
    /// `Invalid` if `number` is not the version that is being built, if its build has not finished, or if the
    /// index was dropped.
    pub fn swap(&mut self, number: u32) -> Result<()> {
        self.check_not_dropped()?;
        if number != 0 && has_number(&self.active, number) {
            return Ok(());
        }
        let number = self.check_building(number)?;
        if !self.is_built {
            return Err(Error::invalid(format!(
                "version {number} of the index is not built yet: wait until it is, or let it replace the \
                 active version automatically"
            )));
        }
        self.replace_active();
        Ok(())
    }

    /// Cancels the build of version `number`, and deletes the rows written so far. 0 stands for the version
    /// that is being built. Has no effect if version `number` was already cancelled.
    ///
    /// # Errors
    ///
    /// `Invalid` if the version is not being built, or is the index's only version.
    pub fn cancel(&mut self, number: u32) -> Result<()> {
        self.check_not_dropped()?;
        let has_existed = (1..=self.last_version).contains(&number);
        let still_exists = has_number(&self.active, number) || has_number(&self.building, number);
        if has_existed && !still_exists {
            return Ok(());
        }
        if self.active.is_none() {
            return Err(Error::invalid(
                "the version that is being built is the index's only version: drop the index",
            ));
        }
        self.check_building(number)?;
        if let Some(cancelled) = self.building.take() {
            self.deleting_versions.push(cancelled.number);
        }
        Ok(())
    }

    /// Drops the index: the rows of all versions are deleted.
    pub fn mark_dropped(&mut self) {
        if let Some(active) = self.active.take() {
            self.deleting_versions.push(active.number);
        }
        if let Some(building) = self.building.take() {
            self.deleting_versions.push(building.number);
        }
        self.dropped = true;
    }

    /// Records that the rows of a version have been deleted. Returns whether the entry can be removed: the
    /// index was dropped, and no version has rows left.
    pub fn mark_deleted(&mut self, number: u32) -> bool {
        self.deleting_versions
            .retain(|deleting| *deleting != number);
        self.dropped && self.deleting_versions.is_empty()
    }

    fn check_not_dropped(&self) -> Result<()> {
        if self.dropped {
            Err(Error::invalid(
                "the index was dropped and its rows are being deleted: create it again once that is done",
            ))
        } else {
            Ok(())
        }
    }

    /// Returns the number of the version that is being built. Returns an error if `number` is another
    /// version; 0 stands for any version.
    fn check_building(&self, number: u32) -> Result<u32> {
        match &self.building {
            Some(building) if number == 0 || building.number == number => Ok(building.number),
            Some(building) => Err(Error::invalid(format!(
                "version {number} of the index is not being built: version {} is",
                building.number
            ))),
            None => Err(Error::invalid(
                "no version of the index is being built: start a rebuild first",
            )),
        }
    }
}

fn has_number(version: &Option<SpecVersion>, number: u32) -> bool {
    version
        .as_ref()
        .is_some_and(|version| version.number == number)
}
