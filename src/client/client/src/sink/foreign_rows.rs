//! Protects the *foreign* rows of a target: those that others have written there, for example after a switch-over.

use bytes::Bytes;
use kvorum_types::{Error, Result, printable};

use super::info::SinkInfo;
use super::verify::Comparison;
use crate::Client;

/// The number of keys that an error names.
const SHOWN_KEYS: usize = 3;

/// Decides whether a rebuild would lose rows that the sink didn't write. The target passes each row to
/// [`row`](Self::row), unless it knows that the sink has written it. Such a row is harmless if the source has it too.
pub struct ForeignRows {
    source: Client,
    sink: SinkInfo,
    /// `None` before the first row, so that the source is read only if necessary.
    comparison: Option<Comparison>,
}

impl ForeignRows {
    pub(super) fn new(source: &Client, sink: &SinkInfo) -> Self {
        Self {
            source: source.clone(),
            sink: sink.clone(),
            comparison: None,
        }
    }

    /// Compares a row with the current one of the source. The arguments and errors are those of [`Comparison::row`].
    pub async fn row(
        &mut self,
        key: &[u8],
        matches: impl FnOnce(&[u8]) -> bool + Send,
    ) -> Result<()> {
        let comparison = match &mut self.comparison {
            Some(comparison) => comparison,
            None => {
                let started = Comparison::of_some_rows(self.source.clone(), self.sink.clone());
                self.comparison.insert(started.await?)
            }
        };
        comparison.row(key, matches).await
    }

    /// Ends the check.
    ///
    /// # Errors
    ///
    /// `Invalid` if the source lacks one of the rows, or has another value for it.
    pub fn finish(self) -> Result<()> {
        let Some(comparison) = self.comparison else {
            return Ok(());
        };
        let result = comparison.into_result();
        let keys: Vec<Bytes> = result.examples.into_iter().map(|(key, _)| key).collect();
        Self::refuse(result.differences, &keys)
    }

    /// Stops a sink that has found `count` foreign rows in its way. `keys` has the first of them.
    ///
    /// # Errors
    ///
    /// `Invalid` unless `count` is 0.
    pub fn refuse(count: u64, keys: &[impl AsRef<[u8]>]) -> Result<()> {
        if count == 0 {
            return Ok(());
        }
        let shown = keys.iter().take(SHOWN_KEYS);
        let shown: Vec<String> = shown.map(|key| printable(key.as_ref())).collect();
        Err(Error::invalid(format!(
            "the target has rows that others may have written ({count}, such as {}). It may be in use, for example \
             after a switch-over, so these rows were neither deleted nor overwritten. Leave the sink stopped, or give it \
             an empty target. If the rows don't belong there, move them elsewhere, and repeat the command",
            shown.join(", ")
        )))
    }
}
