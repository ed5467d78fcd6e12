//! Parses histograms from the output of `/metrics`.

/// Cumulative buckets as `(upper bound, count)`, in ascending order.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Histogram(Vec<(f64, f64)>);

impl Histogram {
    /// Sums all series of a metric. `text` may be the concatenated output of several nodes.
    pub fn read(text: &str, metric: &str) -> Histogram {
        let prefix = format!("{metric}_bucket{{");
        let mut buckets: Vec<(f64, f64)> = Vec::new();
        for line in text.lines().filter_map(|line| line.strip_prefix(&prefix)) {
            // The rest of the line has the form `…le="BOUND"…} COUNT …`.
            let bound = line.split("le=\"").nth(1).and_then(|rest| rest.split('"').next()?.parse::<f64>().ok());
            let count = line.rsplit("} ").next().and_then(|rest| rest.split(' ').next()?.parse::<f64>().ok());
            let (Some(bound), Some(count)) = (bound, count) else { continue };
            match buckets.iter_mut().find(|(existing_bound, _)| *existing_bound == bound) {
                Some((_, sum)) => *sum += count,
                None => buckets.push((bound, count)),
            }
        }
        buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        Histogram(buckets)
    }

    /// Estimates a quantile by linear interpolation within a bucket, like Prometheus. Returns `None` if empty.
    pub fn quantile(&self, quantile: f64) -> Option<f64> {
        let Histogram(buckets) = self;
        // Each bucket is an upper bound and a cumulative count, so the last one counts everything.
        let (_, total) = buckets.last()?;
        let rank = total * quantile;
        if rank <= 0.0 {
            return None;
        }

        let bucket = buckets.iter().position(|(_, count)| *count >= rank)?;
        let (lower, lower_count) = if bucket == 0 { (0.0, 0.0) } else { buckets[bucket - 1] };
        let (upper, upper_count) = buckets[bucket];
        if !upper.is_finite() {
            return Some(lower);
        }
        Some(lower + (upper - lower) * (rank - lower_count) / (upper_count - lower_count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_aggregate_all_series() {
        let text = "# TYPE a histogram\n\
            a_sum{route=\"x\"} 2.5\na_count{route=\"x\"} 2\n\
            a_bucket{le=\"1.0\",route=\"x\"} 1\na_bucket{le=\"2.0\",route=\"x\"} 2\na_bucket{le=\"+Inf\",route=\"x\"} 2\n\
            a_bucket{le=\"1.0\",route=\"y\"} 0\na_bucket{le=\"2.0\",route=\"y\"} 1\na_bucket{le=\"+Inf\",route=\"y\"} 2\n";
        let read = Histogram::read(text, "a");
        assert_eq!(read, Histogram(vec![(1.0, 1.0), (2.0, 3.0), (f64::INFINITY, 4.0)]));
        assert_eq!([0.25, 0.5, 0.99].map(|q| read.quantile(q)), [Some(1.0), Some(1.5), Some(2.0)]);
        assert_eq!(Histogram::read(text, "b").quantile(0.5), None);
    }
}
