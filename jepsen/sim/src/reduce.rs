//! Reduces the schedule of a failed run.
//!
//! The result is *1-minimal*, as in [delta debugging] (Zeller and Hildebrandt, IEEE TSE 2002). Unlike the
//! paper's algorithm, this one omits only one fault at a time.
//!
//! [delta debugging]: https://doi.org/10.1109/32.988498

/// Omits faults for as long as the run still fails. No single fault can be omitted from the result.
///
/// Later faults are tried first, because omitting them leaves the beginning of the run unchanged.
pub async fn reduce(
    mut faults: Vec<usize>,
    mut fails: impl AsyncFnMut(&[usize]) -> bool,
) -> Vec<usize> {
    loop {
        let count = faults.len();
        for position in (0..count).rev() {
            let omitted = faults.remove(position);
            if !fails(&faults).await {
                faults.insert(position, omitted);
            }
        }
        if faults.len() == count {
            return faults;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_necessary_faults_remain() {
        // Fault 5 is only needed together with fault 0, so it takes a second pass.
        let fails = async |kept: &[usize]| {
            kept.contains(&1) && kept.contains(&3) && (kept.contains(&5) || !kept.contains(&0))
        };
        assert_eq!(reduce((0..6).collect(), fails).await, [1, 3]);
    }
}
