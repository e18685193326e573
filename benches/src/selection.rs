//! The loads that the options of a run select.

use crate::load::{BenchOperation, Load};
use crate::options::{BenchOptions, BenchSection};

impl BenchOptions {
    /// Returns whether to measure the load or the metric with this name.
    pub fn selects(&self, section: BenchSection, name: &str) -> bool {
        let full_name = format!("{}: {name}", section.name());
        self.only.is_empty()
            || self
                .only
                .iter()
                .any(|text| full_name.contains(text.as_str()))
    }

    /// Returns the selected ones of these operations and numbers of clients.
    pub fn select(
        &self,
        section: BenchSection,
        setup: &'static str,
        loads: impl IntoIterator<Item = (BenchOperation, usize)>,
    ) -> Vec<Load> {
        let loads = loads.into_iter().map(|(operation, clients)| Load {
            setup,
            ..Load::new(operation, clients)
        });
        loads
            .filter(|load| self.selects(section, &load.name()))
            .collect()
    }
}
