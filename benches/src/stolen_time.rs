//! The time for which the host of a virtual machine has withheld its cores. It shows whether a section was disturbed.

use crate::Result;

/// The total times of all cores since the machine started, in clock ticks.
#[derive(Clone, Copy)]
pub struct CoreTimes {
    stolen_ticks: u64,
    all_ticks: u64,
}

impl CoreTimes {
    pub fn now() -> Result<Self> {
        Ok(Self::parse(&std::fs::read_to_string("/proc/stat")?)
            .ok_or("/proc/stat has no CPU times")?)
    }

    /// See proc_stat(5). The fields after `steal` are already included in earlier ones.
    fn parse(stat: &str) -> Option<Self> {
        let fields = stat
            .lines()
            .next()?
            .strip_prefix("cpu ")?
            .split_whitespace();
        let ticks: Vec<u64> = fields
            .take(8)
            .map(|field| field.parse().ok())
            .collect::<Option<_>>()?;
        Some(Self {
            stolen_ticks: *ticks.get(7)?,
            all_ticks: ticks.iter().sum(),
        })
    }

    pub fn stolen_percent_since(self, earlier: Self) -> f64 {
        let stolen_ticks = self.stolen_ticks.saturating_sub(earlier.stolen_ticks);
        100.0 * stolen_ticks as f64 / self.all_ticks.saturating_sub(earlier.all_ticks).max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stolen_time_is_a_share_of_all_time_in_between() {
        let times = |stat| CoreTimes::parse(stat).expect("valid");
        let earlier = times("cpu  10 0 10 10 0 0 0 70 5 0\ncpu0 1");
        assert_eq!(
            times("cpu  60 0 20 25 0 0 0 95 50 0")
                .stolen_percent_since(earlier)
                .round() as u8,
            25
        );
        assert!(CoreTimes::parse("cpu  1 2 3 4").is_none());
    }
}
