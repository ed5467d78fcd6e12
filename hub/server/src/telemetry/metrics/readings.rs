//! Gauges that are sampled at scrape time.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use std::fmt;

#[derive(Clone, Debug)]
enum Values {
    One(f64),
    ByLabels(Vec<(Vec<(&'static str, String)>, f64)>),
}

/// A list of gauges, each with a name, help text and values.
#[derive(Clone, Debug, Default)]
pub struct Readings(Vec<(&'static str, &'static str, Values)>);

impl Readings {
    /// Adds a gauge with a single, unlabelled value.
    pub fn add(&mut self, name: &'static str, help: &'static str, value: f64) {
        self.0.push((name, help, Values::One(value)));
    }

    /// Adds a gauge with a value for each combination of labels.
    pub fn add_by<const N: usize>(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: [&'static str; N],
        values: impl IntoIterator<Item = ([String; N], f64)>,
    ) {
        let values =
            values.into_iter().map(|(label_values, value)| (labels.into_iter().zip(label_values).collect(), value));
        self.0.push((name, help, Values::ByLabels(values.collect())));
    }
}

impl Collector for Readings {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        for (name, help, values) in &self.0 {
            if matches!(values, Values::ByLabels(values) if values.is_empty()) {
                continue;
            }
            let mut metric = encoder.encode_descriptor(name, &format!("{help}."), None, MetricType::Gauge)?;
            match values {
                Values::One(value) => ConstGauge::new(*value).encode(metric)?,
                Values::ByLabels(values) => {
                    for (labels, value) in values {
                        ConstGauge::new(*value).encode(metric.encode_family(labels)?)?;
                    }
                }
            }
        }
        Ok(())
    }
}
