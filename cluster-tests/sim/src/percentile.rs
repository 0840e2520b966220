//! Percentiles of measured durations.

use std::time::Duration;

/// Computes a percentile of durations by the nearest-rank method. The list need not be sorted. Returns zero when the
/// list is empty.
pub fn percentile(durations: &[Duration], percent: usize) -> Duration {
    let mut sorted = durations.to_vec();
    sorted.sort_unstable();
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied().unwrap_or_default()
}

/// Formats the median, the 99th percentile, the maximum and the number of the durations.
pub fn spread(durations: &[Duration]) -> String {
    let [p50, p99, max] = [50, 99, 100].map(|percent| show(percentile(durations, percent)));
    format!("p50 {p50}, p99 {p99}, max {max} of {}", durations.len())
}

/// Formats a duration in milliseconds.
pub fn show(duration: Duration) -> String {
    let ms = duration.as_secs_f64() * 1e3;
    if ms < 10.0 { format!("{ms:.1} ms") } else { format!("{ms:.0} ms") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_is_a_value_that_was_measured() {
        let values: Vec<_> = (1..=100).rev().map(Duration::from_millis).collect();
        assert_eq!((percentile(&values, 50).as_millis(), percentile(&values, 99).as_millis()), (50, 99));
        assert_eq!(percentile(&[], 50), Duration::ZERO);
        assert_eq!(percentile(&values[..1], 99).as_millis(), 100);
    }
}
